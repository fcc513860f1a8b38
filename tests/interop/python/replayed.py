"""What people have met when a journal is needed: after crashes, with damaged segments, on disks that stall or fail.
Each on brokers of its own. Needs root.

usage: replayed.py [SITUATION...]
"""

import contextlib
import glob
import json
import os
import subprocess
import time

from confluent_kafka import KafkaError, Producer, TopicPartition

from broker import run
from disks import Disk
from nodes import numbers, play
from numbered import MIB, Stream


def first_segment(stream):
    return f"{stream.node.data}/t-0/{0:020}.log"


def kill_behind_a_reader(stream):
    """The last records are in their segments and in the write-ahead log."""
    stream.hold()
    stream.is_whole()
    stream.node.kill()


@contextlib.contextmanager
def unwritable(path):
    """Writes fail, also for who has it open."""
    subprocess.run(["chattr", "+i", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["chattr", "-i", path], check=True)


def answer(it, topic, partition=0):
    """The code of the error with which one record is refused; None if it is taken."""
    producer, errors = Producer(it.config(retries=0, message_timeout_ms=10_000)), []
    producer.produce(topic, b"one", partition=partition, on_delivery=lambda error, _: errors.append(error))
    producer.flush(30)
    return errors[0] and errors[0].code()


def nodes_are_killed_again_while_they_start(it):
    # https://github.com/nats-io/nats-server/issues/6888
    nodes = it.grow(3)
    it.topic(nodes, flush_messages=1, min_insync_replicas=2)
    for value in numbers(0, 20):
        it.write([value])
    for seconds in 0.02, 0.1, 0.3, 0.8, 0:
        for node in nodes:
            node.kill()
        for node in nodes:
            node.launch()
        time.sleep(seconds)
    it.await_whole()
    it.write([b"20"])
    it.holds(numbers(0, 21))


def a_group_is_ahead_of_its_partition(it):
    # https://github.com/nats-io/nats-server/issues/6600
    with Disk(it, "256M") as disk:
        stream, consumer = Stream(it, disk), it.consumer()
        consumer.committed([TopicPartition("t", 0)], 30)
        stream.hold()
        end = consumer.get_watermark_offsets(TopicPartition("t", 0), 30)[1]
        consumer.commit(offsets=[TopicPartition("t", 0, end)], asynchronous=False)
        consumer.close()
        disk.lose_power(stream.node)
        it.start(stream.node)
        it.checks.equal("the offset of the next record", it.write([b"next"])[0].offset(), end)


def a_sync_outlasts_the_clients_patience(it):
    # https://github.com/apache/rocketmq/issues/5657, https://github.com/apache/rocketmq/issues/4337
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream, timeouts = Stream(it, disk), []
        producer = Producer({
            **it.config(enable_idempotence=True, request_timeout_ms=500, socket_timeout_ms=1100, statistics_interval_ms=200),
            "stats_cb": lambda text: timeouts.extend(each["req_timeouts"] for each in json.loads(text)["brokers"].values())})
        stream.producer = producer
        stream.hold()
        with outer.frozen():
            errors = stream.send(b"slow")
            it.wait("the client gives up on its request", lambda: producer.poll(0.1) and any(timeouts))
            producer.flush(2)
            it.checks.equal("answers", errors, [])
        producer.flush(60)
        it.checks.equal("answers", errors, [None])
        disk.lose_power(stream.node)
        it.start(stream.node)
        it.holds(stream.values + [b"slow"])


def a_quiet_topic_lies_beside_one_that_waits_for_nothing(it):
    # https://github.com/apache/rocketmq/issues/1244
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk)
        it.topic([stream.node], name="hasty", flush_messages=1)
        hasty = Producer(it.config(acks=0, linger_ms=0, batch_num_messages=1))
        for _ in range(50):
            for _ in range(300):
                hasty.produce("hasty", bytes(100))
            stream.write()
        hasty.flush(60)
        stream.outlives_a_power_loss()


def indexes_are_blank(it):
    # https://github.com/apache/bookkeeper/issues/2485
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, value_bytes=5000)
        stream.write(150)
        stream.hold()
        disk.lose_power(stream.node)
        for kind, length in ("index", 1024), ("timeindex", 1200):
            with open(first_segment(stream).removesuffix("log") + kind, "wb") as file:
                file.write(bytes(length))
        it.start(stream.node)
        stream.is_whole()
        consumer = it.consumer()
        consumer.assign([TopicPartition("t", 0, 100)])
        it.checks.equal("a record in the middle", consumer.poll(30).value(), stream.values[100])
        consumer.close()


def the_journal_is_nearly_empty(it):
    # https://github.com/AutoMQ/automq/issues/573
    with Disk(it, "1G") as disk:
        stream = Stream(it, disk, wal_bytes=64 * MIB)
        stream.hold()
        stream.outlives_a_power_loss()
        read = stream.process_figure("io", "read_bytes")
        it.checks.true(f"{read} bytes are read for 64 MiB", 0 < read < 96 * MIB)


def a_segment_ends_too_early(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/10808
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk)
        kill_behind_a_reader(stream)
        os.truncate(first_segment(stream), os.path.getsize(first_segment(stream)) - 30)
        it.start(stream.node)
        stream.is_whole()


def a_segments_last_batch_is_wrong(it):
    # https://github.com/rabbitmq/ra/issues/175
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk)
        kill_behind_a_reader(stream)
        with open(first_segment(stream), "r+b") as file:
            file.seek(-30, os.SEEK_END)
            file.write(b"wrong")
        it.start(stream.node)
        it.checks.equal("records", [message.value() for message in it.messages(check_crcs=True)], stream.values)


def a_segment_is_gone(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/13390
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=2)
        kill_behind_a_reader(stream)
        os.remove(first_segment(stream))
        stream.node.launch()
        it.holds(stream.values, partition=1)
        it.wait("the loss is logged", lambda: "t-0: its last segment is missing" in stream.node.said())


def a_segment_refuses_what_was_acknowledged(it):
    # https://github.com/rabbitmq/rabbitmq-server/issues/4512
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=2)
        stream.hold()
        stream.write()
        with unwritable(first_segment(stream)):
            it.wait("the failure is told", lambda: "t-0" in stream.node.said())
            it.checks.equal("its answer", answer(it, "t"), KafkaError.KAFKA_STORAGE_ERROR)
            it.checks.equal("the other one's", answer(it, "t", partition=1), None)
            stream.node.stop()
        it.start(stream.node)
        it.holds(stream.values)
        it.holds(stream.values + [b"one"], partition=1)


def the_power_goes_while_the_journal_is_made(it):
    # https://github.com/rabbitmq/ra/issues/170
    with Disk(it, "3G") as disk:
        stream = Stream(it, disk, wal_bytes=None)
        stream.hold()
        before = set(glob.glob(f"{stream.node.data}/*.wal"))
        it.topic(*[[stream.node]] * 300, name="more")
        it.do("topic", "alter", "more", "--set", "flush.messages=1")
        it.wait("a larger one is begun", lambda: set(glob.glob(f"{stream.node.data}/*.wal")) - before)
        stream.outlives_a_power_loss()


def the_broker_syncs_and_a_topic_says_nothing(it):
    # https://github.com/redpanda-data/openmessaging-benchmark/pull/55
    node = it.start(it.node(**{"log.flush.interval.messages": 1, "millrace.wal.bytes": MIB}))
    it.topic([node], name="unsynced", flush_messages=2 ** 63 - 1, millrace_durability="page-cache")
    it.topic([node])
    for name, is_synced in ("unsynced", False), ("t", True):
        for value in numbers(0, 10):
            it.write([value], name=name)
        it.checks.equal(f"{name} is synced", node.metric("wal_writes_total") > 0, is_synced)


def a_stop_follows_a_replay_at_once(it):
    # https://github.com/apache/activemq/pull/350
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=4)
        stream.hold()
        disk.lose_power(stream.node)
        it.checks.true("it stops", it.start(stream.node).stop())
        it.checks.equal("markers, write-ahead logs", (len(stream.files(".kafka_cleanshutdown")), stream.files("*.wal")), (1, []))
        disk.lose_power()
        it.start(stream.node)
        stream.is_whole()


def the_disk_fails_under_both_contracts(it):
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk)
        it.topic([stream.node], name="unsynced")
        it.write([b"before"], name="unsynced")
        stream.hold()
        disk.fail()
        for name in "unsynced", "t":
            it.checks.equal(f"the answer of {name}", answer(it, name), KafkaError.KAFKA_STORAGE_ERROR)
        stream.outlives_a_power_loss()


SITUATIONS = [nodes_are_killed_again_while_they_start, the_power_goes_while_the_journal_is_made, a_group_is_ahead_of_its_partition,
              a_sync_outlasts_the_clients_patience, a_quiet_topic_lies_beside_one_that_waits_for_nothing, indexes_are_blank,
              the_journal_is_nearly_empty, a_segment_ends_too_early, a_segments_last_batch_is_wrong, a_segment_is_gone,
              a_segment_refuses_what_was_acknowledged, the_broker_syncs_and_a_topic_says_nothing, a_stop_follows_a_replay_at_once,
              the_disk_fails_under_both_contracts]

run(lambda folder: play(SITUATIONS, folder))
