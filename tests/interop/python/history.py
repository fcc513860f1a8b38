"""Gives a stopped node terabytes of old segments that take almost no real space, and replays some of them.

A segment's blocks are allocated but not written, so the file system counts them and its image does not. Its full
indexes are reflinks. Only the replayed segments have records, at their start.
"""

import fcntl
import os
import socket
import struct
import time
from collections.abc import Sequence
from pathlib import Path

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.util import calc_crc32c

FICLONE = 0x40049409
DAY_MS = 86_400_000
RETENTION_MS = 30 * DAY_MS
# Every batch of this size gets an index entry.
VALUE_BYTES = 4100
WRITTEN_BATCHES = 1024
FETCH_BATCHES = 250
TIME_ENTRY = struct.Struct(">qi")


def reflink(source: Path, target: str, ending: bytes = b"") -> None:
    """Copies a file without its blocks, and replaces its last bytes."""
    with open(source, "rb", buffering=0) as original, open(target, "wb", buffering=0) as copy:
        fcntl.ioctl(copy, FICLONE, original.fileno())
        if ending:
            copy.seek(-len(ending), os.SEEK_END)
            copy.write(ending)


def allocate(path: str | Path, size: int, content: bytes = b"") -> None:
    with open(path, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, size)
        file.write(content)


class History:
    """The old segments of a topic. They have 1 GiB each and one record per batch, and all partitions are alike."""

    def __init__(self, topic: str, partitions: int, total_bytes: float, text: bytes, is_compressed: bool) -> None:
        self.topic = topic
        self.is_compressed = is_compressed
        self.partitions = partitions
        self.written_ms = int(time.time() * 1000) - DAY_MS

        builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 20)
        builder.append(0, self.written_ms, None, text[:VALUE_BYTES], [])
        self.batch = bytes(builder.build())
        self.segment_offsets = (1 << 30) // len(self.batch)
        self.segment_bytes = self.segment_offsets * len(self.batch)
        self.segments = round(total_bytes / partitions / self.segment_bytes)
        # The active segment has one batch.
        self.end = self.segments * self.segment_offsets + 1

        entries = range(1, self.segment_offsets)
        self.templates = {"offsets": b"".join(struct.pack(">ii", entry, entry * len(self.batch)) for entry in entries)}
        for name, last_ms in ("kept", self.written_ms), ("expiring", self.written_ms - RETENTION_MS):
            self.templates[name] = b"".join(TIME_ENTRY.pack(last_ms - len(entries) + entry, entry) for entry in entries)

    def batches(self, offset: int, count: int) -> bytes:
        """Returns consecutive batches of leader epoch 0."""
        rest = self.batch[8:12] + bytes(4) + self.batch[16:]
        return b"".join(struct.pack(">q", base) + rest for base in range(offset, offset + count))

    def write(self, data: Path, replays: Sequence[Replay], expiring_ms: Sequence[int]) -> None:
        """Replaces the topic's logs in a log directory. The first segments end at the times `expiring_ms`."""
        for name, content in self.templates.items():
            (data.parent / name).write_bytes(content)
        for partition in range(self.partitions):
            replayed = {replay.base for replay in replays if replay.partition == partition}
            self.write_partition(data / f"{self.topic}-{partition}", replayed, expiring_ms)

        # The node then opens the directory as one that Kafka has left.
        for path in data.glob("millrace-shard-*"):
            path.unlink()
        ends = "".join(f"{self.topic} {partition} {self.end}\n" for partition in range(self.partitions))
        for name in "recovery-point-offset-checkpoint", "replication-offset-checkpoint":
            (data / name).write_text(f"0\n{self.partitions}\n{ends}")

    def write_partition(self, directory: Path, replayed: set[int], expiring_ms: Sequence[int]) -> None:
        templates = directory.parent.parent
        for number in range(self.segments):
            base = number * self.segment_offsets
            stem = f"{directory}/{base:020}"
            allocate(f"{stem}.log", self.segment_bytes, self.batches(base, WRITTEN_BATCHES if base in replayed else 0))
            modified_ms = self.written_ms - (self.segments - number) * 1000
            # Retention keeps a segment for a day after its last append.
            if number < len(expiring_ms):
                modified_ms = expiring_ms[number]
            os.utime(f"{stem}.log", (modified_ms / 1000,) * 2)
            # The last segment is read when the log opens, and the replayed ones must stay readable.
            if self.is_compressed and base not in replayed and number < self.segments - 1:
                os.rename(f"{stem}.log", f"{stem}-{self.segment_bytes}-{modified_ms}.zstd.log")

            reflink(templates / "offsets", f"{stem}.index")
            if number < len(expiring_ms):
                last_entry = TIME_ENTRY.pack(expiring_ms[number], self.segment_offsets - 1)
                reflink(templates / "expiring", f"{stem}.timeindex", last_entry)
            else:
                reflink(templates / "kept", f"{stem}.timeindex")

        active = directory / f"{self.end - 1:020}.log"
        active.write_bytes(self.batches(self.end - 1, 1))
        no_producers = bytes(4)
        active.with_suffix(".snapshot").write_bytes(struct.pack(">hI", 1, calc_crc32c(no_producers)) + no_producers)
        if self.is_compressed:
            (directory / "incompressible-offsets").write_text(f"0 {self.end - 1}\n")
        (directory / "leader-epoch-checkpoint").write_text("0\n1\n0 0\n")


class Replay:
    """Reads the records of one old segment in a loop. A stock consumer would read ahead into the unwritten blocks."""

    # These are the errors of a node that does not lead the partition, or is truncating its log.
    RETRIED_ERRORS = (3, 5, 6, 9, 56, 78)

    def __init__(self, history: History, partition: int, segment: int, ports: Sequence[int]) -> None:
        self.history = history
        self.partition = partition
        self.base = segment * history.segment_offsets
        self.ports = list(ports)
        self.connection: socket.socket | None = None
        self.fetches = 0
        self.bytes = 0

    def fetch(self, offset: int, size: int) -> tuple[int, bytes]:
        """Sends a Fetch of version 4, and returns the error code and the batches."""
        if self.connection is None:
            self.connection = socket.create_connection(("127.0.0.1", self.ports[0]), timeout=10)
        topic = self.history.topic.encode()
        request = struct.pack(">hhih", 1, 4, 0, -1) + struct.pack(">iiiib", -1, 500, 1, size, 0)
        request += struct.pack(f">ih{len(topic)}siiqi", 1, len(topic), topic, 1, self.partition, offset, size)
        self.connection.sendall(struct.pack(">i", len(request)) + request)

        with self.connection.makefile("rb") as stream:
            length = int.from_bytes(stream.read(4), "big")
            response = stream.read(length)
        if not response or len(response) < length:
            raise ConnectionResetError
        header = struct.Struct(f">{22 + len(topic)}xh24x")
        return header.unpack_from(response)[0], response[header.size:]

    def step(self) -> None:
        """Fetches and compares the next megabyte, or turns to the next node."""
        offset = self.base + self.fetches * FETCH_BATCHES % (WRITTEN_BATCHES - FETCH_BATCHES)
        expected = self.history.batches(offset, FETCH_BATCHES)
        try:
            error, batches = self.fetch(offset, len(expected))
        except OSError:
            return self.change_node()
        if error in self.RETRIED_ERRORS:
            return self.change_node()

        assert error == 0, f"offset {offset} of partition {self.partition} has error {error}"
        assert expected.startswith(batches), f"offset {offset} of partition {self.partition} has other records"
        self.fetches += bool(batches)
        self.bytes += len(batches)

    def change_node(self) -> None:
        if self.connection is not None:
            self.connection.close()
        self.connection = None
        self.ports.append(self.ports.pop(0))
