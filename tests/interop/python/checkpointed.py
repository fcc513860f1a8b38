"""What people have met with the work behind a journal: flushes, checkpoints and the memory that they free.
Each on brokers of its own. Needs root.

usage: checkpointed.py [SITUATION...]
"""

import ctypes
import glob
import signal
import time

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions

from broker import run
from disks import Disk
from nodes import numbers, play
from numbered import MIB, Stream

# The number of cachestat(2), on every architecture.
CACHESTAT = 451


def dirty_bytes(path):
    """What of a file is not on its way to the device yet."""
    whole, counts = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    with open(path, "rb") as file:
        assert ctypes.CDLL(None).syscall(CACHESTAT, file.fileno(), whole, counts, 0) == 0
    return counts[1] * 4096


def a_flush_has_much_to_write(it):
    # https://github.com/apache/pulsar/pull/6915
    with Disk(it, "1G") as disk:
        stream = Stream(it, disk, value_bytes=20_000, wal_bytes=64 * MIB)
        stream.hold()
        stream.write(350)
        (segment,) = glob.glob(f"{stream.node.data}/t-0/*.log")
        time.sleep(1)
        it.checks.true(f"{dirty_bytes(segment)} bytes wait for the next sync", dirty_bytes(segment) < MIB)
        stream.outlives_a_power_loss()


def the_journal_fills_faster_than_any_timer(it):
    # https://github.com/apache/bookkeeper/pull/1261
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, partitions=4, value_bytes=10_000)
        stream.hold()
        before = stream.node.metric("wal_writes_total")
        stream.write(300)
        taken = stream.node.metric("wal_writes_total") - before
        it.checks.true(f"it has room for 100 writes, and took {taken} of 1,200", taken > 600)
        it.checks.equal("its size, MiB", [file.st_size // MIB for file in stream.files("*.wal")], [1])
        stream.outlives_a_power_loss()


def partitions_are_added_while_it_turns(it):
    # https://github.com/apache/bookkeeper/issues/1255
    with Disk(it, "256M") as disk:
        stream, admin = Stream(it, disk, value_bytes=20_000), it.admin()
        for added in range(1, 6):
            admin.create_partitions([NewPartitions("t", added + 1)])["t"].result(30)
            it.wait("it is known", lambda: len(stream.producer.list_topics("t", 10).topics["t"].partitions) > added)
            errors = []
            stream.producer.produce("t", b"first", partition=added, on_delivery=lambda error, _: errors.append(error))
            stream.write(40)
            it.checks.equal("what came of its first record", errors, [None])
        stream.outlives_a_power_loss()
        for added in range(1, 6):
            it.holds([b"first"], partition=added)


def there_are_several_folders(it):
    # https://github.com/apache/bookkeeper/pull/1289
    with Disk(it, "256M") as disk:
        node = it.node(**{"millrace.shards": 1, "millrace.wal.bytes": MIB})
        node.data = f"{disk.path}/a,{disk.path}/b"
        it.start(node)
        it.do("topic", "create", "t", "--partitions", 6, "--config", "flush.messages=1")
        it.write(numbers(0, 300), partitions=6, linger_ms=0, batch_num_messages=1)
        it.checks.equal("journals", [len(glob.glob(f"{disk.path}/{name}/*.wal")) for name in "ab"], [1, 1])
        disk.lose_power(node)
        it.start(node)
        for partition in range(6):
            it.holds(numbers(0, 300), partition=partition)


def the_process_stands_still_beyond_its_timers(it):
    # https://github.com/nats-io/nats-server/pull/7594
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, partitions=4, flush_ms=1000)
        for _ in range(2):
            stream.hold()
            stream.node.send(signal.SIGSTOP)
            time.sleep(2.5)
            stream.node.send(signal.SIGCONT)
            stream.write()
        stream.outlives_a_power_loss()


def all_is_purged_and_the_power_goes(it):
    # https://github.com/nats-io/nats-server/pull/7675
    with Disk(it, "256M") as disk:
        stream, admin = Stream(it, disk), it.admin()
        stream.hold()
        end = len(stream.values)
        next(iter(admin.delete_records([TopicPartition("t", 0, end)]).values())).result(30)
        disk.lose_power(stream.node)
        it.start(stream.node)
        it.checks.equal("the next offset", it.write([b"next"])[0].offset(), end)
        # As in Kafka, the purge itself stands only from the next checkpoint on.
        left = [message.value() for message in it.messages()]
        it.checks.true(f"{len(left)} records are left", left in ([b"next"], [*stream.values, b"next"]))


def checkpoints_are_written_all_the_time(it):
    # https://github.com/fluvio-community/fluvio/issues/4322
    often = {f"{name}.checkpoint.interval.ms": 100 for name in ("log.flush.offset", "log.flush.start.offset", "replica.high.watermark")}
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, broker=often)
        stream.hold()
        before = stream.node.metric("driver_syncs_total")
        for _ in range(100):
            stream.write()
            time.sleep(0.03)
        syncs = stream.node.metric("driver_syncs_total") - before
        it.checks.true(f"{syncs} syncs for 100 records", 100 <= syncs <= 115)
        stream.outlives_a_power_loss()


def a_file_of_epochs_is_half_written(it):
    # https://github.com/apache/kafka/pull/15993
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, partitions=3)
        stream.hold()
        disk.lose_power(stream.node)
        for partition, content in enumerate((b"", b"0\n2\n0 0\n", b"\0" * 8)):
            with open(f"{stream.node.data}/t-{partition}/leader-epoch-checkpoint", "wb") as file:
                file.write(content)
        it.start(stream.node)
        stream.is_whole()
        stream.producer = Producer(it.config(linger_ms=0))
        stream.write()
        stream.is_whole()


def many_partitions_roll_together(it):
    # https://github.com/apache/kafka/pull/13782
    with Disk(it, "1G") as disk:
        stream = Stream(it, disk, partitions=40, value_bytes=30_000, wal_bytes=16 * MIB, segment_bytes=MIB)
        stream.producer = Producer(it.config(linger_ms=0, enable_idempotence=True))
        stream.write(70)
        it.checks.equal("segments", len(stream.files("t-*/*.log")), 3 * 40)
        stream.outlives_a_power_loss()


def a_few_records_are_all_there_is(it):
    # https://github.com/AutoMQ/automq/issues/106
    node = it.start(it.node(**{"log.flush.interval.messages": 1, "millrace.durability": "page-cache"}))
    it.write(numbers(0, 3))
    node.kill()
    it.start(node)
    it.holds(numbers(0, 3))


def the_load_has_gone(it):
    # https://github.com/rabbitmq/cluster-operator/issues/812
    with Disk(it, "1G") as disk:
        stream = Stream(it, disk, partitions=400, value_bytes=4000, wal_bytes=64 * MIB)
        stream.hold()
        before = stream.process_figure("status", "RssAnon")
        stream.write(25)
        grown = stream.process_figure("status", "RssAnon") - before
        it.wait(f"half of {grown} KiB is given back", lambda: stream.process_figure("status", "RssAnon") <= before + max(grown // 2, 2048))
        stream.outlives_a_power_loss()


def records_are_tiny(it):
    # https://github.com/rabbitmq/rabbitmq-server/pull/11121
    with Disk(it, "256M") as disk:
        stream = Stream(it, disk, wal_bytes=4 * MIB)
        stream.values = [b"%d" % (number % 10) for number in range(20_000)]
        it.write(stream.values, linger_ms=0, batch_num_messages=2)
        stream.outlives_a_power_loss()


def a_test_pushes_its_data_through_a_broker_that_syncs(it):
    # https://github.com/apache/pinot/pull/17856
    node = it.start(it.node(**{"log.flush.interval.messages": 1, "millrace.durability": "page-cache"}))
    it.topic(*[[node]] * 2)
    before = node.metric("driver_syncs_total")
    it.write(numbers(0, 45_000), partitions=2)
    syncs = node.metric("driver_syncs_total") - before
    it.checks.true(f"{syncs} syncs for 90,000 records", 0 < syncs < 2000)


def there_are_more_logs_than_descriptors(it):
    # https://github.com/apache/bookkeeper/issues/2330
    with Disk(it, "1G") as disk:
        node = it.node(**{"millrace.shards": 1, "millrace.wal.bytes": 16 * MIB})
        node.data, node.wrapper = f"{disk.path}/data", ["prlimit", "--nofile=256"]
        it.start(node)
        it.topic(*[[node]] * 400, flush_messages=1)
        for first in 0, 3:
            it.write(numbers(first, first + 3), partitions=400, linger_ms=0, batch_num_messages=1)
        disk.lose_power(node)
        it.start(node)
        for partition in 0, 200, 399:
            it.holds(numbers(0, 6), partition=partition)


SITUATIONS = [a_flush_has_much_to_write, the_journal_fills_faster_than_any_timer, partitions_are_added_while_it_turns,
              there_are_several_folders, the_process_stands_still_beyond_its_timers, all_is_purged_and_the_power_goes,
              checkpoints_are_written_all_the_time, a_file_of_epochs_is_half_written, many_partitions_roll_together,
              a_few_records_are_all_there_is, the_load_has_gone, records_are_tiny,
              a_test_pushes_its_data_through_a_broker_that_syncs, there_are_more_logs_than_descriptors]

run(lambda folder: play(SITUATIONS, folder))
