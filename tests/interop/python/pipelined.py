"""What people have met with group commit: many requests in flight, and answers that come late, early or never.
Each on brokers of its own. Needs root.

usage: pipelined.py [SITUATION...]
"""

import signal
import time

from confluent_kafka import Producer, TopicPartition

from broker import run
from disks import Disk
from nodes import numbers, play
from numbered import MIB, Stream


def pipelined(it, **more):
    """A producer that makes a request of each record and has many in flight."""
    return Producer(it.config(linger_ms=0, batch_num_messages=1, retries=0, **more))


def begin(it, disk, **more):
    stream = Stream(it, disk, value_bytes=1000, **{"wal_bytes": 4 * MIB, **more})
    stream.producer = pipelined(it)
    stream.hold()
    return stream


def flood(stream, count):
    """Sends so many records to each partition without waiting. Returns the lists that the answers come into."""
    answers = []
    for _ in range(count):
        stream.values.append((b"%d" % len(stream.values)).ljust(stream.value_bytes))
        answers.append(stream.send(stream.values[-1]))
    return answers


def is_answered(stream, answers):
    stream.producer.flush(60)
    stream.it.checks.equal("what came of the records", answers, [[None] * stream.partitions] * len(answers))


def a_connection_has_many_requests_in_flight(it):
    # https://github.com/apache/rocketmq/issues/1515
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream = begin(it, disk)
        before = stream.node.metric("driver_syncs_total")
        with outer.frozen():
            answers = flood(stream, 50)
            stream.producer.flush(1)
        is_answered(stream, answers)
        syncs = stream.node.metric("driver_syncs_total") - before
        it.checks.true(f"{syncs} syncs for 50 requests", 0 < syncs <= 25)
        stream.outlives_a_power_loss()


def more_producers_join(it):
    # https://github.com/apache/rocketmq/issues/249
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream, producers, errors = begin(it, disk), [pipelined(it) for _ in range(16)], []
        for producer in producers:
            producer.list_topics("t", 30)
        stream.hold()
        before = stream.node.metric("driver_syncs_total")
        with outer.frozen():
            for producer in producers:
                producer.produce("t", b"joined", on_delivery=lambda error, _: errors.append(error))
                producer.flush(0.05)
            time.sleep(0.5)
        for producer in producers:
            producer.flush(60)
        syncs = stream.node.metric("driver_syncs_total") - before
        it.checks.equal("answers", errors, [None] * 16)
        it.checks.true(f"{syncs} syncs for 16 producers", 0 < syncs <= 8)


def nothing_follows_the_last_record(it):
    # https://github.com/apache/bookkeeper/pull/2147
    with Disk(it, "256M") as disk:
        stream = begin(it, disk, partitions=8)
        for _ in range(100):
            is_answered(stream, flood(stream, 4))
            stream.write()
        stream.outlives_a_power_loss()


def the_load_ends(it):
    # https://github.com/apache/rocketmq/pull/31
    with Disk(it, "256M") as disk:
        stream = begin(it, disk, partitions=8)
        is_answered(stream, flood(stream, 300))
        time.sleep(2)
        before = stream.node.metric("driver_turns_total")
        time.sleep(2)
        turns = stream.node.metric("driver_turns_total") - before
        it.checks.true(f"{turns} turns of an idle shard", turns < 200)


def a_producer_waits_for_each_answer(it):
    # https://github.com/streadway/amqp/issues/201
    with Disk(it, "256M") as disk:
        stream = begin(it, disk)
        before = [stream.node.metric(name) for name in ("driver_syncs_total", "wal_groups_lingered_total")]
        stream.write(300)
        syncs = stream.node.metric("driver_syncs_total") - before[0]
        it.checks.true(f"{syncs} syncs for 300 records", 300 <= syncs <= 320)
        it.checks.equal("groups that waited for more", stream.node.metric("wal_groups_lingered_total"), before[1])


def a_buffer_stands_before_the_file(it):
    # https://github.com/apache/rocketmq/issues/7523
    with Disk(it, "256M") as disk:
        stream = begin(it, disk)
        stream.producer = pipelined(it, request_timeout_ms=5000)
        before = stream.node.metric("wal_writes_held_total")
        is_answered(stream, flood(stream, 3000))
        it.checks.true("some were held", stream.node.metric("wal_writes_held_total") > before)
        stream.is_whole()


def readers_come_between_two_syncs(it):
    # https://github.com/apache/rocketmq/issues/2830
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream, consumer = begin(it, disk), it.consumer()
        # The first to ask for a coordinator waits for its topic, and so for the disk.
        consumer.committed([TopicPartition("t", 0)], 30)
        consumer.close()
        stream.hold()
        synced = list(stream.values)
        with outer.frozen():
            answers = []
            for _ in range(4):
                answers += flood(stream, 1)
                stream.producer.flush(0.05)
            it.checks.equal("what readers see", [message.value() for message in it.messages()], synced)
            answers += flood(stream, 4)
            stream.producer.flush(0.5)
            it.checks.equal("answers", answers, [[]] * 8)
        is_answered(stream, answers)
        stream.outlives_a_power_loss()


def the_disk_has_it_and_a_follower_has_not(it):
    # https://github.com/alibaba/rocketmq/issues/421
    nodes = it.grow(3)
    follower = next(node for node in nodes if node is not it.controller())
    it.topic([next(node for node in nodes if node is not follower), follower], flush_messages=1, min_insync_replicas=2)
    producer, errors = pipelined(it), []
    producer.produce("t", b"0")
    producer.flush(30)
    follower.send(signal.SIGSTOP)
    producer.produce("t", b"1", on_delivery=lambda error, _: errors.append(error))
    producer.flush(0.5)
    answers_before = list(errors)
    follower.send(signal.SIGCONT)
    it.checks.equal("answers while it stands still", answers_before, [])
    producer.flush(60)
    it.checks.equal("answers", errors, [None])
    it.holds(numbers(0, 2))


def a_topic_does_without_the_journal(it):
    # https://github.com/apache/bookkeeper/pull/3884
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream = begin(it, disk)
        it.topic([stream.node], name="unsynced")
        it.write([b"first"], name="unsynced")
        with outer.frozen():
            answers = flood(stream, 20)
            stream.producer.flush(0.5)
            it.write([b"second"], name="unsynced", message_timeout_ms=10_000)
        is_answered(stream, answers)


def clients_connect_while_answers_are_due(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/2997
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream = begin(it, disk)
        with outer.frozen():
            answers = flood(stream, 2000)
            stream.producer.flush(1)
            for _ in range(10):
                it.checks.equal("who leads", it.partitions()[0].leader, stream.node.id)
        is_answered(stream, answers)


def bursts_keep_their_order(it):
    # https://github.com/confluentinc/librdkafka/issues/831
    with Disk(it, "256M") as disk:
        stream = begin(it, disk, partitions=4, wal_bytes=MIB)
        for count in 1500, 1, 700, 30, 1500:
            is_answered(stream, flood(stream, count))
            time.sleep(0.3)
        stream.outlives_a_power_loss()


def a_large_record_lies_among_small_ones(it):
    # https://github.com/amqp-rs/lapin/issues/251
    with Disk(it, "256M") as disk:
        stream = begin(it, disk, max_message_bytes=8 * MIB)
        stream.producer, answers = pipelined(it, message_max_bytes=8 * MIB), []
        for value_bytes, count in (1000, 40), (5_700_000, 1), (1000, 40), (5_700_000, 1):
            stream.value_bytes = value_bytes
            answers += flood(stream, count)
        is_answered(stream, answers)
        stream.outlives_a_power_loss()


def retention_works_meanwhile(it):
    # https://github.com/nats-io/nats-server/issues/4043
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, partitions=4, value_bytes=1000, segment_bytes=MIB, retention_bytes=MIB,
                        broker={"log.retention.check.interval.ms": 100, "log.initial.task.delay.ms": 0})
        stream.producer = pipelined(it)
        is_answered(stream, flood(stream, 4000))
        it.wait("old segments go", lambda: len(stream.files("t-*/*.log")) <= 8)
        disk.lose_power(stream.node)
        it.start(stream.node)
        left = [message.value() for message in it.messages()]
        it.checks.true(f"the last {len(left)} records are left", 900 < len(left) < 3000 and left == stream.values[-len(left):])


def somebody_asks_where_the_time_went(it):
    # https://github.com/apache/bookkeeper/issues/1738
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream, name = begin(it, disk), 'stage_seconds_sum{stage="sync"}'
        before = stream.node.metric(name)
        with outer.frozen():
            answers = flood(stream, 10)
            stream.producer.flush(2)
        is_answered(stream, answers)
        it.wait("the stall is told as a sync's", lambda: stream.node.metric(name) >= before + 1)


SITUATIONS = [a_connection_has_many_requests_in_flight, more_producers_join, nothing_follows_the_last_record, the_load_ends,
              a_producer_waits_for_each_answer, a_buffer_stands_before_the_file, readers_come_between_two_syncs,
              the_disk_has_it_and_a_follower_has_not, a_topic_does_without_the_journal, clients_connect_while_answers_are_due,
              bursts_keep_their_order, a_large_record_lies_among_small_ones, retention_works_meanwhile,
              somebody_asks_where_the_time_went]

run(lambda folder: play(SITUATIONS, folder))
