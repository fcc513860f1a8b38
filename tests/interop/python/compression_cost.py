"""Measures what segment compression costs: CPU time to compress and to replay, and a producer's p99.

usage: compression_cost.py LOG_FILE [replay]

With `replay`, it measures only the replay of many partitions by two readers.

The file must have several MB, or its lines would repeat within a block. Use a release build and an idle machine.
"""

import json
import subprocess
import sys
from pathlib import Path
from statistics import median

from aged import cpu_seconds
from broker import run
from nodes import MILLRACE, Cluster, Node

SETTING = "millrace.segment.compression"
LATENCY_ORDER = ["none", "zstd", "zstd", "none"] * 3
REPLAY_PARTITIONS = [1, 48, 500]
REPLAY_FETCH_KIB = [32, 64, 256, 1024]


def bench(node: Node, *options: str, partitions: int = 1) -> float:
    """Sends the file's lines, and returns the p99 of the Produce requests in microseconds."""
    report = Path(node.folder, "report.json")
    report.unlink(missing_ok=True)
    command = [f"{MILLRACE}-bench", "run", "-b", node.address, "--payload-file", sys.argv[1], "--json", str(report)]
    # The status also reports a noisy machine, which the spread of the results shows.
    subprocess.run([*command, f"--partitions={partitions}", "--producers=1", "--consumers=0", *options],
                   stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False)
    return float(json.loads(report.read_text())[0]["service"]["p99"])


def measure_cpu(cluster: Cluster, node: Node, batch_bytes: int) -> None:
    topic = f"batches-{batch_bytes}"
    bench(node, f"--topic={topic}", f"--batch-size={batch_bytes}", "--rate=max", "--records=3000000", "--duration=300")
    directory = Path(node.data, f"{topic}-0")
    *closed, active = sorted(directory.glob("*.log"))
    gigabytes = sum(path.stat().st_size for path in closed) / 1e9

    began = cpu_seconds(node)
    cluster.do("topic", "alter", topic, "--set", f"{SETTING}=zstd")
    cluster.wait("the segments are compressed", lambda: not closed[-1].exists(), 600)
    compressed = cpu_seconds(node)

    subprocess.run(["kcat", "-C", "-q", "-b", node.address, "-t", topic, "-c", str(int(active.stem)),
                    "-X", "check.crcs=true", "-X", "queued.min.messages=10000000"],
                   stdout=subprocess.DEVNULL, check=True)
    print(f"batch size {batch_bytes}, {gigabytes:.2f} GB: {(compressed - began) / gigabytes:.1f} CPU s/GB to compress, "
          f"{gigabytes * 1000 / (cpu_seconds(node) - compressed):.0f} MB replayed per CPU second", flush=True)


def replay(node: Node, topic: str, fetch_kib: int, readers: int) -> str:
    """Reads a topic to its end, and returns the CPU seconds and the decoded bytes for each GB that was sent."""
    def totals() -> list[float]:
        return [cpu_seconds(node), node.metric("replay_decoded_bytes_total"), node.metric("bytes_out_total")]

    before = totals()
    command = ["kcat", "-Cqe", "-b", node.address, "-t", topic, "-f", "",
               "-X", f"max.partition.fetch.bytes={fetch_kib << 10}", "-X", "fetch.wait.max.ms=10",
               "-X", "queued.min.messages=10000000", "-X", "queued.max.messages.kbytes=500000"]
    processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for _ in range(readers)]
    assert not any(process.wait() for process in processes)

    seconds, decoded, sent = (after - earlier for after, earlier in zip(totals(), before, strict=True))
    return f"{seconds / sent * 1e9:.1f} ({decoded / sent:.2f})"


def is_compressed(cluster: Cluster, topic: str) -> bool:
    stages = json.loads(cluster.tool("topic", "describe", topic, "--json")[1])[0]["compression"]
    return bool(stages) and stages["compressed_bytes"] > 0.99 * sum(stages.values())


def measure_replay(cluster: Cluster, node: Node, partitions: int) -> None:
    topic = f"partitions-{partitions}"
    segment_bytes = 8 << 20
    with open(sys.argv[1], "rb") as file:
        line_bytes = Path(sys.argv[1]).stat().st_size // sum(1 for _ in file)
    records = max(partitions, 100) * segment_bytes // line_bytes
    bench(node, f"--topic={topic}", "--batch-size=16384", "--rate=max", f"--records={records}", "--duration=900",
          f"--topic-config=segment.bytes={segment_bytes}", partitions=partitions)
    plain = replay(node, topic, 64, 2)

    cluster.do("topic", "alter", topic, "--set", f"{SETTING}=zstd", "--set", "segment.ms=1000")
    cluster.wait("all records are compressed", lambda: is_compressed(cluster, topic), 900)
    costs = [f"{kib} KiB: {replay(node, topic, kib, 2)}" for kib in REPLAY_FETCH_KIB]
    print(f"{partitions} partitions, CPU s/GB (decoded/sent): plain, 64 KiB: {plain}; one reader, 1024 KiB: "
          f"{replay(node, topic, 1024, 1)}; {'; '.join(costs)}", flush=True)


def measure_latency(node: Node) -> None:
    results: dict[str, list[int]] = {"none": [], "zstd": []}
    for value in LATENCY_ORDER:
        p99 = bench(node, f"--topic-config={SETTING}={value}", "--rate=20MB", "--warmup=3", "--duration=10")
        results[value].append(round(p99))
    for value, runs in results.items():
        print(f"{value}: median p99 of {median(runs):.0f} us in {runs}")


def main(directory: str) -> None:
    cluster = Cluster(directory, "cost")
    cluster.settings = {"log.segment.bytes": 32 << 20, f"{SETTING}.lag.ms": 0, "millrace.scrub.bytes.per.second": 0,
                        "millrace.durability": "page-cache"}
    if sys.argv[2:] == ["replay"]:
        cluster.settings["millrace.memory.bytes"] = 1 << 30
        node = cluster.add(shards=1)
        for partitions in REPLAY_PARTITIONS:
            measure_replay(cluster, node, partitions)
        return

    node = cluster.add(shards=1)

    for batch_bytes in 0, 16384:
        measure_cpu(cluster, node, batch_bytes)
    measure_latency(node)


if __name__ == "__main__":
    run(main)
