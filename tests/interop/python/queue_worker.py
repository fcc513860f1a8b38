"""A worker of a share group with librdkafka. `queues.py` describes what it does.

usage: queue_worker.py BOOTSTRAP GROUP TOPIC
Its lines end with a time. That of a `delivered` line precedes the fetch, and that of a `confirmed` line follows the
broker's response.
"""

import sys
import time

from confluent_kafka import AcknowledgeType, KafkaException, Message, ShareConsumer


def decide(message: Message) -> AcknowledgeType:
    kind = message.value().partition(b"-")[0]
    if kind == b"poison" or kind == b"retry" and message.delivery_count() == 1:
        return AcknowledgeType.RELEASE
    return AcknowledgeType.REJECT if kind == b"reject" else AcknowledgeType.ACCEPT


def report(event: str, messages: list[Message], at: float) -> None:
    print("".join(f"{event} {it.value().decode()} {it.delivery_count()} {at}\n" for it in messages), end="", flush=True)


def main(bootstrap: str, group: str, topic: str) -> None:
    consumer = ShareConsumer({
        "bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": "explicit",
        "fetch.wait.max.ms": 50, "reconnect.backoff.max.ms": 500, "topic.metadata.refresh.interval.ms": 500})
    consumer.subscribe([topic])
    since = time.monotonic()
    while True:
        try:
            if not (messages := list(consumer.poll(1))):
                continue
            report("delivered", messages, since)
            since = time.monotonic()
            for message in messages:
                consumer.acknowledge(message, decide(message))
            stored = {it.partition for it, error in consumer.commit_sync(30).items() if error is None}
            report("confirmed", [it for it in messages if it.partition() in stored], time.monotonic())
        except KafkaException as error:
            print(error, file=sys.stderr)


main(*sys.argv[1:])
