"""Takes three nodes with a bucket and a mirror from the build in OLD_MILLRACE to MILLRACE, back, and forward again.

The mirror's source is under load all the time, and the nodes' own topics get records after every restart. Before the
upgrade and after every restart, the new build restores a copy of the bucket. At the end, the mirror is promoted and
all disks are lost. `tests/interop/upgrade.sh --tiered` builds the old version and runs this.
"""

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker import run
from confluent_kafka import TopicPartition
from nodes import MILLRACE, Cluster, numbers, play
from tiered import SETTINGS, await_upload, commit, local_start, resumes_at, tier
from upgrade import OLD, PARTITIONS, Load, roll, start_old_nodes, verify

MIRRORED = ("plain", "transactional")
RECORDS_PER_ROUND = 50


def bucket_of(cluster: Cluster) -> Path:
    return Path(cluster.folder, "bucket")


def use_bucket(cluster: Cluster) -> None:
    cluster.settings |= SETTINGS | {"millrace.tier.url": bucket_of(cluster).as_uri()}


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
    start_old_nodes(cluster)
    own = OwnTopics(cluster)

    with other_cluster(cluster, "source") as source:
        create_old_mirror(cluster, source)
        load = Load(source)

        def check() -> None:
            due = load.rounds + 1
            load.wait("the mirror follows its source", lambda: min(log_ends(cluster, "plain")) >= due)
            own.write_and_restore()

        check()
        commit(cluster, "early", 20)
        for program in (MILLRACE, OLD, MILLRACE):
            roll(cluster, load, program, check)
        load.finish()
        cluster.do("mirror", "promote")

    verify(cluster, load)
    own.write_and_restore()
    for topic in (*MIRRORED, "__consumer_offsets"):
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
    cluster.checks.equal("the offset from before the upgrade", resumes_at(cluster, "early"), 20)
    own.write_and_restore()


if __name__ == "__main__":
    run(lambda folder: play([bucket_and_mirror], folder))
