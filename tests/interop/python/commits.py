"""What people have met with transactions whose brokers go away or are too few, each on Millrace nodes of its own.

usage: commits.py [SITUATION...]
"""

import signal
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition

from broker import run
from nodes import numbers, play

SETTINGS = {"transaction.state.log.num.partitions": 1, "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200}


def grow(it, count, **settings):
    it.settings.update({**SETTINGS, **{name.replace("_", "."): value for name, value in settings.items()}})
    return it.grow(count)


def initialized(it, id="id", **more):
    producer = Producer(it.config(transactional_id=id, **more))
    producer.init_transactions(60)
    return producer


def begin(producer, *values):
    producer.begin_transaction()
    for value in values:
        producer.produce("t", value, partition=0)
    producer.flush(30)


def commit(producer, *values):
    begin(producer, *values)
    producer.commit_transaction(60)


def coordinator(it):
    leader = it.partitions("__transaction_state")[0].leader
    return next(node for node in it.nodes if node.id == leader)


def refusal(it, call, *arguments):
    try:
        call(*arguments)
    except KafkaException as error:
        return error.args[0]
    return it.checks.fail("it is not refused")


def commit_has_to_wait(it, producer):
    error = refusal(it, producer.commit_transaction, 3)
    it.checks.true(f"{error} may be tried again", error.retriable() and not error.fatal())


def too_few_have_the_coordinators_log(it):
    # https://github.com/confluentinc/librdkafka/issues/3003
    nodes = grow(it, 3, transaction_state_log_min_isr=3)
    producer = initialized(it)
    away = next(node for node in nodes if node != coordinator(it))
    it.topic([coordinator(it)])
    begin(producer, b"open")
    away.kill()
    it.wait("it is out of sync", lambda: len(it.partitions("__transaction_state")[0].isrs) == 2)
    commit_has_to_wait(it, producer)
    it.start(away)
    producer.commit_transaction(60)
    it.holds([b"open"])


def the_coordinator_dies_before_the_commit(it):
    # https://github.com/confluentinc/confluent-kafka-dotnet/issues/1321
    it.topic(grow(it, 3))
    producer = initialized(it)
    begin(producer, b"open")
    coordinator(it).kill()
    producer.commit_transaction(60)
    commit(producer, b"next")
    it.holds([b"open", b"next"])


def the_next_coordinator_ends_what_has_timed_out(it):
    # https://github.com/apache/pulsar/issues/19200
    it.topic(grow(it, 3))
    silent = initialized(it, transaction_timeout_ms=5000)
    begin(silent, b"never")
    coordinator(it).kill()
    commit(initialized(it, "other"), b"behind it")
    it.holds([b"behind it"])


def a_commit_times_out_while_all_is_down(it):
    # https://github.com/apache/kafka/pull/6066, https://github.com/confluentinc/librdkafka/pull/4016
    (node,) = grow(it, 1)
    it.topic([node])
    producer = initialized(it)
    begin(producer, b"open")
    node.kill()
    commit_has_to_wait(it, producer)
    it.start(node)
    producer.commit_transaction(60)
    it.holds([b"open"])


def the_leader_stands_still_with_records_under_way(it):
    # https://github.com/confluentinc/librdkafka/issues/3041
    nodes = grow(it, 3)
    producer = initialized(it, request_timeout_ms=2000, socket_timeout_ms=3000)
    leader, other = [node for node in nodes if node != coordinator(it)]
    it.topic([leader, other, coordinator(it)])
    begin(producer, b"before")
    leader.send(signal.SIGSTOP)
    producer.produce("t", b"meanwhile")
    producer.commit_transaction(60)
    leader.send(signal.SIGCONT)
    it.await_whole()
    commit(producer, b"after")
    it.holds([b"before", b"meanwhile", b"after"])


def one_node_has_the_settings_of_three(it):
    # https://github.com/confluentinc/ksql/issues/4453
    it.topic(grow(it, 1, transaction_state_log_replication_factor=3, transaction_state_log_min_isr=2))
    commit(initialized(it), b"alone")
    it.holds([b"alone"])


def the_producer_is_there_before_the_broker(it):
    # https://github.com/confluentinc/librdkafka/issues/3444
    node = it.node(**SETTINGS)
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(initialized, it, bootstrap_servers=node.address)
        time.sleep(1)
        it.topic([it.start(node)])
        producer = early.result()
    begin(producer, b"never")
    producer.abort_transaction(30)
    commit(producer, b"first")
    it.holds([b"first"])


def more_ids_expire_at_once_than_a_batch_holds(it):
    # https://github.com/apache/kafka/pull/11098
    (node,) = grow(it, 1, message_max_bytes=20_000)
    it.topic([node])
    for number in range(30):
        commit(initialized(it, f"{number}-{'x' * 5000}"), b"%d" % number)
    it.checks.equal("ids", it.tool("transaction", "list")[1].count("xxx "), 30)
    node.kill()
    node.settings.update({"transactional.id.expiration.ms": 1, "transaction.remove.expired.transaction.cleanup.interval.ms": 200})
    it.start(node)
    it.wait("all have expired", lambda: (lambda status, said: status == 0 and "xxx" not in said)(*it.tool("transaction", "list")))
    it.holds(numbers(0, 30))


def the_first_transaction_is_large(it):
    # https://github.com/confluentinc/librdkafka/issues/2787
    nodes = grow(it, 3)
    it.topic(*[nodes] * 252)
    producer, consumer = initialized(it), it.consumer()
    producer.begin_transaction()
    for number in range(252 * 360):
        producer.produce("t", b"x", partition=number % 252)
    offsets = [TopicPartition("t", partition, 7) for partition in range(252)]
    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 60)
    producer.commit_transaction(60)
    it.checks.equal("the offsets", [one.offset for one in consumer.committed(offsets, 60)], [7] * 252)
    it.holds([b"x"] * 360, partition=251)


def two_have_one_id(it):
    # https://github.com/confluentinc/confluent-kafka-go/issues/722
    it.topic(grow(it, 3))
    older, consumer = initialized(it), it.consumer()
    begin(older, b"older")
    newer = initialized(it)
    error = refusal(it, older.send_offsets_to_transaction, [TopicPartition("t", 0, 7)], consumer.consumer_group_metadata(), 30)
    it.checks.equal("what the older one is told", error.code(), KafkaError._FENCED)
    commit(newer, b"newer")
    it.holds([b"newer"])
    it.checks.true("no offset is committed", consumer.committed([TopicPartition("t", 0)], 30)[0].offset < 0)


SITUATIONS = [too_few_have_the_coordinators_log, the_coordinator_dies_before_the_commit,
              the_next_coordinator_ends_what_has_timed_out, a_commit_times_out_while_all_is_down,
              the_leader_stands_still_with_records_under_way, one_node_has_the_settings_of_three,
              the_producer_is_there_before_the_broker, more_ids_expire_at_once_than_a_batch_holds,
              the_first_transaction_is_large, two_have_one_id]

run(lambda folder: play(SITUATIONS, folder))
