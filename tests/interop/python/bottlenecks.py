"""`millrace tune bottleneck` names the limit that was staged for a real broker. Needs root.

usage: bottlenecks.py [SITUATION...]

The script has a network and mounts of its own. The situations run one at a time, for about 20 s each.
"""

import contextlib
import json
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator

from broker import Process, run
from cgroups import limited_cpu, limited_writes
from confluent_kafka import Producer
from disks import Disk
from nodes import MILLRACE, Cluster, Node, play

PARTITIONS = 4
RECORD_BYTES = 500
# The load runs for this long before the command starts, so that queues have filled.
WARM_UP_SECONDS = 5


def start(it: Cluster, data: str | None = None, **topic_config: str) -> Node:
    # Producers wait for fsyncs only where a situation stages that.
    node = it.node(**{"millrace.shards": 2, "offsets.topic.replication.factor": 1, "millrace.durability": "page-cache"})
    node.data = data or node.data
    it.start(node)
    it.topic(*[[node]] * PARTITIONS, **topic_config)
    return node


@contextlib.contextmanager
def running(step: Callable[[], object]) -> Iterator[None]:
    """Repeats a step on another thread."""
    is_done = threading.Event()

    def repeat() -> None:
        while not is_done.is_set():
            step()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def producing(it: Cluster, rate: int, partition: int | None = None, **settings: object):
    """Offers this many records per second, and drops those for which the producer has no room."""
    producer = Producer(it.config(**{"linger_ms": 100, "queue_buffering_max_messages": 20_000, **settings}))
    started = time.monotonic()
    offered = 0

    def offer() -> None:
        nonlocal offered
        while offered < (time.monotonic() - started) * rate:
            offered += 1
            with contextlib.suppress(BufferError):
                value = random.randbytes(RECORD_BYTES // 2).hex()
                producer.produce("t", value, partition=offered % PARTITIONS if partition is None else partition)
        producer.poll(0.005)

    return running(offer)


@contextlib.contextmanager
def thin_link() -> Iterator[None]:
    limit = ["tbf", "rate", "4mbit", "burst", "8k", "latency", "50ms"]
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *limit], check=True)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


def expect(it: Cluster, bottleneck: str, *parts: str) -> None:
    time.sleep(WARM_UP_SECONDS)
    status, output = it.tool("tune", "bottleneck", "--json")
    it.checks.equal(output, status, 0)

    report, _ = json.JSONDecoder().raw_decode(output)
    print(os.path.basename(it.folder), json.dumps(report), flush=True)
    it.checks.equal(output, report["bottleneck"], bottleneck)
    for part in parts:
        it.checks.true(f"{part} is in {output}", part in json.dumps(report["findings"][0]))


def nothing_is_wrong(it: Cluster) -> None:
    start(it)
    with producing(it, 2000):
        expect(it, "none")


def slow_disk(it: Cluster, durability: str, *parts: str) -> None:
    with Disk(it, "2G") as disk:
        node = start(it, f"{disk.path}/data", **{"millrace.durability": durability})
        with limited_writes(node.process.process.pid, disk.path, 2_000_000), producing(it, 16_000):
            expect(it, "disk", "faster disk", *parts)
        node.kill()


def the_disk_is_slower_than_the_producers(it: Cluster) -> None:
    slow_disk(it, "page-cache")


def producers_wait_for_slow_fsyncs(it: Cluster) -> None:
    slow_disk(it, "group-commit")


def producers_wait_for_the_fsyncs_of_the_default_contract(it: Cluster) -> None:
    slow_disk(it, "auto", "fsync", "millrace.durability=page-cache")


def the_link_from_producers_is_thin(it: Cluster) -> None:
    start(it)
    with thin_link(), producing(it, 2000):
        expect(it, "network", "127.0.0.1")


def the_link_to_a_consumer_is_thin(it: Cluster) -> None:
    node = start(it)
    it.write([random.randbytes(100_000)] * 200)
    with thin_link():
        consumer = Process("consumer", [MILLRACE, "consume", "t", "-b", node.address], it.folder)
        try:
            expect(it, "network")
        finally:
            consumer.end()


def batches_are_tiny(it: Cluster) -> None:
    start(it)
    with producing(it, 400, linger_ms=0, batch_num_messages=1):
        expect(it, "small-batches", "millrace topic alter t", "linger.ms")


def one_partition_is_hot(it: Cluster) -> None:
    start(it)
    with producing(it, 2000, partition=2):
        expect(it, "hot-partition", "t:2")


def the_cpu_quota_is_too_low(it: Cluster) -> None:
    # The broker has to compress the batches.
    node = start(it, **{"compression.type": "gzip"})
    with limited_cpu(node.process.process.pid, 5), producing(it, 10_000):
        expect(it, "cpu", "CPU quota")


SITUATIONS = [nothing_is_wrong, the_disk_is_slower_than_the_producers, producers_wait_for_slow_fsyncs,
              the_link_from_producers_is_thin, the_link_to_a_consumer_is_thin, batches_are_tiny, one_partition_is_hot,
              the_cpu_quota_is_too_low, producers_wait_for_the_fsyncs_of_the_default_contract]

if os.environ.get("BOTTLENECKS_PID") != str(os.getpid()):
    os.environ["BOTTLENECKS_PID"] = str(os.getpid())
    os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv])
subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
run(lambda folder: play(SITUATIONS, folder, at_once=1))
