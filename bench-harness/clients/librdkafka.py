"""Drives librdkafka with the flags and the progress lines of Kafka's Java performance tools."""

import argparse
import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer  # type: ignore[import-not-found]

# The most records that are handled between two readings of the clock.
BURST = 500


class Deliveries:
    """Counts and prints the producer's delivery reports."""

    def __init__(self, warmup_records: int) -> None:
        self.warmup_records = warmup_records
        self.acknowledged = 0
        self.printed = 0
        # The number of records for each latency, in units of 10 microseconds.
        self.latencies: Counter[int] = Counter()

    def add(self, error: Any, message: Any) -> None:
        if error is not None:
            print(f"KafkaException: {error.str()}")
            return
        self.acknowledged += 1
        if 0 < self.warmup_records < self.acknowledged:
            self.latencies[int(message.latency() * 1e5)] += 1

    def print_progress(self) -> None:
        if self.acknowledged > self.printed:
            print(f"{self.acknowledged - self.printed} records sent")
            self.printed = self.acknowledged

    def print_summary(self) -> None:
        times = sorted(self.latencies.elements())
        if not times:
            return
        figures = {"avg latency": sum(times) / len(times), "max latency": times[-1]}
        figures.update({f"{rank}th": times[int(len(times) * rank / 100)] for rank in (50, 95, 99, 99.9)})
        text = ", ".join(f"{value / 100:.2f} ms {name}" for name, value in figures.items())
        print(f"{self.acknowledged} records sent, {text}.")
        print(f"{len(times)} steady state records sent, {text}.")


def payloads(args: argparse.Namespace) -> list[bytes]:
    if args.payload_file:
        return Path(args.payload_file).read_bytes().split(b"\n")

    # Like the Java tool's, the records are random capital letters.
    letters = os.urandom((1 << 22) + args.record_size).translate(bytes(65 + byte % 26 for byte in range(256)))
    return [letters[start:start + args.record_size] for start in range(0, 1 << 22, max(args.record_size, 16))]


def produce(args: argparse.Namespace, settings: dict[str, Any]) -> None:
    deliveries = Deliveries(args.warmup_records)
    producer = Producer({**settings, "on_delivery": deliveries.add})
    producer.list_topics(args.topic, timeout=60)
    values = payloads(args)
    sent = 0
    started = printed = time.monotonic()
    while sent < args.num_records or len(producer) > 0:
        now = time.monotonic()
        due = min(args.num_records, sent + BURST)
        if args.throughput > 0:
            due = min(due, int((now - started) * args.throughput) + 1)
        before = sent
        try:
            while sent < due:
                producer.produce(args.topic, values[sent % len(values)])
                sent += 1
        except BufferError:
            pass
        except KafkaException as error:
            # The client itself refuses a record that is too large.
            deliveries.add(error.args[0], None)
            sent += 1
        producer.poll(0 if sent - before == BURST else 0.001)
        if now - printed >= args.reporting_interval / 1000:
            deliveries.print_progress()
            printed = now
    deliveries.print_progress()
    deliveries.print_summary()


def consume(args: argparse.Namespace, settings: dict[str, Any]) -> None:
    consumer = Consumer({**settings, "group.id": args.group, "auto.offset.reset": "earliest"})
    consumer.subscribe([args.topic])
    received = 0
    while received < args.num_records:
        for message in consumer.consume(BURST, args.reporting_interval / 1000):
            if message.error() is None:
                received += 1
            else:
                print(f"KafkaException: {message.error().str()}")
        print(f"-, 0, -, -, {received}, -, -, -, -, -")
    consumer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=["Producer", "Consumer"])
    for flag in ["--bootstrap-server", "--topic", "--group", "--payload-file"]:
        parser.add_argument(flag)
    for flag in ["--num-records", "--record-size", "--warmup-records", "--reporting-interval"]:
        parser.add_argument(flag, type=int, default=0)
    parser.add_argument("--throughput", type=float)
    parser.add_argument("--command-property", nargs="*", default=[])
    args, _java_only = parser.parse_known_args()
    settings = dict(pair.split("=", 1) for pair in args.command_property)
    settings["bootstrap.servers"] = args.bootstrap_server
    (produce if args.role == "Producer" else consume)(args, settings)


if __name__ == "__main__":
    main()
