"""Three nodes of 512 MB take this machine's log files from unthrottled default producers, while a group consumes.

No leader may change, no node may end, and every line must be stored exactly once.

FULLLOAD_SECONDS  how long the producers run on each cluster (default 15)
FULLLOAD_SHARDS   the clusters, separated by spaces; each is one shard count for all nodes, or three (default 1,2,16)

Records are deleted once the group has checked and committed them, so the disk holds only the group's lag.
"""

import itertools
import json
import os
import re
import shutil
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

from broker import INTEROP, Process, java, javac, run
from cgroups import MemoryCgroup
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic, OffsetSpec
from nodes import Cluster

SECONDS = int(os.environ.get("FULLLOAD_SECONDS", "15"))
CLUSTERS = os.environ.get("FULLLOAD_SHARDS", "1,2,16").split()
MEMORY_BYTES = 512 << 20
DISK_BYTES_MAX = 15 * 10**9
# Above this, the producers get no new lines until the group has caught up. Their queues still reach the disk.
DISK_BYTES_PAUSE = 9 * 10**9
KCAT_PRODUCERS = 10
# This many of them write to one partition, so that its shard is overloaded even on a small machine.
HOT_PRODUCERS = 8
ANY_PARTITION = "-1"
JAVA_PRODUCERS = 2
SAMPLE_LINES = 50_000
JOINED_LINES_MAX = 30
PARTITIONS = 6
# The group has the same name.
TOPIC = "logs"

# These settings only make deleted records leave the disk sooner. All others have their defaults.
NODE_SETTINGS = {"log.retention.check.interval.ms": 2000, "log.initial.task.delay.ms": 0}
TOPIC_SETTINGS = {"segment.bytes": str(128 << 20), "file.delete.delay.ms": "0"}

# This awk program writes the same records as FullLoad.java, and then prints their number on descriptor 3.
FEEDER = r"""
function exists(path) { status = (getline unused <path); close(path); return status >= 0 }
{ sample[NR - 1] = $0 }
END {
    do {
        printf "%d %d %s\n", id, number, sample[number % NR]
        number++
        while (number % 1000 == 0 && exists(stop ".pause")) system("sleep 0.1")
    } while (number % 1000 || !exists(stop))
    printf "%d\n", number >"/dev/fd/3"
}
"""
KCAT = 'exec 3>&1; exec kcat -P -b "$1" -t "$2" -p "$6" < <(LC_ALL=C awk -v stop="$4" -v id="$5" "$0" "$3")'


def write_sample(path):
    """Joins this machine's log lines into longer ones. With short lines, the clients are slower than the nodes."""
    subprocess.run([f"{INTEROP}/logs.sh", str(SAMPLE_LINES), path], check=True)
    lines = iter(path.read_bytes().splitlines())
    counts = itertools.cycle(range(1, JOINED_LINES_MAX + 1))
    with open(path, "wb") as sample:
        while joined := b" ".join(itertools.islice(lines, next(counts))):
            sample.write(joined + b"\n")


def disk_bytes(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total


def peak_memory_bytes(node):
    status = Path(f"/proc/{node.process.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) << 10


class Job:
    """One cluster with its producers and its consumer group."""

    def __init__(self, directory, shards):
        self.directory = directory
        self.shards = shards if "," in shards else ",".join([shards] * 3)
        self.cluster = Cluster(directory, f"shards-{shards.replace(',', '-')}")
        self.checks = self.cluster.checks
        self.stop_producers = Path(self.cluster.folder, "stop-producers")
        self.stop_group = Path(self.cluster.folder, "stop-group")
        self.cgroups = []
        self.admin = None
        self.offsets_reader = None
        self.group = None
        self.producers = []
        self.peak_disk_bytes = 0
        self.peak_lag = 0
        self.paused_seconds = 0

    def start_nodes(self):
        for shards in self.shards.split(","):
            node = self.cluster.node()
            node.settings = {**NODE_SETTINGS, "millrace.shards": shards}
            try:
                self.cgroups.append(MemoryCgroup(f"millrace-fullload-{os.getpid()}-{node.port}", MEMORY_BYTES))
                node.wrapper = self.cgroups[-1].wrapper()
            except OSError as error:
                print(f"{node.address} runs without a memory limit, because no cgroup can be created: {error}")

        nodes = self.cluster.nodes
        for node in nodes:
            node.settings["millrace.join"] = ",".join(peer.address for peer in nodes)
            node.launch()
        self.cluster.wait("the nodes are in sync", lambda: all(node.get("/insync") for node in nodes))
        self.cluster.wait("three nodes vote", lambda: len(self.cluster.voters()) == 3)

        self.admin = self.cluster.admin()
        self.admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3, config=TOPIC_SETTINGS)])[TOPIC].result(60)

        # This consumer does not join the group. An admin client would crash on the NOT_COORDINATOR of a new cluster:
        # https://github.com/confluentinc/librdkafka/issues/5040
        self.offsets_reader = self.cluster.consumer(group_id=TOPIC)

    def client_arguments(self, stop_file):
        return [self.cluster.config()["bootstrap.servers"], TOPIC, f"{self.directory}/sample", str(stop_file)]

    def java_client(self, *arguments):
        return java("FullLoad", *arguments, classes=self.directory, heap="1g")

    def start_group(self):
        # The group does the work of all producers, so it needs a larger share of a small machine's CPU time.
        priority = ["nice", "-n", "-5"]
        command = priority + self.java_client("check", *self.client_arguments(self.stop_group))
        self.group = Process("group", command, self.cluster.folder)
        self.cluster.wait("the group has all partitions", lambda: len(self.committed()) == PARTITIONS, 120)

    def start_producer(self, command, *options):
        number = str(len(self.producers))
        command = [*command, *self.client_arguments(self.stop_producers), number, *options]
        self.producers.append(Process(f"producer-{number}", command, self.cluster.folder))

    def start_producers(self):
        # Under full load, a JVM would need most of a short run to start.
        for _ in range(JAVA_PRODUCERS):
            self.start_producer(self.java_client("produce"))
        self.cluster.wait("a Java producer has started", lambda: self.stored() > 0, 120)

        for index in range(KCAT_PRODUCERS):
            self.start_producer(["bash", "-c", KCAT, FEEDER], "0" if index < HOT_PRODUCERS else ANY_PARTITION)

    def committed(self):
        partitions = [TopicPartition(TOPIC, index) for index in range(PARTITIONS)]
        return [partition for partition in self.offsets_reader.committed(partitions, 90) if partition.offset >= 0]

    def stored(self):
        latest = {TopicPartition(TOPIC, index): OffsetSpec.latest() for index in range(PARTITIONS)}
        return sum(future.result(90).offset for future in self.admin.list_offsets(latest).values())

    def lag(self):
        checked = sum(partition.offset for partition in self.committed())
        return self.stored() - checked

    def metric(self, name):
        """Returns each node's value."""
        values = {}

        def scrape():
            values.update((node.port, node.metric(name)) for node in self.cluster.nodes)
            return None not in values.values()

        self.cluster.wait(f"every node reports {name}", scrape)
        return list(values.values())

    def leader_epochs(self):
        """Returns the epochs of the quorum and of all partitions. They also reveal a leadership that has returned."""
        epochs = {"quorum": max(self.metric("quorum_epoch"))}
        for topic in (TOPIC, "__consumer_offsets"):
            status, output = self.cluster.tool("partition", "list", topic, "--json")
            self.checks.equal(f"the status of partition list: {output}", status, 0)
            epochs[topic] = [partition["leader_epoch"] for partition in json.loads(output)]
        return epochs

    def check_processes(self):
        for process in [self.group, *(node.process for node in self.cluster.nodes)]:
            self.checks.equal(f"the exit status of {process.name}", process.process.poll(), None)
        for producer in self.producers:
            self.checks.true(f"{producer.name} has not failed", not producer.process.poll())

    def limit_disk_use(self):
        used = disk_bytes(self.cluster.folder)
        self.peak_disk_bytes = max(self.peak_disk_bytes, used)
        self.checks.true(f"the disk use of {used:,} bytes is within the limit", used < DISK_BYTES_MAX)

        pause = self.stop_producers.with_suffix(".pause")
        if used > DISK_BYTES_PAUSE and not pause.exists():
            pause.touch()
        elif used <= DISK_BYTES_PAUSE and pause.exists():
            self.paused_seconds += time.time() - pause.stat().st_mtime
            pause.unlink()

    def supervise_until(self, what, is_done, seconds):
        """Watches the processes and the disk, and deletes the records that the group has checked."""
        deadline = time.monotonic() + seconds
        while not is_done():
            self.checks.true(f"{what} within {seconds} s", time.monotonic() < deadline)
            self.check_processes()
            self.peak_lag = max(self.peak_lag, self.lag())
            self.limit_disk_use()

            for deletion in self.admin.delete_records(self.committed()).values():
                deletion.result(90)
            time.sleep(1)

    def produce(self):
        """Runs the producers, and returns the seconds until their last line was acknowledged."""
        self.start_producers()
        start = time.monotonic()
        self.supervise_until("the load ends", lambda: time.monotonic() >= start + SECONDS, SECONDS + 300)

        self.stop_producers.touch()
        self.supervise_until("the producers finish", lambda: not any(map(Process.is_up, self.producers)), 300)
        return time.monotonic() - start

    def check_lines(self):
        """Compares what the group read with what the producers sent, and returns its size in bytes."""
        self.supervise_until("the group reads everything", lambda: self.lag() == 0, 300)
        self.check_processes()
        self.stop_group.touch()
        self.checks.equal("the exit status of the group", self.group.process.wait(120), 0)

        read = json.loads(self.group.lines()[-1])
        sent = [int(producer.lines()[-1]) for producer in self.producers]
        expected = {str(number): {"lines": count, "end": count} for number, count in enumerate(sent)}
        self.checks.equal("the lines that were stored again", read["duplicates"], 0)
        self.checks.equal("the lines of each producer", read["producers"], expected)
        self.checks.equal("the stored records", self.stored(), sum(sent))
        return read["bytes"]

    def run(self):
        self.start_nodes()
        self.start_group()
        epochs = self.leader_epochs()

        seconds = self.produce()
        size = self.check_lines()
        self.checks.equal("the leader epochs", self.leader_epochs(), epochs)
        peaks = [peak_memory_bytes(node) for node in self.cluster.nodes]
        self.checks.true(f"the peak memory of {peaks} bytes is within the limit", max(peaks) <= MEMORY_BYTES)

        lines = self.stored()
        memory = "/".join(str(peak >> 20) for peak in peaks)
        limit = "" if len(self.cgroups) == 3 else ", NO CGROUP"
        print(f"{lines:,} lines in {seconds:.0f} s, largest lag {self.peak_lag:,} lines, "
              f"peak disk use {self.peak_disk_bytes / 1e9:.1f} GB, input paused for {self.paused_seconds:.0f} s, "
              f"{sum(self.metric('isr_shrinks_total')):.0f} ISR shrinks")
        print(f"shards {self.shards}{limit}: {size / seconds / 1e6:.1f} MB/s, {lines / seconds:,.0f} lines/s, "
              f"peak RSS {memory} MiB", flush=True)

    def close(self):
        if self.offsets_reader is not None:
            self.offsets_reader.close()
        Process.end_all()
        for cgroup in self.cgroups:
            cgroup.remove()


def main(directory):
    write_sample(Path(directory, "sample"))
    javac("FullLoad.java", directory)

    for shards in CLUSTERS:
        with closing(Job(directory, shards)) as job:
            job.run()
        for node in job.cluster.nodes:
            shutil.rmtree(node.data)
        Process.running.clear()


if __name__ == "__main__":
    run(main)
