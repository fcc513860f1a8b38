"""What people have met with brokers that have a thread for each core, each on brokers of its own. Needs root.

usage: cores.py [SITUATION...]
"""

import contextlib
import glob
import os
import re
import signal
import socket

from confluent_kafka.admin import NewPartitions

from broker import run
from nodes import numbers, play


def unprivileged(locked_bytes):
    """A command line's beginning, after which the limit of locked memory holds for root, too."""
    return ["prlimit", f"--memlock={locked_bytes}", "setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"]


def status(node, field):
    """A field of each of its threads."""
    found = []
    for path in glob.glob(f"/proc/{node.process.process.pid}/task/*/status"):
        # The ring's workers come and go.
        with contextlib.suppress(OSError), open(path) as file:
            found += re.findall(rf"^{field}:\s*(\S+)", file.read(), re.M)
    return found


def serves(it, node, partitions):
    it.topic(*[[node]] * partitions)
    it.write([b"one"], partitions=partitions)
    it.holds([b"one"], partition=partitions - 1)


def there_are_fewer_after_a_crash(it):
    # https://github.com/redpanda-data/redpanda/issues/350
    node = it.add(4)
    it.topic(*[[node]] * 8, flush_messages=1)
    for value in numbers(0, 5):
        it.write([value], partitions=8)
    consumer = it.consumer()
    (committed,) = consumer.commit(it.messages()[2], asynchronous=False)
    node.kill()
    node.settings["millrace.shards"] = 1
    it.start(node)
    for partition in range(8):
        it.holds(numbers(0, 5), partition=partition)
    it.checks.equal("the group's offset", it.consumer().committed([committed], 30)[0].offset, 3)


def a_node_returns_with_fewer(it):
    # https://github.com/redpanda-data/redpanda/issues/3668
    nodes = [it.add(3) for _ in range(3)]
    it.topic(*[nodes[::-1]] * 6, min_insync_replicas=3)
    it.write(numbers(0, 5), partitions=6)
    nodes[2].kill()
    nodes[2].settings["millrace.shards"] = 1
    it.start(nodes[2], nodes[0])
    it.write(numbers(5, 10), partitions=6)
    it.holds(numbers(0, 10), partition=5)


def old_partitions_spread_over_more(it):
    # https://github.com/redpanda-data/redpanda/issues/1463
    it.settings["millrace.shard.listeners"] = "PLAINTEXT://127.0.0.1:0"
    node = it.add(1)
    serves(it, node, 8)
    it.checks.true("it stops", node.stop())
    node.settings["millrace.shards"] = 2
    it.start(node)
    it.checks.equal("who leads", sorted(partition.leader for partition in it.partitions()), [1] * 4 + [10001] * 4)
    it.holds([b"one"], partition=7)


def a_waiting_reader_wakes_nobody(it):
    # https://github.com/redpanda-data/redpanda/issues/4620
    node = it.add(4)
    it.topic(*[[node]] * 16)
    consumer = it.consumer(fetch_wait_max_ms=500, enable_partition_eof=False)
    consumer.subscribe(["t"])
    it.wait("it has all", lambda: (consumer.poll(0.1), len(consumer.assignment()))[1] == 16)
    consumer.poll(1)
    before = node.metric("driver_turns_total")
    consumer.poll(2)
    turns = node.metric("driver_turns_total") - before
    it.checks.true(f"{turns} turns for some four fetches", turns < 1000)
    consumer.close()


def it_may_run_on_one_cpu_alone(it):
    # https://github.com/apache/iggy/pull/3615 , https://github.com/helm/charts/issues/3855
    cpu = str(max(os.sched_getaffinity(0)))
    for shards in None, 2:
        it.nodes.clear()
        node = it.add(shards, ["taskset", "-c", cpu])
        serves(it, node, 4)
        it.checks.equal("its shards", node.metric("shards"), shards or 1)
        it.checks.equal("where its threads run", set(status(node, "Cpus_allowed_list")), {cpu})
        node.kill()


def locked_memory_is_enough_for_some(it):
    # https://github.com/apache/iggy/pull/2375
    for kib in 64, 512, 2048:
        it.nodes.clear()
        node = it.add(16, unprivileged(kib << 10))
        serves(it, node, 32)
        node.kill()


def several_nodes_share_a_users_locked_memory(it):
    # https://github.com/redpanda-data/redpanda/issues/17104
    nodes = [it.add(8, unprivileged(8 << 20)) for _ in range(3)]
    it.topic(*[nodes] * 16, min_insync_replicas=3)
    it.write([b"one"], partitions=16)


def there_are_many_and_little_memory(it):
    # https://github.com/redpanda-data/redpanda/issues/1855
    node = it.add(64)
    serves(it, node, 64)
    resident = int(status(node, "VmRSS")[0])
    it.checks.true(f"{resident} kB for 64 shards", resident < 512 << 10)


def a_topic_grows_a_thousandfold_at_work(it):
    # https://github.com/redpanda-data/redpanda/issues/3809
    node = it.add(2)
    it.topic([node], [node])
    admin = it.admin()
    growing = admin.create_partitions([NewPartitions("t", 2000)])["t"]
    it.write(numbers(0, 100))
    growing.result(60)
    it.write([b"last"], partitions=2000)
    it.holds(numbers(0, 100) + [b"last"])


def large_topics_come_and_go(it):
    # https://github.com/redpanda-data/redpanda/issues/15591
    it.settings["log.segment.delete.delay.ms"] = 0
    node = it.add(4)

    def descriptors():
        return len(os.listdir(f"/proc/{node.process.process.pid}/fd"))

    before = descriptors()
    for _ in range(4):
        it.do("topic", "create", "large", "--partitions", 500)
        it.do("topic", "delete", "large")
    serves(it, node, 30)
    it.wait("no descriptor is left of them", lambda: descriptors() < before + 150)


def segments_take_no_mappings(it):
    # KAFKA-6343: a broker that maps its indexes dies at vm.max_map_count.
    node = it.add(2)
    serves(it, node, 1000)
    with open(f"/proc/{node.process.process.pid}/maps") as maps:
        it.checks.equal("mapped files of logs", [line for line in maps if node.data in line], [])


def all_connect_at_once(it):
    # KAFKA-9648: beyond a backlog of 50 they were let in by cookies, or not at all.
    node = it.add(2)
    node.send(signal.SIGSTOP)
    with contextlib.ExitStack() as stack:
        stack.callback(node.send, signal.SIGCONT)
        for _ in range(500):
            stack.enter_context(socket.create_connection(("127.0.0.1", node.port), timeout=20))
    serves(it, node, 1)


SITUATIONS = [there_are_fewer_after_a_crash, a_node_returns_with_fewer, old_partitions_spread_over_more,
              a_waiting_reader_wakes_nobody, it_may_run_on_one_cpu_alone, locked_memory_is_enough_for_some,
              several_nodes_share_a_users_locked_memory, there_are_many_and_little_memory,
              a_topic_grows_a_thousandfold_at_work, large_topics_come_and_go, segments_take_no_mappings,
              all_connect_at_once]

run(lambda folder: play(SITUATIONS, folder))
