"""What people have met with synced acknowledgements and with journals, each on a broker of its own. Needs root.

usage: synced.py [SITUATION...]
"""

import glob
import os
import subprocess
import time

from confluent_kafka import KafkaError, Producer, TopicPartition

from broker import run
from disks import Disk
from nodes import numbers, play

WAL_BYTES = 1 << 20


def begin(it, disk=None, partitions=1, **config):
    # Under the default contract, a single node would fsync whatever the flush settings are.
    node = it.node(**{"millrace.wal.bytes": WAL_BYTES, "log.retention.check.interval.ms": 100, "log.initial.task.delay.ms": 0,
                      "millrace.durability": "page-cache", **it.settings})
    if disk:
        node.data = f"{disk.path}/data"
    it.start(node)
    it.topic(*[[node]] * partitions, **(config or {"flush_messages": 1}))
    return node


def fill(it, node, count=20, **more):
    """Records one by one, of which the write-ahead log takes some."""
    for value in numbers(0, count):
        it.write([value], **more)
    it.checks.true("the write-ahead log has them", node.metric("wal_writes_total") > 0)


def transact(it):
    """Two commits around an abort, in two partitions."""
    producer = Producer(it.config(transactional_id="x"))
    producer.init_transactions(30)
    for value, end in [(b"first", producer.commit_transaction), (b"aborted", producer.abort_transaction),
                       (b"last", producer.commit_transaction)]:
        producer.begin_transaction()
        for partition in range(2):
            producer.produce("t", value, partition=partition)
        producer.flush(30)
        end(30)


def holds_committed(it):
    for partition in range(2):
        it.holds([b"first", b"last"], partition=partition, isolation_level="read_committed")


def spoil(node, change):
    """Changes the bytes of the write-ahead log."""
    (path,) = glob.glob(f"{node.data}/*.wal")
    with open(path, "rb") as file:
        content = file.read()
    with open(path, "wb") as file:
        file.write(change(content))


def it_is_empty(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/2249
    node = begin(it)
    fill(it, node)
    # What was read is in its segment.
    it.holds(numbers(0, 20))
    node.kill()
    spoil(node, lambda _: b"")
    it.start(node)
    it.holds(numbers(0, 20))


def garbage_follows_its_last_entry(it):
    # https://github.com/apache/bookkeeper/issues/3949
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        disk.lose_power(node)
        spoil(node, lambda content: (content.rstrip(b"\0") + bytes(8)).ljust(len(content), b"\xff"))
        it.start(node)
        it.holds(numbers(0, 20))


def a_byte_in_its_middle_is_wrong(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/4251
    node = begin(it)
    fill(it, node)
    it.holds(numbers(0, 20))
    node.kill()

    def flip(content):
        at = (8192 + len(content.rstrip(b"\0"))) // 2
        return content[:at] + bytes([content[at] ^ 1]) + content[at + 1:]

    spoil(node, flip)
    it.start(node)
    it.checks.true(f"the damage is told: {node.said()}", "damaged" in node.said())
    it.holds(numbers(0, 20))


def somebody_has_deleted_it(it):
    # https://github.com/apache/bookkeeper/issues/4105
    node = begin(it)
    fill(it, node)
    os.remove(*glob.glob(f"{node.data}/*.wal"))
    it.write(numbers(20, 30))
    it.checks.true(f"it stops: {node.said()}", node.stop())
    it.start(node)
    it.write(numbers(30, 40))
    it.holds(numbers(0, 40))


def the_disk_is_full_at_a_crash(it):
    # https://github.com/apache/bookkeeper/issues/3150
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        subprocess.run(f"cat /dev/zero >{disk.path}/ballast; sync -f {disk.path}", shell=True, capture_output=True)
        values, errors = numbers(0, 20), []
        producer = Producer(it.config(retries=0, linger_ms=0))
        while not any(errors):
            value = bytes(30_000)
            producer.produce("t", value, on_delivery=lambda error, _: errors.append(error))
            producer.flush(30)
            values += [] if errors[-1] else [value]
        it.checks.equal("the refusal", errors[-1].code(), KafkaError.KAFKA_STORAGE_ERROR)
        disk.lose_power(node)
        node.launch()
        it.holds(values)
        os.remove(f"{disk.path}/ballast")
        it.write([b"room"])
        it.holds(values + [b"room"])


def its_topic_is_deleted(it):
    # https://github.com/rabbitmq/ra/issues/348
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        it.do("topic", "delete", "t")
        it.topic([node], flush_messages=1)
        it.write([b"new"])
        disk.lose_power(node)
        it.start(node)
        it.holds([b"new"])


def some_of_its_records_are_deleted(it):
    # https://github.com/nats-io/nats-server/issues/4196
    it.settings["log.flush.start.offset.checkpoint.interval.ms"] = 100
    node = begin(it)
    fill(it, node)
    admin = it.admin()
    next(iter(admin.delete_records([TopicPartition("t", 0, 10)]).values())).result(30)
    for first in 20, 25:
        # The second checkpoint was begun after the deletion.
        asked = time.time()
        it.write(numbers(first, first + 5))
        it.wait("a checkpoint", lambda: any(os.path.getmtime(path) > asked for path in glob.glob(f"{node.data}/*.checkpoint")))
    for _ in range(2):
        node.kill()
        it.start(node)
        it.holds(numbers(10, 30))


def all_of_its_records_have_expired(it):
    # https://github.com/nats-io/nats-server/issues/2068
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        it.do("topic", "alter", "t", "--set", "retention.ms=1")
        it.holds([])
        it.do("topic", "alter", "t", "--set", "retention.ms=-1")
        disk.lose_power(node)
        it.start(node)
        it.checks.equal("the next offset", it.write([b"next"])[0].offset(), 20)


def the_contract_changes_at_work(it):
    # https://github.com/nats-io/nats-server/issues/7564
    with Disk(it, "64M") as disk:
        node = begin(it, disk, partitions=4, retention_ms=-1)
        it.topic([node], name="unsynced")
        it.write([b"before"], partitions=4)
        it.do("topic", "alter", "t", "--set", "flush.messages=1")
        fill(it, node, partitions=4)
        it.write([b"in memory"], name="unsynced")
        disk.lose_power(node)
        it.start(node)
        for partition in range(4):
            it.holds([b"before"] + numbers(0, 20), partition=partition)
        it.checks.equal("what a power loss takes", it.messages("unsynced"), [])


def syncs_are_shared_by_partitions(it):
    # https://github.com/redpanda-data/redpanda/issues/1836
    node = begin(it, partitions=200)
    it.write([b"first"], partitions=200)
    before = node.metric("driver_syncs_total")
    # Not an idempotent one: with its five requests in flight no sync could serve more than five partitions.
    producer, errors = Producer(it.config(linger_ms=100)), []
    for partition in range(200):
        producer.produce("t", b"second", partition=partition, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    it.checks.equal("what came of the records", errors, [None] * 200)
    syncs = node.metric("driver_syncs_total") - before
    it.checks.true(f"{syncs} syncs for 200 partitions", 0 < syncs <= 100)


def it_is_smaller_at_the_next_start(it):
    # https://github.com/AutoMQ/elastic-stream/issues/538
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        disk.lose_power(node)
        node.settings["millrace.wal.bytes"] = 0
        it.start(node)
        disk.lose_power(node)
        it.start(node)
        it.holds(numbers(0, 20))


def segments_have_just_been_made(it):
    # https://github.com/apache/kafka/pull/10405
    with Disk(it, "64M") as disk:
        node = begin(it, disk, flush_messages=1, segment_bytes=1 << 20)
        values = [b"%d" % number * 15_000 for number in range(10, 82)]
        it.write(values, batch_num_messages=1)
        it.checks.true("it has rolled", len(glob.glob(f"{node.data}/t-0/*.log")) > 1)
        disk.lose_power(node)
        it.start(node)
        it.holds(values)


def only_a_time_is_set(it):
    # https://github.com/apache/kafka/pull/19479
    with Disk(it, "64M") as disk:
        node = begin(it, disk, flush_ms=100)
        it.write([b"soon"])
        time.sleep(3)
        disk.lose_power(node)
        it.start(node)
        it.holds([b"soon"])


def the_disk_stands_still(it):
    # https://github.com/apache/kafka/pull/14242
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        node = begin(it, disk)
        fill(it, node)
        it.holds(numbers(0, 20))
        producer, errors = Producer(it.config(linger_ms=0)), []
        with outer.frozen():
            producer.produce("t", b"late", on_delivery=lambda error, _: errors.append(error))
            producer.flush(1)
            it.checks.equal("answers before the sync", errors, [])
            it.checks.equal("who leads", it.partitions()[0].leader, node.id)
            it.checks.equal("what readers see", [message.value() for message in it.messages()], numbers(0, 20))
        producer.flush(30)
        it.checks.equal("answers behind it", errors, [None])
        it.holds(numbers(0, 20) + [b"late"])


def the_power_goes_after_a_kill(it):
    # https://github.com/apache/kafka/pull/8812
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        node.kill()
        it.start(node)
        it.holds(numbers(0, 20))
        disk.lose_power(node)
        it.start(node)
        it.holds(numbers(0, 20))


def nobody_writes(it):
    # https://github.com/twitter-archive/kestrel/pull/68
    node = begin(it)
    fill(it, node)
    before = node.metric("driver_syncs_total")
    time.sleep(3)
    it.checks.equal("syncs of an idle broker", node.metric("driver_syncs_total"), before)


def twelve_shards_share_one(it):
    it.settings["millrace.shards"] = 12
    with Disk(it, "256M") as disk:
        node = begin(it, disk, partitions=24)
        fill(it, node, count=3, partitions=24)
        it.checks.equal("write-ahead logs", len(glob.glob(f"{node.data}/*.wal")), 1)
        disk.lose_power(node)
        node.settings["millrace.shards"] = 1
        it.start(node)
        for partition in range(24):
            it.holds(numbers(0, 3), partition=partition)


def it_may_not_be_read(it):
    # https://github.com/apache/bookkeeper/pull/3623
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        fill(it, node)
        disk.lose_power(node)
        (path,) = glob.glob(f"{node.data}/*.wal")
        os.chmod(path, 0)
        node.wrapper = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
        node.launch()
        it.wait("the start ends", lambda: not node.process.is_up())
        it.checks.true(f"file and cause are named: {node.said()}", path in node.said() and "ermission" in node.said())
        os.chmod(path, 0o644)
        it.start(node)
        it.holds(numbers(0, 20))


def a_group_has_committed(it):
    # https://github.com/nats-io/nats-server/issues/8036
    it.settings["log.flush.interval.messages"] = 1
    with Disk(it, "64M") as disk:
        node = begin(it, disk, retention_ms=-1)
        fill(it, node)
        consumer = it.consumer()
        for offset in range(1, 18):
            it.wait("a commit", lambda: consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False))
        disk.lose_power(node)
        it.start(node)
        it.wait("the last commit", lambda: consumer.committed([TopicPartition("t", 0)], 5)[0].offset == 17)
        consumer.close()


def transactions_have_ended(it):
    # https://github.com/apache/pulsar/issues/20150
    with Disk(it, "64M") as disk:
        node = begin(it, disk, partitions=2)
        transact(it)
        disk.lose_power(node)
        it.start(node)
        holds_committed(it)


def nodes_are_killed_behind_them(it):
    # The same report, of a cluster.
    nodes = it.grow(3)
    it.topic(nodes, nodes[::-1], flush_messages=1)
    transact(it)
    for node in nodes:
        node.kill()
        it.start(node)
    holds_committed(it)


def all_nodes_lose_their_power(it):
    # https://github.com/nats-io/nats-server/issues/5876
    with Disk(it, "512M") as disk:
        nodes = [it.node(**{"millrace.wal.bytes": WAL_BYTES}) for _ in range(3)]
        for node in nodes:
            node.data = f"{disk.path}/{node.port}"
            it.start(node, *([] if node is nodes[0] else nodes[:1]))
        it.grow(3)
        it.topic(nodes, flush_messages=1)
        fill(it, nodes[0])
        disk.lose_power(*nodes)
        for node in nodes:
            node.launch()
        it.holds(numbers(0, 20))


def a_follower_copies_an_unsynced_topic(it):
    # https://github.com/cloudamqp/lavinmq/issues/2177
    leader, follower = it.grow(2)
    it.topic([leader, follower])
    it.write([b"first"])
    before = follower.metric("driver_syncs_total")
    for value in numbers(0, 40):
        it.write([value])
    syncs = follower.metric("driver_syncs_total") - before
    it.checks.true(f"{syncs} syncs for 40 records", syncs < 10)
    it.checks.equal("write-ahead logs", glob.glob(f"{follower.data}/*.wal"), [])


def it_is_smaller_than_a_record(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/9727, at the other end of a size's range
    it.settings["millrace.wal.bytes"] = 1
    with Disk(it, "64M") as disk:
        node = begin(it, disk)
        it.write(numbers(0, 20), batch_num_messages=1)
        disk.lose_power(node)
        it.start(node)
        it.holds(numbers(0, 20))


SITUATIONS = [it_is_empty, garbage_follows_its_last_entry, a_byte_in_its_middle_is_wrong, somebody_has_deleted_it,
              the_disk_is_full_at_a_crash, its_topic_is_deleted, some_of_its_records_are_deleted,
              all_of_its_records_have_expired, the_contract_changes_at_work, syncs_are_shared_by_partitions,
              it_is_smaller_at_the_next_start, segments_have_just_been_made, only_a_time_is_set, the_disk_stands_still,
              the_power_goes_after_a_kill, nobody_writes, twelve_shards_share_one, it_may_not_be_read, a_group_has_committed,
              transactions_have_ended, nodes_are_killed_behind_them, all_nodes_lose_their_power,
              a_follower_copies_an_unsynced_topic, it_is_smaller_than_a_record]

run(lambda folder: play(SITUATIONS, folder))
