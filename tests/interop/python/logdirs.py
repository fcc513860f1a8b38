"""Moves a partition with kafka-reassign-partitions.sh, and finishes a move that Apache Kafka began."""

import json
import subprocess
from pathlib import Path

from broker import INTEROP, Broker, Steps, run, wait
from confluent_kafka import Consumer, Producer, TopicPartition

TOPIC = "moved"
VALUES = [b"%01000d" % number for number in range(5000)]


class Kafka(Broker):
    """Apache Kafka, whatever the environment selects."""

    def command(self) -> list[str]:
        return [f"{INTEROP}/kafka/start.sh", str(self.port), self.data, *self.settings]


def reassign(broker: Broker, to: Path, *arguments: str) -> str:
    plan = Path(broker.folder, "plan.json")
    partition = {"topic": TOPIC, "partition": 0, "replicas": [1], "log_dirs": [str(to)]}
    plan.write_text(json.dumps({"version": 1, "partitions": [partition]}))
    command = [f"{INTEROP}/kafka/tool.sh", "kafka-reassign-partitions", "--bootstrap-server", broker.bootstrap]
    return subprocess.check_output([*command, "--reassignment-json-file", plan, *arguments], text=True)


def read(broker: Broker) -> list[bytes]:
    consumer = Consumer({"bootstrap.servers": broker.bootstrap, "group.id": "g", "enable.auto.commit": False})
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    values = [it.value() for it in consumer.consume(len(VALUES), 60)]
    consumer.close()
    return values


def main(folder: str) -> None:
    checks = Steps("logdirs")
    dirs = [Path(folder, name) for name in "ab"]
    settings = {"log.dirs": ",".join(map(str, dirs))}

    def directories() -> list[Path]:
        return list(Path(folder).glob(f"?/{TOPIC}-0*"))

    kafka = Kafka(folder, settings).start()
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "log_level": 0})
    for value in VALUES:
        producer.produce(TOPIC, value)
    checks.true("Kafka has the records", producer.flush(60) == 0)
    old, new = sorted(dirs, key=lambda it: it != directories()[0].parent)
    reassign(kafka, new, "--execute", "--replica-alter-log-dirs-throttle", "1")
    kafka.stop()
    checks.true("Kafka leaves a copy", any(it.name.endswith("-future") for it in directories()))

    broker = Broker(folder, settings).start()
    checks.true("the throttled move continues", "still in progress" in reassign(broker, new, "--verify"))
    reassign(broker, new, "--cancel")
    wait(checks, "cancelling removes the copy", lambda: directories() == [old / f"{TOPIC}-0"])
    reassign(broker, new, "--execute", "--replica-alter-log-dirs-throttle", "5000000")
    wait(checks, "the partition moves", lambda: directories() == [new / f"{TOPIC}-0"])
    checks.true("the tool confirms it", "completed successfully" in reassign(broker, new, "--verify"))
    checks.true("Millrace has all records", read(broker) == VALUES)
    broker.stop()
    checks.true("Kafka reads the moved partition", read(kafka.start()) == VALUES)
    checks.done()


run(main)
