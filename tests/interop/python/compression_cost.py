"""Measures what segment compression costs: CPU time to compress and to replay, and a producer's p99.

usage: compression_cost.py LOG_FILE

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


def bench(node: Node, *options: str) -> float:
    """Sends the file's lines, and returns the p99 of the Produce requests in microseconds."""
    report = Path(node.folder, "report.json")
    report.unlink(missing_ok=True)
    command = [f"{MILLRACE}-bench", "run", "-b", node.address, "--payload-file", sys.argv[1], "--json", str(report)]
    # The status also reports a noisy machine, which the spread of the results shows.
    subprocess.run([*command, "--partitions=1", "--producers=1", "--consumers=0", *options],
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


def measure_latency(node: Node) -> None:
    results: dict[str, list[int]] = {"none": [], "zstd": []}
    for value in LATENCY_ORDER:
        p99 = bench(node, f"--topic-config={SETTING}={value}", "--rate=20MB", "--warmup=3", "--duration=10")
        results[value].append(round(p99))
    for value, runs in results.items():
        print(f"{value}: median p99 of {median(runs):.0f} us in {runs}")


def main(directory: str) -> None:
    cluster = Cluster(directory, "cost")
    cluster.settings = {"log.segment.bytes": 32 << 20, f"{SETTING}.lag.ms": 0, "millrace.scrub.bytes.per.second": 0}
    node = cluster.add(shards=1)

    for batch_bytes in 0, 16384:
        measure_cpu(cluster, node, batch_bytes)
    measure_latency(node)


if __name__ == "__main__":
    run(main)
