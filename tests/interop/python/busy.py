"""What people have met where a journal runs ahead of the logs: with write caches, and with blocks that are reserved.
Each on a broker of its own, whose synced partitions are busy. Needs root.

usage: busy.py [SITUATION...]
"""

import glob
import os
import subprocess
import time

from confluent_kafka import KafkaError, Producer, TopicPartition

from broker import run
from disks import Disk
from nodes import play
from numbered import MIB, Stream


def a_record_is_asked_for_right_after_its_answer(it):
    # https://github.com/KafScale/platform/pull/149
    with Disk(it, "64M") as disk:
        stream, consumer = Stream(it, disk), it.consumer()
        for later_ms in 60_000, 120_000:
            stream.hold()
            stamp = int(time.time() * 1000) + later_ms
            stream.write(timestamp=stamp)
            found = consumer.offsets_for_times([TopicPartition("t", 0, stamp)], 30)[0].offset
            it.checks.equal("the offset of its time", found, len(stream.values) - 1)
            stream.hold()
            it.checks.equal("what the first read gets", [message.value() for message in it.messages()], stream.values)
        consumer.close()


def a_reader_is_ahead_of_the_disk(it):
    # https://github.com/apache/rocketmq/issues/8239
    with Disk(it, "128M") as outer, Disk(it, "64M", within=outer) as disk:
        stream, consumer = Stream(it, disk), it.consumer()
        consumer.get_watermark_offsets(TopicPartition("t", 0), 30)
        # The offsets topic cannot be created once the disk is frozen.
        consumer.committed([TopicPartition("t", 0)], 30)
        stream.hold()
        with outer.frozen():
            errors = stream.send(b"unsynced")
            stream.producer.flush(1)
            it.checks.equal("answers", errors, [])
            it.checks.equal("the end", consumer.get_watermark_offsets(TopicPartition("t", 0), 30)[1], len(stream.values))
            it.checks.equal("what readers see", [message.value() for message in it.messages()], stream.values)
        consumer.close()


def it_is_killed_in_the_middle(it):
    # https://github.com/beanstalkd/beanstalkd/issues/546
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=8)
        for end in stream.node.kill, lambda: disk.lose_power(stream.node):
            stream.hold()
            end()
            it.start(stream.node)
            stream.is_whole()
            log = stream.node.said()
            it.checks.true(f"nobody is blamed: {log}", "was changed" not in log and "length changed" not in log)
            stream.producer = Producer(it.config(linger_ms=0, retries=0))


def it_is_stopped_in_the_middle(it):
    # https://github.com/apache/pulsar/issues/22709
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=8)
        stream.hold()
        it.checks.true("it stops", stream.node.stop())
        it.checks.equal("write-ahead logs", stream.files("*.wal"), [])
        disk.lose_power()
        it.start(stream.node)
        stream.is_whole()


def a_start_has_more_to_replay_than_it_may_open(it):
    # https://github.com/apache/bookkeeper/issues/2220
    with Disk(it, "512M") as disk:
        stream = Stream(it, disk, partitions=300, value_bytes=2000, wal_bytes=32 * MIB)
        stream.write(40)
        disk.lose_power(stream.node)
        stream.node.wrapper = ["prlimit", "--nofile=200"]
        it.start(stream.node)
        stream.is_whole()


def much_goes_through_memory(it):
    # https://github.com/apache/pulsar/issues/7270
    with Disk(it, "512M") as disk:
        stream = Stream(it, disk, partitions=20, value_bytes=10_000, wal_bytes=32 * MIB)
        stream.hold()
        stream.write(100)
        before = stream.process_figure("status", "RssAnon")
        stream.write(700)
        grown = stream.process_figure("status", "RssAnon") - before
        it.checks.true(f"140 MB have cost {grown} KiB", grown < 32 << 10)


def the_disk_is_slower_than_the_producer(it):
    # https://github.com/apache/pulsar/issues/14861
    with Disk(it, "1G") as outer, Disk(it, "768M", within=outer) as disk:
        stream = Stream(it, disk)
        stream.hold()
        producer = Producer(it.config(linger_ms=0, batch_num_messages=1, queue_buffering_max_kbytes=1 << 20))
        before, value = stream.process_figure("status", "RssAnon"), bytes(50_000)
        with outer.frozen():
            for _ in range(6000):
                producer.produce("t", value)
            it.checks.true("records wait", producer.flush(3) > 0)
            grown = stream.process_figure("status", "RssAnon") - before
            producer.purge()
        it.checks.true(f"300 MB that wait have cost {grown} KiB", grown < 128 << 10)


def many_partitions_are_nearly_empty(it):
    # https://github.com/redpanda-data/redpanda/issues/2877
    with Disk(it, "512M") as disk:
        stream = Stream(it, disk, partitions=300, wal_bytes=8 * MIB)
        stream.write()
        it.checks.true(f"{stream.reserved_bytes()} bytes for a record each", stream.reserved_bytes() <= 300 * 4096)
        stream.hold()
        it.checks.true(f"{stream.reserved_bytes()} bytes for busy ones", stream.reserved_bytes() <= 300 * (260 << 10))


def segments_are_small(it):
    # https://github.com/redpanda-data/redpanda/issues/2878 (blocks beyond a segment's size), and
    # https://github.com/confluentinc/librdkafka/issues/1537 (records time out where segments roll)
    with Disk(it, "128M") as disk:
        stream = Stream(it, disk, partitions=2, value_bytes=10_000, segment_bytes=MIB)
        while len(stream.files("t-0/*.log")) < 4:
            stream.write(10)
            largest = max(file.st_blocks * 512 for file in stream.files("t-*/*.log"))
            it.checks.true(f"a segment takes {largest} bytes", largest <= MIB + 8192)
        stream.hold()
        stream.outlives_a_power_loss()


def reserved_blocks_outlive_their_process(it):
    # https://github.com/facebook/rocksdb/issues/579, https://github.com/facebook/rocksdb/pull/4405
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, partitions=4)
        stream.hold()
        for _ in range(3):
            stream.node.kill()
            it.start(stream.node)
        it.checks.true("it stops", stream.node.stop())
        it.checks.true(f"{stream.reserved_bytes()} bytes stay", stream.reserved_bytes() <= 4 * 4096)


def the_journal_takes_more_room_than_is_said(it):
    # https://github.com/etcd-io/etcd/issues/5616
    with Disk(it, "3G") as disk:
        stream = Stream(it, disk, wal_bytes=None)

        def takes(mib):
            it.wait(f"one file of {mib} MiB", lambda: [file.st_blocks * 512 // MIB for file in stream.files("*.wal")] == [mib])

        takes(64)
        stream.hold()
        it.topic(*[[stream.node]] * 200, name="more")
        it.do("topic", "alter", "more", "--set", "flush.messages=1")
        takes(128)
        stream.hold()
        it.topic(*[[stream.node]] * 100, name="most", flush_messages=1)
        takes(256)
        stream.hold()
        stream.outlives_a_power_loss()


def the_journal_has_left_the_page_cache(it):
    # https://github.com/apache/bookkeeper/issues/2984
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, value_bytes=3000)
        stream.hold()
        with open(*glob.glob(f"{stream.node.data}/*.wal"), "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        before = stream.process_figure("io", "read_bytes")
        stream.write(100)
        read = stream.process_figure("io", "read_bytes") - before
        it.checks.true(f"{read} bytes are read to write 300 kB", read < 64 << 10)


def the_disk_fills_behind_the_answers(it):
    # https://github.com/etcd-io/etcd/issues/2336
    with Disk(it, "64M") as disk:
        stream = Stream(it, disk, value_bytes=5000)
        stream.hold()
        subprocess.run(f"cat /dev/zero >{disk.path}/ballast; sync -f {disk.path}", shell=True, capture_output=True)
        before, errors = stream.node.metric("wal_writes_held_total"), [None]
        while errors[0] is None:
            errors = stream.send(bytes(5000))
            stream.producer.flush(30)
            stream.values += [] if errors[0] else [bytes(5000)]
        it.checks.equal("the refusal", errors[0].code(), KafkaError.KAFKA_STORAGE_ERROR)
        it.checks.true("some were held on the full disk", stream.node.metric("wal_writes_held_total") > before)
        stream.is_whole()
        os.remove(f"{disk.path}/ballast")
        it.write([b"room"])
        it.holds(stream.values + [b"room"])


SITUATIONS = [the_journal_takes_more_room_than_is_said, a_start_has_more_to_replay_than_it_may_open, much_goes_through_memory,
              a_record_is_asked_for_right_after_its_answer, a_reader_is_ahead_of_the_disk, it_is_killed_in_the_middle,
              it_is_stopped_in_the_middle, the_disk_is_slower_than_the_producer, many_partitions_are_nearly_empty,
              segments_are_small, reserved_blocks_outlive_their_process, the_journal_has_left_the_page_cache,
              the_disk_fills_behind_the_answers]

run(lambda folder: play(SITUATIONS, folder))
