"""Numbered records in a synced topic, written so that a write-ahead log has the last of them alone."""

import contextlib
import glob
import os
import time

from confluent_kafka import Producer

MIB = 1 << 20


class Stream:
    """A broker with a synced topic, and a producer that writes the same numbered records to each partition."""

    def __init__(self, it, disk, partitions=1, value_bytes=100, wal_bytes=MIB, broker=None, **config):
        self.it, self.disk, self.partitions, self.value_bytes = it, disk, partitions, value_bytes
        # Only the topics with flush.messages=1 are synced.
        self.node = it.node(**{"millrace.shards": 1, "millrace.durability": "page-cache",
                               **({"millrace.wal.bytes": wal_bytes} if wal_bytes else {}), **(broker or {})})
        self.node.data = f"{disk.path}/data"
        it.start(self.node)
        it.topic(*[[self.node]] * partitions, flush_messages=1, **config)
        self.producer = Producer(it.config(linger_ms=0, retries=0))
        self.values = []

    def send(self, value, **more):
        """Returns the list that the answers come into."""
        errors = []
        for partition in range(self.partitions):
            self.producer.produce("t", value, partition=partition, on_delivery=lambda error, _: errors.append(error), **more)
        return errors

    def write(self, count=1, **more):
        for _ in range(count):
            self.values.append((b"%d" % len(self.values)).ljust(self.value_bytes))
            errors = self.send(self.values[-1], **more)
            self.producer.flush(60)
            assert errors == [None] * self.partitions, errors

    def hold(self):
        """Writes until the segment of a partition lacks what was acknowledged last."""
        deadline = time.time() + 60
        while time.time() < deadline:
            before = self.node.metric("wal_writes_held_total")
            self.write(3)
            if self.node.metric("wal_writes_held_total") > before:
                return
        raise AssertionError("nothing is held")

    def is_whole(self):
        for partition in {0, self.partitions // 2, self.partitions - 1}:
            self.it.holds(self.values, partition=partition)

    def outlives_a_power_loss(self):
        self.disk.lose_power(self.node)
        self.it.start(self.node)
        self.is_whole()

    def files(self, pattern):
        found = []
        for path in glob.glob(f"{self.node.data}/{pattern}"):
            # The broker may have removed the file since it was listed.
            with contextlib.suppress(FileNotFoundError):
                found.append(os.stat(path))
        return found

    def reserved_bytes(self):
        return sum(max(0, file.st_blocks * 512 - file.st_size) for file in self.files("t-*/*.log"))

    def process_figure(self, file, name):
        with open(f"/proc/{self.node.process.process.pid}/{file}") as lines:
            return next(int(line.split()[1]) for line in lines if line.startswith(name))
