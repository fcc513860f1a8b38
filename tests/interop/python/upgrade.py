"""Takes three nodes from the build in OLD_MILLRACE to the one in MILLRACE, back, and forward again, under load.

An idempotent acks=all producer and a transactional producer write all the time. No record may be lost, duplicated or
reordered, and no aborted record may become visible. tests/interop/upgrade.sh builds the old version and runs this.
"""

import itertools
import os
import subprocess
import threading
import time
from collections.abc import Callable

from broker import INTEROP, run
from confluent_kafka import KafkaException, Producer, TopicPartition
from nodes import MILLRACE, numbers, play

OLD = os.environ["OLD_MILLRACE"]
PARTITIONS = range(3)
GATE = "/failover?ignore=settings-differ"


class Load:
    """The two producers, and what the cluster has acknowledged to them. `prefix` starts the names that they use."""

    def __init__(self, cluster, prefix=""):
        self.cluster = cluster
        self.plain = f"{prefix}plain"
        self.transactional = f"{prefix}transactional"
        self.group = f"{prefix}g"
        self.stopping = threading.Event()
        self.rounds = 0
        self.committed = []
        self.aborted = 0
        self.failures: list[Exception] = []
        # Daemon threads do not delay the exit of a run that has failed.
        self.threads = [
            threading.Thread(target=self.guard, args=(work,), daemon=True) for work in (self.produce, self.transact)
        ]
        for thread in self.threads:
            thread.start()

    def guard(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001 - Any error fails the test.
            self.failures.append(error)

    def check(self) -> None:
        """Raises if a producer has failed."""
        if self.failures:
            raise AssertionError("a producer has failed") from self.failures[0]

    def wait(self, what: str, is_done: Callable[[], object]) -> None:
        self.cluster.wait(what, lambda: self.failures or is_done())
        self.check()

    def finish(self) -> None:
        self.stopping.set()
        self.wait("the producers finish", lambda: not any(it.is_alive() for it in self.threads))

    def produce(self):
        producer, errors = Producer(self.cluster.config(enable_idempotence=True)), []
        while not self.stopping.is_set():
            for partition in PARTITIONS:
                producer.produce(self.plain, b"%d" % self.rounds, partition=partition,
                                 on_delivery=lambda error, _: errors.append(error))
            producer.poll(0)
            self.rounds += 1
            time.sleep(0.005)
        producer.flush(60)
        assert errors == [None] * self.rounds * len(PARTITIONS), {str(error) for error in errors}

    def transact(self):
        """Each transaction writes its number to every partition and commits it as a group's offset."""
        # After the group's coordinator has left, send_offsets_to_transaction waits until any connection changes its
        # state (https://github.com/confluentinc/librdkafka/issues/5511). Closing idle connections ends that wait.
        producer = Producer(self.cluster.config(transactional_id="upgrade", connections_max_idle_ms=2000))
        consumer = self.cluster.consumer(group_id=self.group)
        group = consumer.consumer_group_metadata()
        consumer.close()
        retry(producer.init_transactions)
        for number in itertools.takewhile(lambda _: not self.stopping.is_set(), itertools.count()):
            # A mirror copies no offset that lies beyond its partition's end.
            while number > self.rounds:
                if self.stopping.wait(0.005):
                    return
            producer.begin_transaction()
            try:
                for partition in PARTITIONS:
                    producer.produce(self.transactional, b"%d" % number, partition=partition)
                retry(producer.send_offsets_to_transaction, [TopicPartition(self.plain, 0, number)], group)
                producer.flush(60)
                if number % 4 != 3:
                    retry(producer.commit_transaction)
                    self.committed.append(number)
                    continue
            except KafkaException as error:
                if not error.args[0].txn_requires_abort():
                    raise
            retry(producer.abort_transaction)
            self.aborted += 1


def retry(call, *arguments):
    for _ in range(3):
        try:
            return call(*arguments, 30)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
    return call(*arguments, 30)


def roll(it, load, program, after_each=lambda: None, has_gate=False):
    """Restarts the nodes with `program`, one at a time. Both producers must make progress after each."""
    for node in it.nodes:
        it.checks.true(f"node {node.id} stops cleanly", node.stop())
        node.program = program
        node.launch()
        load.wait("the cluster can spare a node", lambda: all(other.get("/insync") for other in it.nodes))
        if has_gate:
            load.wait("the runbook's gate opens", lambda: all(other.get(GATE) for other in it.nodes))
        due = len(load.committed) + 10
        load.wait("transactions commit", lambda due=due: len(load.committed) >= due)
        after_each()
        print(f"node {node.id} runs {program}: {load.rounds} rounds, {len(load.committed)} commits", flush=True)


def start_old_nodes(it):
    it.settings["transaction.state.log.num.partitions"] = 3
    for _ in range(3):
        node = it.node()
        node.program = OLD
        it.start(node, *it.nodes[:-1][:1])
    it.wait("three nodes vote", lambda: len(it.voters()) == 3)


def verify(it, load):
    """Checks that a cluster has the records and the group's offset of a load that has finished."""
    for partition in PARTITIONS:
        it.holds(numbers(0, load.rounds), name=load.plain, partition=partition)
        it.holds([b"%d" % number for number in load.committed], name=load.transactional, partition=partition)
    (offset,) = it.consumer(group_id=load.group).committed([TopicPartition(load.plain, 0)], 30)
    it.checks.equal("the group's offset", offset.offset, load.committed[-1])
    print(f"{load.rounds * len(PARTITIONS)} records, {len(load.committed)} commits and {load.aborted} aborts verified")


def create_topics(it) -> list[str]:
    """Creates the topics of a load without a prefix, and returns their names."""
    names = ["plain", "transactional"]
    replicas = [it.nodes[first:] + it.nodes[:first] for first in PARTITIONS]
    for name in names:
        it.topic(*replicas, name=name, min_insync_replicas=2)
    return names


def rolling_upgrade(it):
    start_old_nodes(it)
    create_topics(it)

    load = Load(it)
    load.wait("transactions commit", lambda: load.committed)
    for program in (MILLRACE, OLD, MILLRACE):
        roll(it, load, program, has_gate=True)
    subprocess.run(
        [f"{INTEROP}/kafka/tool.sh", "kafka-features", "--bootstrap-server", it.nodes[0].address, "upgrade",
         "--feature", "eligible.leader.replicas.version=1", "--feature", "share.version=1",
         "--feature", "streams.version=1"],
        check=True,
    )
    roll(it, load, MILLRACE)
    load.finish()
    verify(it, load)


if __name__ == "__main__":
    run(lambda folder: play([rolling_upgrade], folder))
