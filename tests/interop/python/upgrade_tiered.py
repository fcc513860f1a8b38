"""Takes three nodes with a bucket and a mirror from the build in OLD_MILLRACE to MILLRACE, back, and forward again.

The mirror's source and two tiered topics of the nodes are under load all the time, and a share group consumes one of
those. Before the upgrade and after every change of a node's version, the new build restores a copy of the bucket.
At the end, the mirror is promoted and all disks are lost.
`tests/interop/upgrade.sh --tiered` builds the old version and runs this.
"""

import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker import run
from confluent_kafka import AcknowledgeType, KafkaException, ShareConsumer, TopicPartition
from nodes import MILLRACE, Cluster, numbers, play
from tiered import SETTINGS, await_upload, commit, local_start, resumes_at, tier
from upgrade import OLD, PARTITIONS, Load, roll, start_old_nodes, verify

MIRRORED = ("plain", "transactional")
RECORDS_PER_ROUND = 50


def bucket_of(cluster: Cluster) -> Path:
    return Path(cluster.folder, "bucket")


def use_bucket(cluster: Cluster) -> None:
    cluster.settings |= SETTINGS | {"millrace.tier.url": bucket_of(cluster).as_uri()}
    # Each upload under load adds objects that every later check copies and verifies.
    cluster.settings["millrace.tier.upload.interval.ms"] = 2000


@contextmanager
def other_cluster(parent: Cluster, name: str) -> Iterator[Cluster]:
    cluster = Cluster(parent.folder, name)
    cluster.checks = parent.checks
    try:
        yield cluster
    finally:
        for node in cluster.nodes:
            if node.process:
                node.kill()


@contextmanager
def restored_copy(cluster: Cluster, name: str) -> Iterator[Cluster]:
    """Restores one node from a snapshot of the cluster's bucket."""
    with other_cluster(cluster, name) as copy:
        for node in cluster.nodes:
            node.send(signal.SIGSTOP)
        shutil.copytree(bucket_of(cluster), bucket_of(copy))
        for node in cluster.nodes:
            node.send(signal.SIGCONT)

        use_bucket(copy)
        node = copy.node()
        tier(copy, "verify")
        tier(copy, "restore", "--data-dir", node.data, "--take-over", "--nodes", "1")
        copy.start(node)
        yield copy


class OwnTopics:
    """A tiered topic whose records leave the disks at once, and a compacted topic."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.rounds = 0
        cluster.topic(cluster.nodes, remote_storage_enable="true", local_retention_ms=1)
        cluster.topic(cluster.nodes[::-1], name="table", cleanup_policy="compact")

    @property
    def end(self) -> int:
        return self.rounds * RECORDS_PER_ROUND

    def write_and_restore(self) -> None:
        cluster = self.cluster
        cluster.write(numbers(self.end, self.end + RECORDS_PER_ROUND))
        cluster.write([b"%d" % self.rounds], name="table", key=b"%d" % self.rounds)
        self.rounds += 1

        await_upload(cluster, [self.end])
        await_upload(cluster, [self.rounds], "table")
        cluster.wait("the records leave the disks", lambda: all(local_start(it) == self.end for it in cluster.nodes))
        self.verify(cluster)
        with restored_copy(cluster, f"copy-{self.rounds}") as copy:
            self.verify(copy)

    def verify(self, cluster: Cluster) -> None:
        cluster.holds(numbers(0, self.end))
        cluster.holds(numbers(0, self.rounds), name="table")


class ShareWorker:
    """Accepts the records of a load. Each must be delivered, and none again once its acceptance is confirmed."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.delivered: set[tuple[int, int]] = set()
        self.confirmed: set[tuple[int, int]] = set()
        self.stopping = threading.Event()
        load.cluster.do("config", "set", "--group", "workers", "share.auto.offset.reset=earliest")
        self.thread = threading.Thread(target=load.guard, args=(self.work,), daemon=True)
        self.thread.start()

    def work(self) -> None:
        consumer = ShareConsumer(self.load.cluster.config(group_id="workers", share_acknowledgement_mode="explicit"))
        consumer.subscribe([self.load.plain])
        while not self.stopping.is_set():
            try:
                self.accept_some(consumer)
            except KafkaException as error:
                print(f"the share consumer continues after {error}", flush=True)
        consumer.close()

    def accept_some(self, consumer: ShareConsumer) -> None:
        messages = list(consumer.poll(1))
        records = {(message.partition(), int(message.value())) for message in messages}
        assert not records & self.confirmed, f"delivered after their confirmation: {records & self.confirmed}"
        self.delivered |= records

        for message in messages:
            consumer.acknowledge(message, AcknowledgeType.ACCEPT)
        stored = {it.partition for it, error in consumer.commit_sync(30).items() if error is None}
        self.confirmed |= {(partition, number) for partition, number in records if partition in stored}

    def catch_up(self) -> None:
        due = {(partition, number) for partition in PARTITIONS for number in range(self.load.rounds)}
        self.load.wait("the share group gets every record", lambda: due <= self.delivered)

    def await_confirmation(self) -> None:
        before = len(self.confirmed)
        self.load.wait("the share group's acknowledgements are confirmed", lambda: len(self.confirmed) > before)

    def finish(self) -> None:
        self.catch_up()
        self.stopping.set()
        self.load.wait("the share consumer closes", lambda: not self.thread.is_alive())
        print(f"the share group got {len(self.delivered)} records, of which {len(self.confirmed)} were confirmed")


def start_tiered_load(cluster: Cluster) -> Load:
    replicas = [cluster.nodes[first:] + cluster.nodes[:first] for first in PARTITIONS]
    for name in ("own-plain", "own-transactional"):
        cluster.topic(*replicas, name=name, min_insync_replicas=2, remote_storage_enable="true",
                      segment_ms=10_000, local_retention_ms=10_000)
    return Load(cluster, "own-")


def create_old_mirror(cluster: Cluster, source: Cluster) -> None:
    node = source.node()
    node.program = OLD
    source.start(node)
    for name in MIRRORED:
        source.topic(*[[node] for _ in PARTITIONS], name=name)

    options = ["--topics", ",".join(MIRRORED), "--replication-factor", "3", "--sync-interval-ms", "500"]
    subprocess.run(
        [OLD, "mirror", "create", "--from", node.address, *options, "-b", cluster.nodes[0].address], check=True
    )
    for name in MIRRORED:
        cluster.wait(f"{name} is created", lambda name=name: cluster.partitions(name))
        cluster.do("topic", "alter", name, "--set", "remote.storage.enable=true")


def log_ends(cluster: Cluster, topic: str) -> list[int]:
    consumer = cluster.consumer(isolation_level="read_uncommitted")
    ends = [consumer.get_watermark_offsets(TopicPartition(topic, index), 30)[1] for index in PARTITIONS]
    consumer.close()
    return ends


def bucket_and_mirror(cluster: Cluster) -> None:
    use_bucket(cluster)
    cluster.settings["share.coordinator.state.topic.num.partitions"] = 3
    start_old_nodes(cluster)
    own = OwnTopics(cluster)

    with other_cluster(cluster, "source") as source:
        create_old_mirror(cluster, source)
        load = Load(source)
        own_load = start_tiered_load(cluster)
        worker = ShareWorker(own_load)

        def check() -> None:
            due = load.rounds + 1
            load.wait("the mirror follows its source", lambda: min(log_ends(cluster, "plain")) >= due)
            worker.catch_up()
            worker.await_confirmation()
            own.write_and_restore()

        check()
        commit(cluster, "early", 20)
        for program in (MILLRACE, OLD, MILLRACE):
            roll(cluster, own_load, program, check)
        load.finish()
        own_load.finish()
        worker.finish()
        cluster.do("mirror", "promote")

    verify(cluster, load)
    verify(cluster, own_load)
    own.write_and_restore()
    for topic in (*MIRRORED, own_load.plain, own_load.transactional, "__consumer_offsets"):
        # The store does not list an empty partition of a compacted topic.
        await_upload(cluster, [end for end in log_ends(cluster, topic) if end], topic)

    for node in cluster.nodes:
        node.kill()
        node.wipe()
    cluster.nodes = []
    first = cluster.node()
    tier(cluster, "restore", "--data-dir", first.data, "--take-over")
    cluster.start(first)
    cluster.grow(3)

    verify(cluster, load)
    verify(cluster, own_load)
    cluster.checks.equal("the offset from before the upgrade", resumes_at(cluster, "early"), 20)
    own.write_and_restore()


if __name__ == "__main__":
    run(lambda folder: play([bucket_and_mirror], folder))
