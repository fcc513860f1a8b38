"""What people have met where connections and partitions lie on different cores. Each on brokers of its own.

usage: sharded.py [SITUATION...]
"""

import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import time

from confluent_kafka import Producer, TopicPartition

from broker import run
from nodes import numbers, play

FETCH, API_VERSIONS = 1, 18
CPU = str(max(os.sched_getaffinity(0)))


class Link:
    """A connection that the broker has answered once."""

    def __init__(self, node):
        self.socket = socket.create_connection(("127.0.0.1", node.port), timeout=60)
        self.file = self.socket.makefile("rb")
        self.ask(API_VERSIONS, 0)

    def send(self, key, version, body=b""):
        frame = struct.pack(">hhih", key, version, 0, -1) + body
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)

    def answer(self):
        return self.file.read(*struct.unpack(">i", self.file.read(4)))[4:]

    def ask(self, *request):
        self.send(*request)
        return self.answer()

    def begin_fetch(self, partitions, wait_ms=0, bytes_min=1, bytes_max=1 << 30):
        """Of the first partitions of "t", from their start."""
        body = struct.pack(">iiiibih1si", -1, wait_ms, bytes_min, bytes_max, 0, 1, 1, b"t", partitions)
        self.send(FETCH, 4, body + b"".join(struct.pack(">iqi", index, 0, 1 << 20) for index in range(partitions)))

    def fetched(self):
        """Index, error and bytes of records of each partition in the answer."""
        answer, at, found = self.answer(), 15, []
        for _ in range(*struct.unpack_from(">i", answer, 11)):
            index, error, _, _, _, length = struct.unpack_from(">ihqqii", answer, at)
            found.append((index, error, max(length, 0)))
            at += 30 + max(length, 0)
        return found

    def close(self):
        self.file.close()
        self.socket.close()


def begin(it, shards, partitions=0, wrapper=(), **config):
    node = it.add(shards, wrapper)
    if partitions:
        it.topic(*[[node]] * partitions, **config)
    return node


def by_shard(node, field):
    return [shard[field] for shard in json.loads(node.get("/shards"))]


def requests_of(node, links):
    """How many of these connections each shard has."""
    before = by_shard(node, "requests")
    for link in links:
        link.ask(API_VERSIONS, 0)
    return [now - then for now, then in zip(by_shard(node, "requests"), before)]


def each_client_has_an_idle_connection_and_a_busy_one(it):
    # https://github.com/scylladb/seastar/issues/290 , its first point; a Java client keeps the one by which it has found the cluster.
    node = begin(it, 2)
    links = [Link(node) for _ in range(200)]
    busy = requests_of(node, links[1::2])
    it.checks.true(f"the shards have {busy} of the busy ones", min(busy) >= 20)


def short_connections_come_between_those_that_stay(it):
    # https://github.com/scylladb/seastar/issues/3514
    node, staying = begin(it, 4), []
    for _ in range(100):
        for _ in range(5):
            Link(node).close()
        staying.append(Link(node))
    counts = requests_of(node, staying)
    it.checks.true(f"the shards have {counts} of them", min(counts) >= 15)


def connections_come_one_at_a_time(it):
    # https://github.com/scylladb/seastar/issues/290 , its second point
    node = begin(it, 4)
    for _ in range(200):
        Link(node).close()
        it.wait("it has gone", lambda: sum(by_shard(node, "connections")) == 0)
    counts = by_shard(node, "requests")
    it.checks.true(f"the shards have served {counts}", min(counts) >= 15)


def replicas_are_fetched_from_all_shards(it):
    # https://github.com/redpanda-data/redpanda/issues/12912
    nodes = [begin(it, 4) for _ in range(3)]
    it.topic(*[nodes] * 16, min_insync_replicas=3)
    it.write([bytes(100_000)] * 4, partitions=16)
    sent = by_shard(nodes[0], "bytes_out")
    it.checks.true(f"the leader's shards have sent {sent}", sum(sent) > 12_800_000 and max(sent) < 0.7 * sum(sent))


def there_are_as_many_shards_as_nodes(it):
    # https://github.com/redpanda-data/redpanda/pull/24403 : even over nodes is not even over cores.
    nodes = [begin(it, 3) for _ in range(3)]
    it.do("topic", "create", "t", "--partitions", 270, "--replication-factor", 1)
    for node in nodes:
        it.wait("it has its third", lambda: sum(by_shard(node, "partitions")) == 90)
        it.checks.true(f"its shards have {by_shard(node, 'partitions')}", min(by_shard(node, "partitions")) >= 8)


def a_fetch_over_all_shards_keeps_to_its_limit(it):
    # https://github.com/redpanda-data/redpanda/issues/3409
    node = begin(it, 4, 64)
    for _ in range(3):
        it.write([bytes(10_000)], partitions=64)
    link = Link(node)
    link.begin_fetch(64, bytes_max=100_000)
    lengths = [length for _, _, length in link.fetched()]
    it.checks.true(f"{sum(lengths)} bytes in all", 50_000 < sum(lengths) <= 100_000)
    it.checks.true("the first partition has all of its own", lengths[0] > 30_000)


def a_fetch_that_is_woken_again_and_again_names_each_once(it):
    # https://github.com/redpanda-data/redpanda/issues/82
    node = begin(it, 4, 8)
    link = Link(node)
    link.begin_fetch(8, wait_ms=50_000, bytes_min=24_000)
    for _ in range(3):
        it.write([bytes(1_000)], partitions=8)
    found = link.fetched()
    it.checks.equal("partitions and errors", [one[:2] for one in found], [(index, 0) for index in range(8)])
    it.checks.true("as much as was waited for", sum(length for _, _, length in found) >= 24_000)


def a_fetch_waits_as_long_as_it_says(it):
    # https://github.com/redpanda-data/redpanda/issues/1115
    node = begin(it, 4, 8)
    for link in [Link(node) for _ in range(4)]:
        began = time.monotonic()
        link.begin_fetch(8, wait_ms=300)
        it.checks.equal("what it has found", link.fetched(), [(index, 0, 0) for index in range(8)])
        it.checks.true("not before its time", time.monotonic() - began >= 0.3)


def waiting_consumers_all_go_at_once(it):
    # https://github.com/redpanda-data/redpanda/issues/5056
    node = begin(it, 4, 100)
    links = [Link(node) for _ in range(500)]
    for link in links:
        link.begin_fetch(100, wait_ms=600_000)
    for link in links:
        link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        link.close()
    it.wait("they have gone", lambda: node.metric("connections") < 10)
    it.write([b"one"], partitions=100)
    it.holds([b"one"], partition=99)


def small_and_large_records_keep_their_order(it):
    # https://github.com/redpanda-data/redpanda/issues/7835 ; the large ones wake their owner, the small ones do not.
    node = begin(it, 4, 4)
    values = [value.ljust(100_000 if int(value) % 50 == 0 else 0) for value in numbers(0, 2_000)]
    producer = Producer(it.config(linger_ms=0, batch_num_messages=1, retries=0))
    for value in values:
        for partition in range(4):
            producer.produce("t", value, partition=partition)
        if int(value) % 7 == 0:
            producer.flush(60)
    producer.flush(60)
    for partition in range(4):
        it.holds(values, partition=partition)
    it.checks.true("shards have stood in for others", node.metric("driver_stand_in_turns_total") > 0)


def segments_roll_and_go_on_shards_without_clients(it):
    # https://github.com/apache/iggy/issues/2572
    it.settings.update({"log.retention.check.interval.ms": 50, "log.initial.task.delay.ms": 0})
    begin(it, 4, 4, segment_bytes=1 << 20, retention_bytes=1 << 20)
    it.write([bytes(10_000)] * 500, partitions=4, batch_num_messages=1)
    consumer = it.consumer()
    for partition in range(4):
        def ends():
            return consumer.get_watermark_offsets(TopicPartition("t", partition), 5)
        it.wait("the oldest are gone", lambda: ends()[0] >= 250)
        it.checks.equal("where it ends", ends()[1], 500)


def more_shards_than_processors_come_to_rest(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/9986
    node = begin(it, 8, 16, ["taskset", "-c", CPU])
    it.write(numbers(0, 1_000), partitions=16, linger_ms=0, batch_num_messages=1)

    def is_at_rest():
        before = node.metric("driver_syscalls_total")
        time.sleep(1)
        return node.metric("driver_syscalls_total") - before < 200

    it.wait("it is at rest", is_at_rest)


def another_program_wants_all_of_their_processor(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/2243
    begin(it, 8, 16, ["taskset", "-c", CPU])
    with contextlib.ExitStack() as stack:
        other = stack.enter_context(subprocess.Popen(["taskset", "-c", CPU, sys.executable, "-c", "while True: pass"]))
        stack.callback(other.kill)
        it.write(numbers(0, 1_000), partitions=16, linger_ms=0, batch_num_messages=1)
    it.holds(numbers(0, 1_000), partition=15)


SITUATIONS = [each_client_has_an_idle_connection_and_a_busy_one, short_connections_come_between_those_that_stay,
              connections_come_one_at_a_time, replicas_are_fetched_from_all_shards, there_are_as_many_shards_as_nodes,
              a_fetch_over_all_shards_keeps_to_its_limit, a_fetch_that_is_woken_again_and_again_names_each_once,
              a_fetch_waits_as_long_as_it_says, waiting_consumers_all_go_at_once,
              small_and_large_records_keep_their_order, segments_roll_and_go_on_shards_without_clients,
              more_shards_than_processors_come_to_rest, another_program_wants_all_of_their_processor]

run(lambda folder: play(SITUATIONS, folder))
