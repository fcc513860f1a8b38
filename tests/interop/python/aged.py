"""Two clusters do the same work under the same faults. One retains ten times as much, which must not cost more.

docs/TESTING.md describes the run and its variables. It needs root.
"""

import glob
import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from types import SimpleNamespace

from broker import INTEROP, Process, run
from cgroups import MemoryCgroup
from confluent_kafka import Consumer, ElectionType, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, OffsetSpec
from disks import Disk
from fullload import MEMORY_BYTES, write_sample
from history import RETENTION_MS, History, Replay, allocate
from nodes import Cluster, Node
from trends import Sample, medians_of_thirds, plot

SECONDS = int(os.environ.get("AGED_SECONDS", "1200"))
IDLE_SECONDS = int(os.environ.get("AGED_IDLE_SECONDS", "60"))
TERABYTES = [float(size) for size in os.environ.get("AGED_TERABYTES", "1 10").split()]
LINES_PER_SECOND = int(os.environ.get("AGED_LINES_PER_SECOND", "500"))
FAULTS = os.environ.get("AGED_FAULTS", "disk clock restarts").split()
IS_COMPRESSED = os.environ.get("AGED_COMPRESSION") == "zstd"
RESULTS = Path(os.environ.get("AGED_RESULTS", f"{INTEROP}/../../target/aged")).resolve()

TOPIC = "logs"
PARTITIONS = 3
PRODUCERS = 2
READERS = 16
FAULT_SECONDS = max(15, SECONDS // 40)
EXPIRY_SECONDS = 30
DISK_PERCENT = 80
# A disk that is short alone tolerates 5% more. Afterwards it has no room to copy the unwritten blocks again.
SHORT_DISK_PERCENT = 88
RATIO_MAX = 1.2
# Idle nodes write so little that a few pages would decide the ratio.
IDLE_BYTES_PER_SECOND_MIN = 1000
NODE_SETTINGS: dict[str, object] = {
    "millrace.shards": 2,
    "millrace.retention.disk.percent": DISK_PERCENT,
    # The scrub would report the unwritten blocks.
    "millrace.scrub.bytes.per.second": 0,
    "log.retention.check.interval.ms": 5000,
    "log.initial.task.delay.ms": 0,
}
if IS_COMPRESSED:
    NODE_SETTINGS |= {"millrace.segment.compression": "zstd", "millrace.segment.compression.lag.ms": 0}
TOPIC_SETTINGS = {"segment_bytes": 8 << 20, "retention_ms": -1}


def process_file(node: Node, name: str) -> Path:
    return Path(f"/proc/{node.process.process.pid}/{name}")


def process_value(node: Node, file: str, field: str) -> int:
    return int(re.findall(rf"^{field}:\s*(\d+)", process_file(node, file).read_text(), re.MULTILINE)[0])


def cpu_seconds(node: Node) -> float:
    fields = process_file(node, "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def log_of(node: Node) -> str:
    return "".join(map(Path.read_text, sorted(Path(node.folder).glob(f"node-{node.port}-*.err"))))


class Job:
    """One cluster with its clients. `aborted` is set once any part of any job has failed."""

    def __init__(self, directory: str, terabytes: float, lines: Sequence[bytes], aborted: threading.Event) -> None:
        self.name = f"{terabytes:g} TB"
        self.bytes = terabytes * 1e12
        self.lines = lines
        self.aborted = aborted
        self.cluster = Cluster(directory, f"{terabytes:g}-tb")
        self.checks = self.cluster.checks
        self.nodes = [self.cluster.node() for _ in range(3)]
        self.clock_file = Path(self.cluster.folder, "clock")

        self.history = History(TOPIC, PARTITIONS, self.bytes, b"\n".join(lines), IS_COMPRESSED)
        segments = self.history.segments
        ports = [node.port for node in self.nodes]
        self.replays = [Replay(self.history, reader % PARTITIONS, segments * (READERS + reader) // (2 * READERS), ports)
                        for reader in range(READERS)]
        # The last deleted files are removed before the idle time is measured.
        expiring = min(max(1, SECONDS // EXPIRY_SECONDS - 2), segments // 4)
        first_ms = self.history.written_ms - RETENTION_MS
        self.expiring_ms = [first_ms + (number + 1) * EXPIRY_SECONDS * 1000 for number in range(expiring)]

        self.began = time.monotonic()
        self.sent = 0
        self.read: set[int] = set()
        self.read_bytes = 0
        self.cpu_seconds = 0.0
        self.start_seconds: list[float] = []
        self.samples: list[Sample] = []
        self.marks: list[float] = []
        self.figures: dict[str, float] = {}
        # No sample is taken while a node restarts.
        self.restarting = threading.Lock()

    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def report(self, text: str) -> None:
        print(f"{self.name:>7} {self.elapsed():5.0f} s  {text}\n", end="", flush=True)

    def ticks(self, interval: float) -> Iterator[int]:
        """Yields at a fixed rate for the duration of the load, and catches up after a delay."""
        for tick in range(round(SECONDS / interval)):
            if self.aborted.wait(tick * interval - self.elapsed()):
                return
            yield tick

    def create_machines(self, cleanup: ExitStack) -> None:
        """Gives each node a file system and a cgroup, and the second one a clock of its own."""
        for node in self.nodes:
            os.mkdir(node.data)
            disk = Disk(SimpleNamespace(folder=node.data), f"{self.bytes * 1.5 / 2**30:.0f}g", xfs=True)
            node.data = f"{cleanup.enter_context(disk).path}/data"

            cgroup = MemoryCgroup(f"millrace-aged-{os.getpid()}-{node.port}", MEMORY_BYTES)
            cleanup.callback(cgroup.remove)
            node.wrapper = cgroup.wrapper()
            node.settings = {**NODE_SETTINGS, "millrace.join": ",".join(peer.address for peer in self.nodes)}

        self.set_clock("+0")
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        self.nodes[1].wrapper += ["env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={self.clock_file}",
                                  "FAKETIME_CACHE_DURATION=1", "DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1",
                                  "FAKETIME_FORCE_MONOTONIC_FIX=0", "FAKETIME_DISABLE_SHM=1"]

    def set_clock(self, shift: str) -> None:
        temporary = self.clock_file.with_suffix(".new")
        temporary.write_text(shift)
        temporary.rename(self.clock_file)

    def await_sync(self) -> None:
        self.cluster.wait("the nodes are in sync", lambda: all(node.get("/insync") for node in self.nodes), 120)

    def start_nodes(self) -> None:
        for node in self.nodes:
            node.launch()
        self.await_sync()

    def offsets(self, spec: OffsetSpec) -> list[int]:
        admin = self.cluster.admin()
        futures = admin.list_offsets({TopicPartition(TOPIC, index): spec for index in range(PARTITIONS)})
        return [future.result(60).offset for future in futures.values()]

    def prepare(self) -> None:
        self.start_nodes()
        self.cluster.wait("three nodes vote", lambda: len(self.cluster.voters()) == 3)
        replicas = [self.nodes[first:] + self.nodes[:first] for first in range(PARTITIONS)]
        self.cluster.topic(*replicas, name=TOPIC, **TOPIC_SETTINGS)
        self.cluster.wait("all replicas exist", lambda: all(
            len(glob.glob(f"{node.data}/{TOPIC}-*/*.log")) == PARTITIONS for node in self.nodes))
        with ThreadPoolExecutor() as pool:
            self.checks.true("the nodes stop cleanly", all(pool.map(Node.stop, self.nodes)))

        self.report(f"each node gets {self.history.segments * PARTITIONS:,} segments")
        for node in self.nodes:
            self.history.write(Path(node.data), self.replays, self.expiring_ms)

        self.report("the nodes start")
        self.start_nodes()
        ends = [self.history.end] * PARTITIONS
        self.cluster.wait("the old segments are served", lambda: self.offsets(OffsetSpec.latest()) == ends)
        self.balance_leaders()

        consumer = self.cluster.consumer(group_id=TOPIC)
        starts = [TopicPartition(TOPIC, index, end) for index, end in enumerate(ends)]
        self.cluster.wait("the group is at the end", lambda: consumer.commit(offsets=starts, asynchronous=False))
        consumer.close()
        self.report("the cluster is ready")

    def balance_leaders(self) -> None:
        """Elects the preferred leaders where that is possible, so that both clusters divide their work alike."""
        admin = self.cluster.admin()
        admin.elect_leaders(ElectionType.PREFERRED).result(60)

    def line(self, number: int) -> bytes:
        return b"%d %s" % (number, self.lines[number % len(self.lines)])

    def client_config(self) -> dict[str, object]:
        return {"bootstrap.servers": ",".join(node.address for node in self.nodes), "log_level": 0}

    def produce(self) -> None:
        def on_delivery(error: KafkaError | None, _: Message) -> None:
            assert error is None, f"a line was refused: {error}"

        config = {**self.client_config(), "enable.idempotence": True, "on_delivery": on_delivery}
        producers = [Producer(config) for _ in range(PRODUCERS)]
        for tick in self.ticks(0.1):
            producer = producers[tick % PRODUCERS]
            while self.sent < (tick + 1) * LINES_PER_SECOND // 10:
                producer.produce(TOPIC, self.line(self.sent), partition=self.sent % PARTITIONS)
                self.sent += 1
            producer.poll(0)
        self.checks.equal("the unacknowledged lines", sum(producer.flush(60) for producer in producers), 0)

    def consume(self) -> None:
        consumer = Consumer({**self.client_config(), "group.id": TOPIC, "auto.offset.reset": "error"})
        consumer.subscribe([TOPIC])
        with closing(consumer):
            while len(self.read) < SECONDS * LINES_PER_SECOND and not self.aborted.is_set():
                assert self.elapsed() < SECONDS + 90, f"the group has read only {len(self.read)} of {self.sent} lines"
                for message in consumer.consume(1000, 0.5):
                    assert message.error() is None, f"the group has failed: {message.error()}"
                    number = int(message.value().partition(b" ")[0])
                    assert message.value() == self.line(number), f"line {number} has changed"
                    self.read.add(number)
                    self.read_bytes += len(message)

    def replay(self) -> None:
        for _ in self.ticks(1):
            for replay in self.replays:
                replay.step()

    def begin_fault(self, kind: str, fraction: float, text: str) -> bool:
        """Waits until a fraction of the run has passed, and returns whether the fault takes place."""
        if kind not in FAULTS or self.aborted.wait(SECONDS * fraction - self.elapsed()):
            return False
        self.marks.append(self.elapsed())
        self.report(text)
        return True

    def cause_faults(self) -> None:
        if self.begin_fault("disk", 0.15, "a foreign file puts the first node's logs above the limit"):
            data = Path(self.nodes[0].data)
            log_bytes = self.bytes - self.elapsed() // EXPIRY_SECONDS * PARTITIONS * self.history.segment_bytes
            free_bytes = int(log_bytes * (100 / SHORT_DISK_PERCENT - 1))
            allocate(data.parent / "foreign", shutil.disk_usage(data).free - free_bytes)
            self.aborted.wait(FAULT_SECONDS)
            (data.parent / "foreign").unlink()
            self.checks.true("the node notices the foreign file", "event=disk_short" in log_of(self.nodes[0]))

        if self.begin_fault("clock", 0.25, "the second node's clock is a year ahead"):
            self.set_clock("+365d")
            self.aborted.wait(FAULT_SECONDS)
            self.set_clock("+0")
            self.checks.true("the node notices its clock", "event=clock_skewed" in log_of(self.nodes[1]))

        for index, node in enumerate(self.nodes):
            if self.begin_fault("restarts", 0.35 + 0.05 * index, f"node {index + 1} restarts"):
                self.restart(node)

    def restart(self, node: Node) -> None:
        """Restarts a node. Its shutdown and startup do not count as CPU time of the load."""
        with self.restarting:
            self.cpu_seconds += cpu_seconds(node)
            self.checks.true(f"{node.address} stops cleanly", node.stop())

            launched = time.monotonic()
            node.launch()
            self.cluster.wait(f"{node.address} is ready", lambda: node.get("/readyz"))
            self.start_seconds.append(time.monotonic() - launched)
            self.cpu_seconds -= cpu_seconds(node)
            self.checks.true(f"{node.address} needs no recovery", "was not clean" not in node.process.errors(10_000))

        self.await_sync()
        self.balance_leaders()

    def sample(self) -> None:
        for tick in self.ticks(2):
            with self.restarting:
                for node in self.nodes:
                    self.checks.true(f"{node.address} is running", node.process.is_up())
                memory = [process_value(node, "status", "RssAnon") * 1024 / 1e6 for node in self.nodes]
                descriptors = [len(os.listdir(process_file(node, "fd"))) for node in self.nodes]

            sample = {"seconds": self.elapsed(), "unread lines": self.sent - len(self.read)}
            for unit, values in ("MB", memory), ("descriptors", descriptors):
                sample.update({f"node {index + 1} {unit}": value for index, value in enumerate(values)})
                sample[f"mean {unit}"] = sum(values) / len(values)
            self.samples.append(sample)

            if tick % 15 == 0:
                self.report(f"{len(self.read):,} lines read, {self.replayed_bytes() / 1e9:.1f} GB replayed, "
                            f"{[round(value, 1) for value in memory]} MB, {descriptors} descriptors")

    def replayed_bytes(self) -> int:
        return sum(replay.bytes for replay in self.replays)

    def run_load(self) -> None:
        # From now on, one segment of each partition expires at each interval.
        retention_ms = int(time.time() * 1000) + EXPIRY_SECONDS * 1000 - self.expiring_ms[0]
        entry = ConfigEntry("retention.ms", str(retention_ms), incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", TOPIC, incremental_configs=[entry])
        admin = self.cluster.admin()
        admin.incremental_alter_configs([topic])[topic].result(60)

        self.began = time.monotonic()
        self.cpu_seconds = -sum(map(cpu_seconds, self.nodes))
        run_together([self.produce, self.consume, self.replay, self.cause_faults, self.sample], self.aborted)
        self.cpu_seconds += sum(map(cpu_seconds, self.nodes))

    def check_records(self) -> None:
        stored = sum(end - self.history.end for end in self.offsets(OffsetSpec.latest()))
        self.checks.equal("the stored and the read lines", (stored, len(self.read)), (self.sent, self.sent))
        fetches = [replay.fetches for replay in self.replays]
        self.checks.true(f"every reader has replayed most of the time: {fetches}", min(fetches) > SECONDS / 2)

        corrupt = [line for node in self.nodes for line in log_of(node).splitlines() if "is corrupt" in line]
        self.checks.equal("the reads of unwritten blocks", corrupt, [])

        start = len(self.expiring_ms) * self.history.segment_offsets
        self.checks.equal("the log start offsets", self.offsets(OffsetSpec.earliest()), [start] * PARTITIONS)
        # Only the node with the foreign file may have given up more.
        for node in self.nodes[1:]:
            logs = Path(node.data).glob(f"{TOPIC}-*")
            first = [min(int(path.name[:20]) for path in log.glob("*.log")) for log in logs]
            self.checks.equal(f"the first segments of {node.address}", first, [start] * PARTITIONS)
            if IS_COMPRESSED:
                self.checks.true("new segments are compressed", node.metric("segment_compression_saved_bytes") > 0)

    def measure(self) -> None:
        # The syncs and checkpoints that the load has caused come first.
        self.report(f"all {self.sent:,} lines were read, and the cluster is idle")
        time.sleep(IDLE_SECONDS * 1.25)
        before = sum(process_value(node, "io", "write_bytes") for node in self.nodes)
        time.sleep(IDLE_SECONDS)
        written = sum(process_value(node, "io", "write_bytes") for node in self.nodes) - before

        self.figures = {
            "anonymous, MB": median(sample["mean MB"] for sample in self.samples),
            "final RSS, MB": median(process_value(node, "status", "VmRSS") for node in self.nodes) * 1024 / 1e6,
            "idle writes, B/s": written / IDLE_SECONDS / len(self.nodes),
            "CPU time, s/GB": self.cpu_seconds / (2 * self.read_bytes + self.replayed_bytes()) * 1e9,
            "descriptors": median(sample["mean descriptors"] for sample in self.samples),
            "time to start, s": median(self.start_seconds or [0]),
        }

    def save(self) -> None:
        directory = RESULTS / Path(self.cluster.folder).name
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "results.json").write_text(json.dumps({"figures": self.figures, "samples": self.samples}))
        for index, node in enumerate(self.nodes):
            (directory / f"node-{index + 1}.log").write_text(log_of(node))
        if self.samples:
            plot(directory / "plot.svg", self.samples, ["MB", "descriptors", "lines"], self.marks)
        self.report(f"the plot, the samples and the nodes' logs are in {directory}")


def run_together(tasks: Sequence[Callable[[], None]], aborted: threading.Event) -> None:
    """Runs each task in a thread. The first failure or an interrupt sets `aborted`, and is raised."""
    with ThreadPoolExecutor(len(tasks)) as pool:
        try:
            for future in as_completed(map(pool.submit, tasks)):
                future.result()
        except BaseException:
            aborted.set()
            raise


def compare(jobs: Sequence[Job]) -> None:
    print(f"\n{'':20}" + "".join(f"{job.name:>12}" for job in jobs))
    for name in jobs[0].figures:
        print(f"{name:20}" + "".join(f"{job.figures[name]:12,.2f}" for job in jobs), flush=True)

    failures = []
    for job in jobs:
        # A restart resets a node's memory, and the burst after a fault fills its buffer pools.
        undisturbed = job.samples[len(job.samples) // 2:]
        for name in "mean MB", "mean descriptors":
            first, middle, last = medians_of_thirds(undisturbed, name)
            if last > RATIO_MAX * min(first, middle):
                failures.append(f"{job.name}: {name} grew from {first:.1f} over {middle:.1f} to {last:.1f}")
        for name, floor in ("anonymous, MB", 0), ("idle writes, B/s", IDLE_BYTES_PER_SECOND_MIN), ("CPU time, s/GB", 0):
            if job.figures[name] > max(floor, RATIO_MAX * jobs[0].figures[name]):
                failures.append(f"{job.name}: {name} is more than {RATIO_MAX} times that of {jobs[0].name}")
    assert not failures, "; ".join(failures)


def main(directory: str) -> None:
    sample = Path(directory, "sample")
    write_sample(sample)
    aborted = threading.Event()
    jobs = [Job(directory, terabytes, sample.read_bytes().splitlines(), aborted) for terabytes in TERABYTES]

    with ExitStack() as cleanup:
        for job in jobs:
            job.create_machines(cleanup)
            cleanup.callback(job.save)
        cleanup.callback(Process.running.clear)
        cleanup.callback(Process.end_all)

        for step in Job.prepare, Job.run_load, Job.check_records, Job.measure:
            run_together([partial(step, job) for job in jobs], aborted)

    compare(jobs)


if __name__ == "__main__":
    run(main)
