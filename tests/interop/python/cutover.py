"""Moves a live workload from three Apache Kafka brokers to three Millrace nodes with `millrace mirror`.

An idempotent and a transactional producer write while `KILLS` (default 1) nodes are killed on each side. After the
promotion, each partition must have Kafka's bytes, and a `read_committed` group of the Java client, which changes
only its bootstrap address, must have read every committed record once and no aborted one.
"""

import itertools
import json
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import survival
from broker import INTEROP, Process, run, wait
from confluent_kafka import KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from nodes import MILLRACE, Cluster
from ports import free_port

PARTITIONS = 3
TOPICS = ["plain", "transactional"]


class Kafka:
    """Three nodes that are brokers and controllers."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.ports = [free_port() for _ in range(3)]
        self.bootstrap = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.processes = [self.start(index) for index in range(3)]

    def start(self, index: int) -> Process:
        voters = ",".join(f"{at + 1}@127.0.0.1:{port + 1}" for at, port in enumerate(self.ports))
        settings = [f"node.id={index + 1}", f"controller.quorum.voters={voters}", "min.insync.replicas=2",
                    "offsets.topic.replication.factor=3", "transaction.state.log.replication.factor=3",
                    "log.cleaner.backoff.ms=500", "log.cleaner.dedupe.buffer.size=8000000"]
        command = [f"{INTEROP}/kafka/start.sh", str(self.ports[index]), f"{self.directory}/kafka-{index}", *settings]
        return Process(f"kafka-{index}", command, self.directory)


class Load:
    """The producers, and what their brokers have acknowledged."""

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.stopped = threading.Event()
        # The value at each topic, partition and offset.
        self.stored: dict[tuple[str, int, int], str] = {}
        self.aborted: set[str] = set()
        self.errors: list[KafkaError] = []

    def send(self, producer: Producer, topic: str) -> list[str]:
        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is None:
                self.stored[topic, message.partition(), message.offset()] = message.value().decode()
            elif topic == "plain":
                self.errors.append(error)

        values = [str(next(self.numbers)) for _ in range(4 * PARTITIONS)]
        for at, value in enumerate(values):
            producer.produce(topic, value, partition=at % PARTITIONS, on_delivery=on_delivery)
        assert producer.flush(180) == 0, f"{topic} accepts no records"
        return values

    def plain(self, bootstrap: str) -> None:
        producer = Producer({**client(bootstrap), "enable.idempotence": True, "compression.type": "zstd"})
        while not self.stopped.wait(0.1):
            self.send(producer, "plain")

    def transactional(self, bootstrap: str) -> None:
        producer = Producer({**client(bootstrap), "transactional.id": "job", "transaction.timeout.ms": 300_000})
        producer.init_transactions(180)
        for commits in itertools.cycle([True, False, True]):
            if self.stopped.wait(0.1):
                return
            producer.begin_transaction()
            values = self.send(producer, "transactional")
            try:
                if commits:
                    producer.commit_transaction(180)
                    continue
            except KafkaException as error:
                if not error.args[0].txn_requires_abort():
                    raise
            self.aborted.update(values)
            producer.abort_transaction(180)

    def start(self, bootstrap: str) -> None:
        self.stopped.clear()
        pool = ThreadPoolExecutor()
        self.running = [pool.submit(it, bootstrap) for it in (self.plain, self.transactional)]

    def advance(self, cluster: Cluster) -> None:
        """Waits for some more transactions."""
        goal = len(self.aborted) + 60
        wait(cluster.checks, "the producers advance",
             lambda: any(it.done() and it.result() for it in self.running) or len(self.aborted) >= goal, 240)

    def stop(self) -> None:
        self.stopped.set()
        for it in self.running:
            it.result()


def client(bootstrap: str) -> dict[str, str | int]:
    return {"bootstrap.servers": bootstrap, "log_level": 0, "topic.metadata.refresh.interval.ms": 1000}


def is_replicated(bootstrap: str) -> bool:
    try:
        metadata = AdminClient(client(bootstrap)).list_topics(timeout=5)
    except KafkaException:
        return False
    partitions = [it for topic in metadata.topics.values() for it in topic.partitions.values()]
    return len(metadata.brokers) == 3 and all(len(it.isrs) == 3 for it in partitions)


def consume(bootstrap: str, count: int) -> list[str]:
    """Reads so many records as a member of the group, and commits."""
    command = [f"{INTEROP}/kafka/tool.sh", "kafka-console-consumer", "--bootstrap-server", bootstrap,
               "--group", "readers", "--include", "|".join(TOPICS), "--from-beginning", "--timeout-ms", "90000",
               "--isolation-level", "read_committed", "--max-messages", str(count)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return [line for line in output.splitlines() if line.isdigit()]


def records(bootstrap: str, topic: str) -> dict[tuple[str, int, int], str]:
    lines = subprocess.check_output([MILLRACE, "consume", topic, "--json", "-b", bootstrap], text=True).splitlines()
    return {(topic, it["partition"], it["offset"]): it["value"] for it in map(json.loads, lines)}


def log_of(directory: str, partition: str) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(Path(directory, partition).glob("*.log")))


def prepare(cluster: Cluster, kafka: Kafka) -> None:
    """Creates the topics, among them one with compaction gaps and one whose log starts within a batch."""
    wait(cluster.checks, "Kafka serves", lambda: is_replicated(kafka.bootstrap), 300)
    admin, producer = AdminClient(client(kafka.bootstrap)), Producer({**client(kafka.bootstrap), "linger.ms": 500})
    compacted = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
    topics = [NewTopic(name, PARTITIONS, 3) for name in TOPICS]
    topics += [NewTopic("keyed", 1, 3, config=compacted), NewTopic("trimmed", 1, 3)]
    for created in admin.create_topics(topics).values():
        created.result(90)
    for number in range(300):
        for topic in ("keyed", "trimmed"):
            producer.produce(topic, str(number), str(number % 7))
        if number % 100 == 99:
            producer.flush(90)
            time.sleep(0.2)
    for deleted in admin.delete_records([TopicPartition("trimmed", 0, 150)]).values():
        deleted.result(90)
    wait(cluster.checks, "Kafka has compacted", lambda: len(records(kafka.bootstrap, "keyed")) <= 107)


def kill_one_on_each_side(cluster: Cluster, kafka: Kafka, load: Load, index: int) -> None:
    node = cluster.controller()
    node.kill()
    load.advance(cluster)
    kafka.processes[index].end(9)
    load.advance(cluster)
    kafka.processes[index] = kafka.start(index)
    cluster.start(node)
    wait(cluster.checks, "Kafka has recovered", lambda: is_replicated(kafka.bootstrap), 300)


def move(directory: str, load: Load) -> None:
    kafka, cluster = Kafka(directory), Cluster(directory, "cutover")
    checks, cluster.settings = cluster.checks, {"millrace.shards": 2}
    cluster.settings |= {"default.replication.factor": 3, "min.insync.replicas": 2}
    prepare(cluster, kafka)
    millrace = ",".join(node.address for node in cluster.grow(3))
    load.start(kafka.bootstrap)
    load.advance(cluster)
    cluster.do("mirror", "create", "--from", kafka.bootstrap, "--topics", ".*")
    seen = consume(kafka.bootstrap, 100)
    for kill in range(int(os.environ.get("KILLS", "1"))):
        kill_one_on_each_side(cluster, kafka, load, kill % 3)
        print(f"{kill + 1} kills on each side, {len(load.stored)} records", flush=True)
    seen += consume(kafka.bootstrap, len(load.stored) // 2)
    load.stop()
    cluster.do("mirror", "promote", "--timeout", 80)
    cluster.wait("Millrace has recovered", lambda: is_replicated(millrace))
    for topic, index, node in itertools.product(TOPICS, range(PARTITIONS), cluster.nodes):
        name = f"{topic}-{index}"
        checks.equal(f"the bytes of {name}", log_of(node.data, name), log_of(f"{directory}/kafka-2/logs", name))
    for topic in ("keyed", "trimmed"):
        checks.equal(f"the records of {topic}", records(millrace, topic), records(kafka.bootstrap, topic))
    for process in kafka.processes:
        process.end(9)

    load.start(millrace)
    load.advance(cluster)
    load.stop()
    checks.equal("the errors of the idempotent producer", load.errors, [])
    served = records(millrace, "plain") | records(millrace, "transactional")
    checks.equal("the records that are not at their offsets", load.stored.items() - served.items(), set())
    committed = set(load.stored.values()) - load.aborted
    seen += consume(millrace, len(committed) - len(seen))
    checks.equal("the aborted records that the group saw", load.aborted & set(seen), set())
    checks.equal("the records that the group missed", committed - set(seen), set())

    victim = cluster.controller()
    survival.check(survival.client(MILLRACE, "-b", millrace), victim.id, victim.kill)
    print(f"cutover: the group read {len(seen)} committed records once, and none of {len(load.aborted)} aborted ones")


def main(directory: str) -> None:
    load = Load()
    try:
        move(directory, load)
    finally:
        load.stopped.set()


run(main)
