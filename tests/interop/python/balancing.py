"""Balancing with real nodes, under load from librdkafka's idempotent producer and group consumer.

usage: balancing.py [SITUATION...]
"""

import glob
import json
import os
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from broker import run
from confluent_kafka import Producer
from nodes import Cluster, numbers, play

# The partitions of each topic and the size of its records. All partitions get equally many records.
TOPICS = {"logs": (20, 8000), "events": (13, 3000), "audit": (7, 1500), "alerts": (1, 3000), "jobs": (1, 6000)}
PARTITIONS = [(topic, index) for topic, (count, _) in TOPICS.items() for index in range(count)]
INTERVAL_SECONDS = 2
MOVE = re.compile(r"(?P<topic>\w+)-\d+: the balancer moves the replicas from (?P<from>\S+) to (?P<to>\S+) because \w")


class Load:
    """Writes numbered records to all partitions, and checks that a group reads each once and in order."""

    def __init__(self, cluster):
        self.producer = Producer(cluster.config(enable_idempotence=True, linger_ms=20))
        self.consumer = cluster.consumer(enable_partition_eof=False, enable_auto_commit=True, fetch_wait_max_ms=500)
        self.written = 0
        self.read = Counter()
        self.errors = []
        self.stop_writing = threading.Event()
        self.stop_reading = threading.Event()

    def write_round(self):
        for topic, index in PARTITIONS:
            value = (b"%d" % self.written).ljust(TOPICS[topic][1])
            self.producer.produce(topic, value, partition=index, on_delivery=self.on_delivery)
        self.written += 1
        self.producer.poll(0)

    def on_delivery(self, error, _):
        if error:
            self.errors.append(error)

    def write(self):
        while not self.stop_writing.wait(0.2):
            self.write_round()
        return self.producer.flush(60)

    def consume(self):
        self.consumer.subscribe(list(TOPICS))
        while not self.stop_reading.is_set():
            for message in self.consumer.consume(1000, 0.2):
                if message.error():
                    continue
                # A rebalance may repeat offsets, but each must hold its own number.
                key = (message.topic(), message.partition())
                if int(message.value()) != message.offset() or message.offset() > self.read[key]:
                    self.errors.append(f"{key} has {int(message.value())} at {message.offset()}")
                self.read[key] = max(self.read[key], message.offset() + 1)
        self.consumer.close()


def layout(cluster):
    topics = cluster.admin().list_topics(timeout=10).topics
    return {(name, index): state for name, topic in topics.items() for index, state in topic.partitions.items()}


def stored_bytes(node):
    segments = (glob.glob(f"{node.data}/{topic}-{index}/*.log") for topic, index in PARTITIONS)
    return sum(os.path.getsize(path) for paths in segments for path in paths)


def client_bytes(node):
    names = ("millrace_topic_bytes_in_total", "millrace_topic_bytes_out_total")
    return sum(float(line.split()[-1]) for line in node.get("/metrics").splitlines() if line.startswith(names))


def total(nodes, *names):
    return sum(node.metric(f"balancer_{name}") for node in nodes for name in names)


def await_idle(cluster, nodes):
    """Waits until all replicas are in sync on `nodes`, and the balancer has had no work for a while."""
    busy_at = time.monotonic()

    def is_idle():
        nonlocal busy_at
        time.sleep(INTERVAL_SECONDS / 2)
        if total(nodes, "paused", "moves_planned", "moves_active"):
            busy_at = time.monotonic()
        return time.monotonic() > busy_at + 5 * INTERVAL_SECONDS

    cluster.wait("the balancer is idle", is_idle, 240)
    for key, state in layout(cluster).items():
        in_sync = set(state.isrs) & {node.id for node in nodes}
        cluster.checks.equal(f"the replicas of {key}", (len(state.replicas), len(in_sync)), (3, 3))


def check_steady_and_even(cluster, nodes):
    moves = total(nodes, "moves_total", "leader_moves_total")
    before = [client_bytes(node) for node in nodes]
    time.sleep(15 * INTERVAL_SECONDS)
    traffic = [client_bytes(node) - earlier for node, earlier in zip(nodes, before, strict=True)]
    cluster.checks.equal("the moves under a steady load", total(nodes, "moves_total", "leader_moves_total"), moves)

    for name, loads in (("bytes", [stored_bytes(node) for node in nodes]), ("traffic", traffic)):
        percents = [round(100 * load * len(loads) / sum(loads), 1) for load in loads]
        print(f"{name} in percent of the mean: {percents}")
        cluster.checks.true(f"the {name} are even: {percents}", all(90 <= percent <= 110 for percent in percents))


def check_moves(cluster, nodes, earlier, necessary):
    """Checks the bytes that were copied since `earlier`. The logs grow, so a replica counts as one of its records."""
    ratio = (copied(nodes) - earlier) / necessary
    print(f"{ratio:.2f} times the necessary bytes have moved")
    cluster.checks.true(f"{ratio} times the necessary bytes have moved", 0.9 <= ratio <= 1.2)


def copied(nodes):
    """Adds up the new replicas of all moves in the logs, each of which must have a reason."""
    weight = 0
    for node in nodes:
        for match in MOVE.finditer(node.process.errors(100_000)):
            added = set(match["to"].split(",")) - set(match["from"].split(","))
            weight += len(added) * TOPICS.get(match["topic"], (0, 0))[1]
    return weight


def grow_and_lose_the_controller(cluster):
    for _ in range(2):
        cluster.add(shards=1)
    nodes = cluster.nodes
    await_idle(cluster, nodes)
    check_moves(cluster, nodes, 0, sum(count * size for count, size in TOPICS.values()) * 3 * 2 / 5)
    check_steady_and_even(cluster, nodes)

    lost = cluster.controller()
    nodes = [node for node in nodes if node is not lost]
    states = layout(cluster)
    necessary = sum(TOPICS[topic][1] for topic, index in PARTITIONS if lost.id in states[topic, index].replicas)
    earlier = copied(nodes)
    lost.kill()
    lost.wipe()

    cluster.wait("the repair starts", lambda: copied(nodes) > earlier, 120)
    await_idle(cluster, nodes)
    check_moves(cluster, nodes, earlier, necessary)
    check_steady_and_even(cluster, nodes)


def three_nodes_grow_to_five_and_lose_one(cluster):
    cluster.settings.update({
        "millrace.balancer.interval.ms": 1000 * INTERVAL_SECONDS, "millrace.balancer.down.timeout.ms": 15_000,
        "millrace.balancer.bytes.per.second": 5_000_000, "log.flush.start.offset.checkpoint.interval.ms": 250,
        "min.insync.replicas": 2, "broker.session.timeout.ms": 9001, "replica.lag.time.max.ms": 10_000})
    for _ in range(3):
        cluster.add(shards=1)
    cluster.grow(3)
    cluster.do("config", "set", "--broker", "all", "millrace.balancer.mode=on")
    for topic, (count, _) in TOPICS.items():
        cluster.do("topic", "create", topic, "--partitions", count, "--replication-factor", 3)

    load = Load(cluster)
    for _ in range(100):
        load.write_round()
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(load.write)
        reading = pool.submit(load.consume)
        try:
            cluster.wait("the group reads", lambda: load.read)
            grow_and_lose_the_controller(cluster)
            load.stop_writing.set()
            cluster.checks.equal("the unacknowledged records", writing.result(), 0)
            cluster.wait("all are read", lambda: all(load.read[key] == load.written for key in PARTITIONS))
        finally:
            load.stop_writing.set()
            load.stop_reading.set()
        reading.result()

    cluster.checks.equal("the clients' errors", load.errors, [])
    for topic, index in PARTITIONS:
        stored = [int(message.value()) for message in cluster.messages(topic, index)]
        cluster.checks.equal(f"the records of {topic}-{index}", stored, list(range(load.written)))


def retention_under_a_constant_load_moves_nothing(cluster: Cluster) -> None:
    segment_records = 100
    value = bytes((1 << 20) // segment_records)
    cluster.settings |= {
        "millrace.balancer.interval.ms": 1000, "log.flush.start.offset.checkpoint.interval.ms": 250,
        "log.retention.check.interval.ms": 500, "log.initial.task.delay.ms": 0, "millrace.balancer.mode": "off",
        "broker.session.timeout.ms": 9001, "replica.lag.time.max.ms": 10_000}
    nodes = [cluster.add(shards=1) for _ in range(5)]
    placement = [[nodes[(first + step) % 5] for step in range(3)] for first in range(20)]
    cluster.topic(*placement, segment_bytes=1 << 20, retention_bytes=1 << 20, file_delete_delay_ms=0)

    # The first node's partitions are half a segment ahead, so it alternates between the most and the fewest bytes.
    producer = Producer(cluster.config(enable_idempotence=True, batch_size=len(value)))
    for index, replicas in enumerate(placement):
        for _ in range(segment_records * (3 if nodes[0] in replicas else 2) // 2):
            producer.produce("t", value, partition=index)
    cluster.checks.equal("the unacknowledged records", producer.flush(60), 0)

    # That load was uneven, so a balancer that had measured it would be right to move replicas.
    cluster.do("config", "set", "--broker", "all", "millrace.balancer.mode=on")

    active_rounds = 0
    for _ in range(6 * segment_records):
        for index in range(len(placement)):
            producer.produce("t", value, partition=index)
        cluster.checks.equal("the unacknowledged records", producer.flush(60), 0)
        active_rounds += nodes[0].metric("balancer_paused") == 0
        time.sleep(0.2)

    cluster.checks.true("the balancer has seen several teeth", active_rounds > 3 * segment_records)
    cluster.checks.true("retention has deleted segments", cluster.messages()[0].offset() > 3 * segment_records)
    cluster.checks.equal("the moves", total(nodes, "moves_total", "leader_moves_total"), 0)


def a_drain_waits_for_a_restarting_node(cluster):
    first, second, restarting = cluster.grow(3)
    leaving = cluster.add()
    cluster.topic([leaving, first, second])
    cluster.write(numbers(0, 10))
    restarting.stop()

    status, output = cluster.tool("cluster", "drain", leaving.id, "--execute")
    cluster.checks.true(f"the drain fails: {output}", status == 1 and f"need broker {restarting.id}" in output)
    cluster.checks.equal("the replicas", len(cluster.partitions()[0].replicas), 3)

    cluster.start(restarting)
    cluster.wait("it is back", lambda: cluster.tool("cluster", "drain", leaving.id)[0] == 0)
    _, output = cluster.tool("cluster", "drain", leaving.id, "--execute", "--json")
    cluster.checks.equal("the plan", json.loads(output)[0]["new replicas"], [first.id, second.id, restarting.id])
    cluster.holds(numbers(0, 10))


SITUATIONS = [
    three_nodes_grow_to_five_and_lose_one,
    retention_under_a_constant_load_moves_nothing,
    a_drain_waits_for_a_restarting_node,
]

run(lambda folder: play(SITUATIONS, folder))
