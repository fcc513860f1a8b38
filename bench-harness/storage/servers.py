"""Runs the two brokers, and measures the closed segments of their topics."""

import json
import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from kafka.record.default_records import DefaultRecordBatchBuilder  # type: ignore[import-untyped]

INTEROP = Path(__file__).resolve().parents[2] / "tests/interop"
# A segment closes when a record is this much newer than its first one.
SEGMENT_MS = 3_000_000
CLOSING_SEGMENT_MS = 3000
# Millrace updates its backlog every second, so only several readings of zero show that it has finished.
IDLE_READINGS = 8


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waiting until {what}")
        time.sleep(0.5)


def free_port() -> int:
    return int(subprocess.check_output([sys.executable, INTEROP / "python/ports.py"]))


def await_listener(port: int) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(f"port {port} is open", is_listening)


def spawn(stack: ExitStack, log: Path, *command: object) -> subprocess.Popen[bytes]:
    """Starts a process that ends with `stack`."""
    with log.open("ab") as output:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=output, stderr=output)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def build_batch(lines: list[bytes], timestamp: int, producer: tuple[int, int, int] = (-1, -1, -1)) -> bytes:
    """Builds an uncompressed batch. `producer` has its id, epoch and sequence."""
    builder = DefaultRecordBatchBuilder(2, 0, False, *producer, batch_size=1 << 20)
    for offset, line in enumerate(lines):
        builder.append(offset, timestamp, None, line, [])
    return bytes(builder.build())


@dataclass
class Server:
    port: int
    logs: Path
    admin_port: int | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def query(self, command: str) -> Any:
        arguments = [os.environ["MILLRACE"], *command.split(), "-b", self.address, "--json"]
        return json.loads(subprocess.check_output(arguments))

    def await_compression(self) -> None:
        readings = []

        def is_idle() -> bool:
            with closing(HTTPConnection("127.0.0.1", self.admin_port)) as admin:
                admin.request("GET", "/metrics")
                lines = admin.getresponse().read().splitlines()
            backlogs = [line for line in lines if line.startswith(b"millrace_segment_compression_backlog_bytes")]
            readings.append(max(float(line.split()[-1]) for line in backlogs))
            return readings[-IDLE_READINGS:] == [0] * IDLE_READINGS

        if self.admin_port is not None:
            wait_until("the segments are compressed", is_idle)


def start_servers(stack: ExitStack, work: Path) -> tuple[Server, Server]:
    """Returns Apache Kafka and Millrace."""
    kafka = Server(free_port(), work / "kafka/logs")
    spawn(stack, work / "kafka.log", INTEROP / "kafka/start.sh", kafka.port, kafka.logs.parent)

    millrace = Server(free_port(), work / "millrace", free_port())
    spawn(stack, work / "millrace.log", os.environ["MILLRACE"], "--data-dir", millrace.logs, "--shards=1",
          "--listen", millrace.address, f"--admin=127.0.0.1:{millrace.admin_port}",
          "--set=millrace.durability=page-cache", "--set=millrace.segment.compression.lag.ms=0")

    await_listener(kafka.port)
    await_listener(millrace.port)
    return kafka, millrace


class Topic:
    def __init__(self, server: Server, name: str, partitions: int, options: str) -> None:
        self.server = server
        self.name = name
        self.partitions = partitions
        server.query(f"topic create {name} -p {partitions} -c segment.ms={SEGMENT_MS} {options}")
        self.await_records(0)

    def await_records(self, count: int) -> None:
        def has_records() -> bool:
            rows = self.server.query(f"topic describe {self.name}")[0]["partitions"]
            ends: list[int] = [row["high_watermark"] for row in rows if row["high_watermark"] is not None]
            return len(ends) == self.partitions and sum(ends) == count

        wait_until(f"topic {self.name} has {count} records", has_records)

    def append(self, batches: Iterable[tuple[int, bytes]]) -> None:
        """Sends each batch unchanged to its partition, with version 3 of Produce."""
        topic = struct.pack(">ih", 1, len(self.name)) + self.name.encode()
        header = struct.pack(">hhihhhi", 0, 3, 0, 0, -1, -1, 30_000) + topic
        with socket.create_connection(("127.0.0.1", self.server.port), 60) as link, link.makefile("rb") as responses:
            for index, batch in batches:
                request = header + struct.pack(">iii", 1, index, len(batch)) + batch
                link.sendall(struct.pack(">i", len(request)) + request)

                response = responses.read(*struct.unpack(">i", responses.read(4)))
                (error,) = struct.unpack_from(">h", response, 4 + len(topic) + 8)
                if error:
                    raise RuntimeError(f"{self.name}-{index} has refused a batch with error {error}")

    def close_segments(self) -> None:
        """Kafka rolls a segment by its timestamps, and Millrace by the time of its first append."""
        self.server.query(f"topic alter {self.name} --set segment.ms={CLOSING_SEGMENT_MS}")
        time.sleep(CLOSING_SEGMENT_MS / 1000 + 1)

        last = build_batch([b""], int(time.time() * 1000))
        self.append((index, last) for index in range(self.partitions))
        self.server.query(f"topic alter {self.name} --set segment.ms={SEGMENT_MS}")
        self.server.await_compression()

    def closed_bytes(self, *suffixes: str) -> int:
        total = 0
        for index in range(self.partitions):
            directory = self.server.logs / f"{self.name}-{index}"
            active = max(directory.glob("*.log")).stem
            closed = [file for file in directory.iterdir() if file.suffix in suffixes and file.name < active]
            total += sum(file.stat().st_size for file in closed)
        return total
