"""Three nodes at full load with TLS, transactions, compaction, tiering and balancing, and a fault every minute.

`tests/interop/endurance.sh` runs this, and README.md explains the checks and the variables. `java/Endurance.java`
writes and verifies the records. A failed check is recorded, and the run continues.
"""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from broker import INTEROP, Process, java, javac
from fullload import disk_bytes
from nodes import MILLRACE, Cluster, Node
from tiered import MIB, Minio, tier
from trends import Sample, medians_of_thirds, plot

SECONDS = int(os.environ.get("ENDURANCE_SECONDS", "3600"))
FAULT_SECONDS = int(os.environ.get("ENDURANCE_FAULT_SECONDS", "60"))
SEED = int(os.environ.get("ENDURANCE_SEED") or random.getrandbits(32))
OUTPUT = Path(os.environ.get("ENDURANCE_OUTPUT") or f"{INTEROP}/../../target/endurance/{time.time():.0f}").resolve()

TIMEOUT_SECONDS = 300
SAMPLE_SECONDS = 3
# Most outages last longer than a broker's session of 9 s.
OUTAGE_SECONDS = (5, 16)
# A shorter run is still filling its buffers and caches, so its trends are printed but not checked.
TREND_SECONDS_MIN = 900
MEMORY_MIB = 1024
CACHE_BYTES = 128 * MIB
DISK_MB_PAUSE = 7500
DISK_MB_MAX = 10_000
# The caches, the compacted topics and the active segments remain when all verified records are deleted.
DISK_MB_DRAINED = 2000

SETTINGS = {
    "millrace.memory.bytes": MEMORY_MIB * MIB,
    "min.insync.replicas": 2,
    # A follower catches up only if it can fetch more at once than the producers have in flight.
    "replica.fetch.max.bytes": 4 * MIB,
    "replica.fetch.response.max.bytes": 32 * MIB,
    "log.segment.bytes": 16 * MIB,
    # On a slow machine, full segments are too rare to keep compaction and remote reads busy.
    "log.roll.ms": 30_000,
    "log.retention.ms": -1,
    "log.retention.check.interval.ms": 1000,
    "log.initial.task.delay.ms": 0,
    "log.cleaner.backoff.ms": 1000,
    "offsets.topic.num.partitions": 3,
    "offsets.topic.segment.bytes": MIB,
    "transaction.state.log.num.partitions": 3,
    "transaction.state.log.segment.bytes": MIB,
    "millrace.tier.cache.bytes": CACHE_BYTES,
    "millrace.tier.upload.interval.ms": 10_000,
    "millrace.tier.sweep.delay.ms": 30_000,
    # The balancer needs ten intervals without a fault.
    "millrace.balancer.mode": "on",
    "millrace.balancer.interval.ms": 1000,
    "log.flush.start.offset.checkpoint.interval.ms": 1000,
}
# These counters of the clients and the nodes show that each feature works.
ACTIVITY = ("commits", "aborts", "last values", "records from the store", "tier_uploaded_bytes",
            "tier_downloaded_bytes", "compaction_runs", "compaction_records_removed", "balancer_moves")
DAMAGE = ("corruptions", "tier_corruptions", "compaction_failures", "encoding_failures")


class TlsCluster(Cluster):
    """Its nodes use TLS with clients and with each other."""

    def __init__(self) -> None:
        super().__init__(OUTPUT, "cluster")
        self.certificates = Path(self.folder, "certs")
        self.client_file = Path(self.folder, "client.properties")
        self.store = Minio(self)

    def config(self, **more: Any) -> dict[str, Any]:
        return super().config(security_protocol="SSL", ssl_ca_location=f"{self.certificates}/ca.pem", **more)

    def is_in_sync(self) -> bool:
        return all(node.get("/insync") for node in self.nodes)

    def launch(self) -> None:
        subprocess.run([MILLRACE, "certs", "make", self.certificates, "--host", "127.0.0.1"], check=True,
                       capture_output=True)
        trust = {"ssl.truststore.type": "PEM", "ssl.truststore.location": self.certificates / "ca.pem"}
        addresses = ",".join(self.node().address for _ in range(3))
        client = trust | {"security.protocol": "SSL", "bootstrap.servers": addresses}
        self.client_file.write_text("".join(f"{name}={value}\n" for name, value in client.items()))
        os.environ["MILLRACE_COMMAND_CONFIG"] = str(self.client_file)

        self.store.start()
        for number, node in enumerate(self.nodes, 1):
            node.settings = self.settings | SETTINGS | trust | {
                "node.id": number, "millrace.join": addresses, "listeners": f"SSL://{node.address}",
                "inter.broker.listener.name": "SSL", "ssl.keystore.type": "PEM",
                "ssl.keystore.location": self.certificates / "broker.pem"}
            # The packet filter recognizes a node's sockets by their group.
            node.wrapper = ["setpriv", f"--regid={node.port}", "--clear-groups"]
            node.launch()
        self.wait("three nodes vote", lambda: self.is_in_sync() and len(self.voters()) == 3, TIMEOUT_SECONDS)

        spread = [self.nodes[first:] + self.nodes[:first] for first in range(3)]
        self.topic(*spread, name="plain")
        self.topic(*spread, name="table", cleanup_policy="compact")
        for name in ("tiered", "transactional"):
            self.topic(*spread, name=name, remote_storage_enable="true", local_retention_bytes=MIB)
        # Among three nodes, only a topic with fewer replicas can move.
        self.topic(*[self.nodes[:2]] * 3, name="moved")


def name_of(node: Node) -> str:
    return f"node {node.settings['node.id']}"


class Report:
    """The run's clock, its log and its failed checks."""

    def __init__(self) -> None:
        self.start = time.monotonic()
        self.failures: list[str] = []

    def seconds(self) -> float:
        return time.monotonic() - self.start

    def log(self, text: str) -> None:
        line = f"{time.strftime('%T')} {self.seconds():5.0f} s  {text}\n"
        sys.stdout.write(line)
        with open(OUTPUT / "report.txt", "a") as file:
            file.write(line)

    def fail(self, text: str) -> None:
        if text not in self.failures:
            self.failures.append(text)
            self.log(f"FAILED {text}")

    @contextmanager
    def continuing(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - Any error fails the run.
            traceback.print_exc()
            self.fail(repr(error))


class Faults:
    """Injects one fault at a time into a cluster that is in sync, so that no acknowledged record may be lost."""

    def __init__(self, cluster: TlsCluster, report: Report) -> None:
        self.cluster = cluster
        self.report = report
        self.random = random.Random(SEED)
        # The survivor is never restarted, so that its leaks add up.
        *self.restartable, self.survivor = cluster.nodes
        self.times: list[float] = []
        self.is_overdue = False

    @contextmanager
    def outage(self, description: str) -> Iterator[None]:
        """The body starts an outage, and the block ends when that has lasted long enough."""
        seconds = self.random.randint(*OUTAGE_SECONDS)
        self.times.append(self.report.seconds())
        self.report.log(f"fault {len(self.times)}: {description} for {seconds} s")
        yield
        time.sleep(seconds)

    def kill(self, node: Node | None = None) -> None:
        node = node or self.random.choice(self.restartable)
        with self.outage(f"kill {name_of(node)}"):
            node.kill()
        node.launch()

    def restart(self) -> None:
        node = self.random.choice(self.restartable)
        with self.outage(f"stop {name_of(node)}"):
            node.process.end(seconds=TIMEOUT_SECONDS)
        if status := node.process.process.returncode:
            self.report.fail(f"{name_of(node)} stopped with status {status}")
        node.launch()

    def wipe(self) -> None:
        node = self.random.choice(self.restartable)
        with self.outage(f"kill and wipe {name_of(node)}"):
            node.kill()
            node.wipe()
        node.launch()

    def freeze(self, node: Node | None = None) -> None:
        node = node or self.random.choice(self.cluster.nodes)
        with self.outage(f"freeze {name_of(node)}"):
            node.send(signal.SIGSTOP)
        node.send(signal.SIGCONT)

    def fail_controller(self) -> None:
        node = self.cluster.controller()
        self.report.log(f"{name_of(node)} is the controller")
        if node is self.survivor:
            self.freeze(node)
        else:
            self.kill(node)

    def partition(self) -> None:
        """The clients and the store still reach the node, which may consider itself a leader."""
        node = self.random.choice(self.cluster.nodes)
        peers = ",".join(str(peer.port) for peer in self.cluster.nodes if peer is not node)
        with self.outage(f"partition {name_of(node)} from the others"):
            subprocess.run(["nft", f"""add table ip fault
                add chain ip fault sent {{ type filter hook output priority 0; }}
                add rule ip fault sent meta skgid {node.port} tcp dport {{ {peers} }} meta mark set 1
                add rule ip fault sent meta skgid {{ {peers} }} tcp dport {node.port} meta mark set 1
                add chain ip fault received {{ type filter hook input priority 0; }}
                add rule ip fault received meta mark 1 counter drop"""], check=True)
        if b"packets 0 " in subprocess.check_output(["nft", "list table ip fault"]):
            self.report.fail("a network partition dropped no packet")
        subprocess.run(["nft", "delete table ip fault"], check=True)

    def kill_store(self) -> None:
        """All nodes stay up, so this is also the time to give the balancer new work."""
        moves = self.balancer_moves()
        pair = ",".join(str(node.id) for node in self.random.sample(self.cluster.nodes, 2))
        status, output = self.cluster.tool("partition", "move", "moved:0,1", "--to", pair, "--no-wait", "--execute")
        if status:
            self.report.log(f"the replicas were not made uneven: {output}")

        with self.outage("kill the store"):
            self.cluster.store.kill()
        self.cluster.store.start()

        # Overdue faults would otherwise follow so closely that the balancer never starts.
        deadline = time.monotonic() + FAULT_SECONDS // 2
        while self.balancer_moves() <= moves and time.monotonic() < deadline:
            time.sleep(1)

    def balancer_moves(self) -> float:
        return sum(node.metric("balancer_moves_total") or 0 for node in self.cluster.nodes)

    def schedule(self) -> Iterator[Callable[[], None]]:
        kinds = [self.kill, self.restart, self.wipe, self.freeze, self.fail_controller, self.partition, self.kill_store]
        while True:
            yield from self.random.sample(kinds, len(kinds))

    def await_recovery(self, not_before: float) -> None:
        def has_recovered() -> bool:
            time.sleep(0.5)
            for node in self.cluster.nodes:
                if not node.process.is_up():
                    self.report.fail(f"{name_of(node)} ended with status {node.process.process.returncode}: "
                                     f"{node.process.errors(5)}")
                    node.launch()

            if self.report.seconds() < not_before:
                return False

            is_in_sync = self.cluster.is_in_sync()
            is_overdue = not is_in_sync and self.report.seconds() > not_before + FAULT_SECONDS / 2
            if is_overdue and not self.is_overdue:
                self.report.log("the next fault is overdue, so the producers wait until the cluster is in sync")
            self.is_overdue = is_overdue
            return is_in_sync

        self.cluster.wait(f"the cluster is in sync after fault {len(self.times)}", has_recovered,
                          FAULT_SECONDS + TIMEOUT_SECONDS)

    def run(self) -> None:
        due_times = range(FAULT_SECONDS // 2, SECONDS, FAULT_SECONDS)
        for due, inject in zip(due_times, self.schedule(), strict=False):
            with self.report.continuing():
                self.await_recovery(due)
                if self.report.seconds() < SECONDS:
                    inject()
            if self.report.seconds() >= SECONDS:
                break

        if len(self.times) < len(due_times) * 9 // 10:
            self.report.fail(f"slow recoveries left time for only {len(self.times)} of {len(due_times)} faults")


class Monitor:
    """Samples the nodes and the clients, and limits the disk use."""

    def __init__(self, cluster: TlsCluster, report: Report, faults: Faults, clients: Process) -> None:
        self.cluster = cluster
        self.report = report
        self.faults = faults
        self.clients = clients
        self.samples: list[Sample] = []
        # Counters start at zero in each process, so those of ended processes are kept.
        self.counters: dict[Process, Counter[str]] = {clients: Counter()}
        self.changed_at: dict[str, float] = {}
        self.stopping = threading.Event()

    def totals(self) -> Counter[str]:
        return sum(self.counters.values(), Counter())

    def read_clients(self) -> None:
        lines = self.clients.lines()
        for line in lines:
            if line.startswith("FAILED "):
                self.report.fail(line.removeprefix("FAILED "))

        now = self.report.seconds()
        counters = Counter(json.loads(next((line for line in reversed(lines) if line.startswith("{")), "{}")))
        for name, value in counters.items():
            if value != self.counters[self.clients].get(name):
                self.changed_at[name] = now
            elif name.startswith("progress") and self.changed_at[name] + TIMEOUT_SECONDS < now < SECONDS:
                self.report.fail(f"no {name} since {self.changed_at[name]:.0f} s")
        self.counters[self.clients] = counters

    def read_node(self, node: Node) -> Sample:
        process = node.process
        metrics = re.findall(r"^millrace_(\w+)_total (\d+)$", node.get("/metrics"), re.MULTILINE)
        if metrics and process is node.process:
            self.counters[process] = Counter({name: int(value) for name, value in metrics})

        # The files of the cache have no names, so it counts as full.
        sample = {f"{name_of(node)} disk MB": (disk_bytes(node.data) + CACHE_BYTES) // 10**6}
        with suppress(OSError):
            directory = Path(f"/proc/{process.process.pid}")
            if process.is_up() and (memory := re.search(r"VmRSS:\s*(\d+)", (directory / "status").read_text())):
                sample[f"{name_of(node)} memory MiB"] = int(memory[1]) >> 10
                sample[f"{name_of(node)} descriptors"] = len(os.listdir(directory / "fd"))
        return sample

    def sample(self) -> None:
        self.read_clients()
        sample = {"seconds": round(self.report.seconds(), 1)}
        sample["store disk MB"] = disk_bytes(self.cluster.store.root) // 10**6
        for node in self.cluster.nodes:
            sample |= self.read_node(node)
        sample["total disk MB"] = sum(value for name, value in sample.items() if name.endswith("disk MB"))

        totals = self.totals()
        sample |= {name: totals[name] for name in ("bytes", *ACTIVITY)}
        if recent := self.samples[-4:]:
            rate = (sample["bytes"] - recent[0]["bytes"]) / (sample["seconds"] - recent[0]["seconds"])
            sample["produced MB/s"] = round(rate / 1e6, 1)
        self.samples.append(sample)
        with open(OUTPUT / "samples.jsonl", "a") as file:
            print(json.dumps(sample), file=file)

        if sample["total disk MB"] > DISK_MB_PAUSE or self.faults.is_overdue:
            (OUTPUT / "pause").touch()
        else:
            (OUTPUT / "pause").unlink(missing_ok=True)
        if self.report.seconds() >= SECONDS:
            (OUTPUT / "stop").touch()

    def show_progress(self) -> None:
        sample = self.samples[-1]
        survivor = name_of(self.faults.survivor)
        names = ("total disk MB", f"{survivor} memory MiB", f"{survivor} descriptors", *ACTIVITY)
        figures = "; ".join(f"{name} {sample.get(name, 0):,}" for name in names)
        self.report.log(f"{len(self.report.failures)} failures; {sample['bytes'] / 1e9:.1f} GB; {figures}")
        plot(OUTPUT / "samples.svg", self.samples, ("MB/s", "memory MiB", "descriptors", "disk MB"), self.faults.times)

    def run(self) -> None:
        due = 60
        while not self.stopping.wait(SAMPLE_SECONDS):
            with self.report.continuing():
                self.sample()
                if self.report.seconds() >= due:
                    due += 60
                    self.show_progress()

    def check_counters(self) -> None:
        totals = self.totals()
        middle = self.samples[len(self.samples) // 2] if SECONDS >= TREND_SECONDS_MIN else Counter()
        for name in ACTIVITY:
            if totals[name] <= middle[name]:
                self.report.fail(f"{name} stayed at {totals[name]}")
        for name in DAMAGE:
            if totals[name]:
                self.report.fail(f"the nodes counted {totals[name]} {name}")

        waits = {name.split()[-1]: value // 1000 for name, value in totals.items() if name.startswith("waited ms")}
        self.report.log(f"seconds that producers waited for verification, disk space or recovery: {waits}")
        others = ("failed transactions", "balancer_leader_moves", "isr_shrinks", "unclean_leader_elections")
        self.report.log("; ".join(f"{name} {totals[name]}" for name in others))

    def check_resources(self) -> None:
        limits = {"total disk MB": DISK_MB_MAX}
        limits |= {f"{name_of(node)} memory MiB": MEMORY_MIB for node in self.cluster.nodes}
        for name, limit in limits.items():
            peak = max(sample.get(name, 0) for sample in self.samples)
            self.report.log(f"{name}: peak {peak}")
            if peak > limit:
                self.report.fail(f"{name} exceeded {limit}")

        loaded = [sample for sample in self.samples if sample["seconds"] <= SECONDS]
        survivor = name_of(self.faults.survivor)
        tolerances = {f"{survivor} memory MiB": 16, f"{survivor} descriptors": 30, "total disk MB": 1000}
        for name, tolerance in tolerances.items():
            *earlier, last = medians_of_thirds(loaded, name)
            self.report.log(f"{name}: medians of the run's thirds {[*earlier, last]}")
            if SECONDS >= TREND_SECONDS_MIN and last > 1.1 * max(earlier) + tolerance:
                self.report.fail(f"{name} did not level off")


def endure(cluster: TlsCluster) -> Report:
    javac("Endurance.java", cluster.folder)
    cluster.launch()
    # Only the optimizing compiler uses the processor's instructions for encryption.
    command = java("Endurance", cluster.client_file, OUTPUT, classes=cluster.folder, heap="1500m",
                   properties=["-XX:TieredStopAtLevel=4", "-Xms1500m"])
    clients = Process("clients", command, cluster.folder)
    cluster.wait("the clients start", clients.lines, TIMEOUT_SECONDS)

    report = Report()
    report.log(f"seed {SEED}, {SECONDS} s, a fault every {FAULT_SECONDS} s, results in {OUTPUT}")
    faults = Faults(cluster, report)
    monitor = Monitor(cluster, report, faults, clients)
    sampling = threading.Thread(target=monitor.run, daemon=True)
    sampling.start()
    faults.run()

    with report.continuing():
        faults.await_recovery(SECONDS)
    with report.continuing():
        cluster.wait("all records are verified", lambda: not clients.is_up(), TIMEOUT_SECONDS)
        cluster.checks.equal("the exit status of the clients", clients.process.returncode, 0)
        cluster.wait("deleted records leave the disks and the store",
                     lambda: monitor.samples[-1]["total disk MB"] < DISK_MB_DRAINED, TIMEOUT_SECONDS)
    monitor.stopping.set()
    sampling.join()
    for step in (monitor.sample, monitor.show_progress, monitor.check_counters, monitor.check_resources):
        with report.continuing():
            step()

    with report.continuing():
        cluster.checks.true("all nodes run", all(node.process.is_up() for node in cluster.nodes))
        for node in cluster.nodes:
            node.kill()
        tier(cluster, "verify")

    size = monitor.totals()["bytes"]
    for failure in report.failures:
        report.log(f"FAILED {failure}")
    report.log(f"{len(report.failures)} failures, {len(faults.times)} faults, {size / 1e9:.1f} GB at "
               f"{size / SECONDS / 1e6:.1f} MB/s, seed {SEED}")
    return report


def main() -> None:
    OUTPUT.mkdir(parents=True)
    cluster = TlsCluster()
    try:
        report = endure(cluster)
    finally:
        Process.end_all()
    if report.failures:
        sys.exit(f"{len(report.failures)} failures; the logs and the data are in {cluster.folder}")

    for directory in (cluster.store.root, *(node.data for node in cluster.nodes)):
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
