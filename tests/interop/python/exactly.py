"""Copies a topic in transactions: reads, writes, commits what was read, and all of it counts or nothing.

usage: exactly.py confluent|kafkapython|aiokafka BROKER FROM TO

The first two assign themselves partition 0 and are at work at once; the third is a member of its group, and waits
after a kill until the one before it has left. Each fences those before it, and only then looks up where to go on.

Ends with status 0 once the group has committed all there is. Whatever a producer cannot go on after
ends the process with another status; it is to be started again.
"""

import asyncio
import sys

library, broker, source, target = sys.argv[1:]
group = f"exactly-{library}"
# Records of one transaction.
RECORDS_MAX = 100


def confluent():
    from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

    consumer = Consumer({
        "bootstrap.servers": broker,
        "group.id": group,
        "session.timeout.ms": 6000,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "isolation.level": "read_committed",
    })
    producer = Producer({
        "bootstrap.servers": broker,
        "transactional.id": group,
        "transaction.timeout.ms": 20000,
        # With "rebootstrap", librdkafka 2.16 goes on waiting for the group's coordinator that it had before.
        "metadata.recovery.strategy": "none",
    })
    producer.init_transactions(30)
    consumer.assign([TopicPartition(source, 0)])
    while True:
        messages = [it for it in consumer.consume(RECORDS_MAX, 1) if it.error() is None]
        parts = consumer.assignment()
        if not messages:
            committed = consumer.committed(parts, 10) if parts else []
            ends = [consumer.get_watermark_offsets(it, 10)[1] for it in parts]
            if parts and all(it.offset == end for it, end in zip(committed, ends)):
                break
            continue
        producer.begin_transaction()
        try:
            for message in messages:
                producer.produce(target, message.value(), partition=message.partition())
            producer.send_offsets_to_transaction(
                consumer.position(parts), consumer.consumer_group_metadata(), 30)
            producer.commit_transaction(30)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            producer.abort_transaction(30)
            for it in consumer.committed(parts, 10):
                consumer.seek(TopicPartition(it.topic, it.partition, max(it.offset, 0)))
    consumer.close()


def kafkapython():
    from kafka import KafkaConsumer, KafkaProducer
    from kafka.structs import OffsetAndMetadata, TopicPartition

    consumer = KafkaConsumer(
        bootstrap_servers=broker, group_id=group, auto_offset_reset="earliest", enable_auto_commit=False,
        isolation_level="read_committed")
    producer = KafkaProducer(
        bootstrap_servers=broker, transactional_id=group, transaction_timeout_ms=20000)
    producer.init_transactions()
    consumer.assign([TopicPartition(source, 0)])
    while True:
        polled = consumer.poll(1000, max_records=RECORDS_MAX)
        parts = consumer.assignment()
        if not polled:
            ends = consumer.end_offsets(list(parts)) if parts else {}
            if parts and all((consumer.committed(it) or 0) == end for it, end in ends.items()):
                break
            continue
        # Whatever goes wrong ends the process: the next one aborts what is open, and goes on from there.
        producer.begin_transaction()
        for part, messages in polled.items():
            for message in messages:
                producer.send(target, message.value, partition=part.partition)
        offsets = {
            part: OffsetAndMetadata(messages[-1].offset + 1, "", -1) for part, messages in polled.items()}
        producer.send_offsets_to_transaction(offsets, consumer.group_metadata())
        producer.commit_transaction()
    consumer.close()


async def aiokafka():
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

    consumer = AIOKafkaConsumer(
        source, bootstrap_servers=broker, group_id=group, session_timeout_ms=6000, heartbeat_interval_ms=1000,
        auto_offset_reset="earliest", enable_auto_commit=False, isolation_level="read_committed")
    producer = AIOKafkaProducer(
        bootstrap_servers=broker, transactional_id=group, transaction_timeout_ms=20000)
    await producer.start()
    await consumer.start()
    while True:
        polled = await consumer.getmany(timeout_ms=1000, max_records=RECORDS_MAX)
        parts = consumer.assignment()
        if not polled:
            ends = await consumer.end_offsets(parts) if parts else {}
            committed = {it: await consumer.committed(it) or 0 for it in parts}
            if parts and committed == ends:
                break
            continue
        async with producer.transaction():
            for part, messages in polled.items():
                for message in messages:
                    await producer.send(target, message.value, partition=part.partition)
            offsets = {part: messages[-1].offset + 1 for part, messages in polled.items()}
            await producer.send_offsets_to_transaction(offsets, group)
    await producer.stop()
    await consumer.stop()


if library == "aiokafka":
    asyncio.run(aiokafka())
else:
    {"confluent": confluent, "kafkapython": kafkapython}[library]()
