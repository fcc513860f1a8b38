"""Prints the bytes of closed segments and their indexes per byte of log, with one line of JSON for each case.

The case `batches` writes batches of exact sizes to one partition, for each file. The others run real senders.
No topic gets a line twice, because repetitions would compress too well.
"""

import argparse
import json
import random
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from fleets import FLEETS, Fleet
from servers import Server, Topic, build_batch, start_servers

# The lines in a batch, and whether its producer is idempotent.
SHAPES = [(1, False), (1, True), (6, True), (50, False)]
SHAPE_LINES = 10_000
SHAPE_PRODUCERS = 3_000
# rsyslog would split a much longer line.
LINE_BYTES_MAX = 16_384

# The server and the options of each compared topic.
Targets = dict[str, tuple[Server, str]]


def distinct_lines(files: list[Path]) -> list[bytes]:
    lines = (line.encode() for file in files for line in file.read_text(errors="replace").splitlines())
    return list(dict.fromkeys(line for line in lines if 0 < len(line) <= LINE_BYTES_MAX))


def measure(topic: Topic, lines: list[bytes]) -> dict[str, float]:
    topic.close_segments()
    log_bytes = sum(map(len, lines))
    return {
        "stored": round(topic.closed_bytes(".log", ".index", ".timeindex") / log_bytes, 3),
        "without_indexes": round(topic.closed_bytes(".log") / log_bytes, 3),
    }


def shaped_batches(lines: list[bytes], size: int, is_idempotent: bool) -> Iterator[bytes]:
    """Yields the batches of many producers that have run for a while, about 20 ms apart."""
    rng = random.Random(1)
    sequences = [rng.randrange(2_000_000) for _ in range(SHAPE_PRODUCERS)]
    timestamp = int(time.time() * 1000)
    for start in range(0, len(lines), size):
        producer = rng.randrange(SHAPE_PRODUCERS)
        # An empty log may refuse a sequence other than zero.
        stamp = (producer, 0, sequences[producer]) if is_idempotent and start > 0 else (-1, -1, -1)
        yield build_batch(lines[start:start + size], timestamp, stamp)
        sequences[producer] += size
        timestamp += rng.randrange(40)


def run_batches(files: list[Path], targets: Targets) -> None:
    for number, file in enumerate(files):
        lines = distinct_lines([file])[-SHAPE_LINES:]
        for size, is_idempotent in SHAPES:
            batches = list(shaped_batches(lines, size, is_idempotent))
            result: dict[str, object] = {"file": file.name, "batch_lines": size, "idempotent": is_idempotent}
            for name in "kafka-zstd", "segments":
                server, options = targets[name]
                topic = Topic(server, f"batches-{number}-{size}-{is_idempotent}", 1, options)
                topic.append((0, batch) for batch in batches)
                result[name] = measure(topic, lines)
            print(json.dumps(result), flush=True)


def feed(fleet: Fleet, topic: Topic, lines: list[bytes], senders: int, rate: float) -> float:
    """Gives each sender its own part of the lines, at random times. Returns the rate that was reached."""
    owners = [position * senders // len(lines) for position in range(len(lines))]
    parts: list[list[bytes]] = [[] for _ in range(senders)]
    for sender, line in zip(reversed(owners), reversed(lines), strict=True):
        parts[sender].append(line)

    # A sender that is still connecting would collect a large batch.
    for sender, part in enumerate(parts):
        fleet.send(sender, part.pop())
        owners.remove(sender)
    topic.await_records(fleet.flush())

    rng = random.Random(1)
    rng.shuffle(owners)
    started = time.monotonic()
    due = started
    for sender in owners:
        due += rng.expovariate(rate)
        if (pause := due - time.monotonic()) > 0:
            time.sleep(pause)
        fleet.send(sender, parts[sender].pop())

    reached = len(owners) / (time.monotonic() - started)
    topic.await_records(fleet.flush())
    return reached


def run_fleet(case: str, targets: Targets, work: Path, arguments: argparse.Namespace) -> None:
    lines = distinct_lines(arguments.files)
    result: dict[str, object] = {"case": case, "lines": len(lines), "log_bytes": sum(map(len, lines))}
    for name, (server, options) in targets.items():
        topic = Topic(server, f"{case}-{name}", arguments.partitions, options)
        (work / topic.name).mkdir()
        with ExitStack() as stack:
            fleet = FLEETS[case](stack, work / topic.name, topic, arguments.senders)
            rate = feed(fleet, topic, lines, arguments.senders, arguments.rate)

        analysis = server.query(f"topic analyze {topic.name} --duration 0")
        batch_lines = analysis["records_per_batch"] * len(lines) / fleet.records
        result[name] = {**measure(topic, lines), "batch_lines": round(batch_lines, 1), "rate": round(rate)}
        if name == "segments":
            scale = fleet.records / sum(map(len, lines))
            result["predicted"] = {
                change["change"]: round(change["stored_bytes_per_record"] * scale, 3) for change in analysis["changes"]
            }
    print(json.dumps(result), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="storage.sh", description=__doc__)
    parser.add_argument("files", type=Path, nargs="+", metavar="LOG_FILE", help="about 100,000 lines in all")
    parser.add_argument("--case", action="append", choices=["batches", *FLEETS], help="repeatable (default: all)")
    parser.add_argument("--partitions", type=int, default=48)
    parser.add_argument("--senders", type=int, default=50)
    parser.add_argument("--rate", type=float, default=1000, help="lines per second of all senders (default: 1000)")
    arguments = parser.parse_args()
    if not 0 < arguments.senders < len(distinct_lines(arguments.files)):
        parser.error("there must be at least one sender, and more distinct lines than senders")

    # The directory stays after a failure, because it has the logs.
    work = Path(tempfile.mkdtemp(prefix="millrace-storage-"))
    with ExitStack() as stack:
        kafka, millrace = start_servers(stack, work)
        targets = {
            "kafka-zstd": (kafka, "-c compression.type=zstd"),
            "segments": (millrace, "-c millrace.segment.compression=zstd"),
            "merged": (millrace, "--preset logs"),
        }
        for case in arguments.case or [*FLEETS, "batches"]:
            if case == "batches":
                run_batches(arguments.files, targets)
            else:
                run_fleet(case, targets, work, arguments)
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
