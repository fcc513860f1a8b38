"""Transactional producers that do as they are told: `puppet.py LIBRARY BROKER NAME`. See `zombies.py`."""

import asyncio
import os
import sys
from collections.abc import Callable

library, broker, name = sys.argv[1:]
Moves = dict[str, Callable[..., object]]
loop = asyncio.new_event_loop()


def confluent() -> Moves:
    from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

    group = Consumer({"bootstrap.servers": broker, "group.id": name}).consumer_group_metadata()
    producer = Producer({"bootstrap.servers": broker, "transactional.id": name, "log_level": 0})
    producer.init_transactions(30)
    producer.begin_transaction()

    def write(value: str) -> None:
        errors = []
        producer.produce(name, value, on_delivery=lambda error, _: errors.append(error))
        producer.flush(30)
        if errors != [None]:
            raise KafkaException(*errors)

    return {
        "write": write,
        "offset": lambda at: producer.send_offsets_to_transaction([TopicPartition(name, 0, int(at))], group, 30),
        "commit": lambda: producer.commit_transaction(30),
        "abort": lambda: producer.abort_transaction(30),
    }


def kafkapython() -> Moves:
    from kafka import KafkaProducer
    from kafka.structs import OffsetAndMetadata, TopicPartition

    producer = KafkaProducer(bootstrap_servers=broker, transactional_id=name)
    producer.init_transactions()
    producer.begin_transaction()
    return {
        "write": lambda value: producer.send(name, value.encode()).get(30),
        "offset": lambda at: producer.send_offsets_to_transaction(
            {TopicPartition(name, 0): OffsetAndMetadata(int(at), "", -1)}, name),
        "commit": producer.commit_transaction,
        "abort": producer.abort_transaction,
    }


def aiokafka() -> Moves:
    from aiokafka import AIOKafkaProducer, TopicPartition

    async def begin() -> AIOKafkaProducer:
        producer = AIOKafkaProducer(bootstrap_servers=broker, transactional_id=name)
        await producer.start()
        await producer.begin_transaction()
        return producer

    do = loop.run_until_complete
    producer = do(begin())
    return {
        "write": lambda value: do(producer.send_and_wait(name, value.encode())),
        "offset": lambda at: do(producer.send_offsets_to_transaction({TopicPartition(name, 0): int(at)}, name)),
        "commit": lambda: do(producer.commit_transaction()),
        "abort": lambda: do(producer.abort_transaction()),
    }


producers: dict[str, Moves] = {}
for line in sys.stdin:
    who, move, *arguments = line.split()
    try:
        if move == "begin":
            producers[who] = {"confluent": confluent, "kafkapython": kafkapython, "aiokafka": aiokafka}[library]()
        else:
            producers[who][move](*arguments)
        print("ok", flush=True)
    except Exception as error:
        print(repr(error), repr(error.__cause__), flush=True)
# Fenced producers have nothing left to close.
os._exit(0)
