"""Share consumers of real clients, on one node and on three, and while workers and brokers are killed.

usage: queues.py [one_node] [three_nodes] [kills] [tiered]     QUEUE_KILLS is the number of kills (default 10).

A record's value is KIND-NUMBER. Every worker rejects `reject`, always releases `poison`, releases `retry` on its first
delivery and accepts the rest. It prints `confirmed VALUE DELIVERY_COUNT` when the broker has confirmed that.
"""

import json
import os
import random
import signal
import sys
import threading
import time
from collections import defaultdict

from broker import CACHE, INTEROP, Process, java, run, wait
from confluent_kafka import Producer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions
from nodes import MILLRACE, Cluster, play

LIMIT = 10
SETTINGS = {
    "group.share.heartbeat.interval.ms": 300, "group.share.min.heartbeat.interval.ms": 300,
    "group.share.session.timeout.ms": 6000, "group.share.min.session.timeout.ms": 6000,
    "group.share.delivery.count.limit": LIMIT, "share.coordinator.state.topic.num.partitions": 3,
    "share.coordinator.state.topic.prune.interval.ms": 2000, "transaction.state.log.num.partitions": 1,
}
LIBRDKAFKA = [sys.executable, f"{INTEROP}/python/queue_worker.py"]
# The workers never end by themselves, and `play` ends only the nodes.
STARTED: list[Process] = []


def launch(it: Cluster, name: str, command: list[str]) -> Process:
    STARTED.append(process := Process(name, command, it.folder))
    return process


def value_of(number: int) -> str:
    kind = "poison" if number % 97 == 7 else {1: "retry", 2: "reject", 3: "slow"}.get(number % 10, "accept")
    return f"{kind}-{number}"


def attempts_of(value: str) -> int:
    return {"poison": LIMIT, "retry": 2}.get(value.partition("-")[0], 1)


def events(workers: list[Process], event: str) -> list[list[str]]:
    return [line.split()[1:] for worker in workers for line in worker.lines() if line.startswith(event)]


def start(it: Cluster, count: int) -> str:
    """Starts the nodes and creates a topic with three partitions. Returns the nodes' addresses."""
    it.settings.update(SETTINGS)
    nodes = it.grow(count)
    it.topic(*(nodes[at:] + nodes[:at] for at in range(3)), min_insync_replicas=min(count, 2))
    return it.config()["bootstrap.servers"]


def configure(it: Cluster, group: str, settings: dict[str, str]) -> None:
    entries = [ConfigEntry(*pair, incremental_operation=AlterConfigOpType.SET) for pair in settings.items()]
    admin, resource = it.admin(), ConfigResource("group", group, incremental_configs=entries)
    admin.incremental_alter_configs([resource])[resource].result(30)


def fill(it: Cluster) -> list[str]:
    """Writes committed transactions between aborted ones, and returns the committed values."""
    values = [value_of(number) for number in range(300)]
    producer = Producer(it.config(transactional_id="filler", compression_type="lz4"))
    producer.init_transactions(60)
    for first in range(0, len(values), 100):
        for some, end in ((["aborted-0"] * 9, producer.abort_transaction),
                          (values[first:first + 100], producer.commit_transaction)):
            producer.begin_transaction()
            for index, value in enumerate(some):
                producer.produce("t", value, partition=index % 3)
            producer.flush(60)
            end(60)
    return values


def check_worker(it: Cluster, worker: Process, values: list[str]) -> None:
    expected = sorted((value, count + 1) for value in values for count in range(attempts_of(value)))
    wait(it.checks, f"{worker.name} has finished",
         lambda: len(events([worker], "confirmed")) >= len(expected) or not worker.is_up(), 120)
    found = sorted((value, int(count)) for value, count, *_ in events([worker], "confirmed"))
    it.checks.equal(f"the deliveries to {worker.name}: {worker.errors()}", found, expected)
    worker.end(signal.SIGKILL)


def clients(it: Cluster, count: int, acquire_mode: str) -> None:
    bootstrap = start(it, count)
    values = fill(it)
    workers = {
        "librdkafka": [*LIBRDKAFKA, bootstrap, "librdkafka", "t"],
        "franz-go": [f"{CACHE}/go/share", bootstrap, "franz-go", "t"],
        "java": java(f"{INTEROP}/java/QueueWorker.java", bootstrap, "java", "t", acquire_mode),
    }
    for group in [*workers, "console", "cli"]:
        configure(it, group, {"share.auto.offset.reset": "earliest", "share.isolation.level": "read_committed"})
    for worker in [launch(it, name, command) for name, command in workers.items()]:
        check_worker(it, worker, values)

    console = launch(it, "console", [
        f"{INTEROP}/kafka/tool.sh", "kafka-console-share-consumer", "--bootstrap-server", bootstrap, "--topic", "t",
        "--group", "console", "--max-messages", str(len(values))])
    it.checks.equal("the console consumer's status", console.process.wait(120), 0)
    it.checks.equal("the console consumer's records", sorted(console.lines()), sorted(values))

    # Each command continues where the previous one has stopped, and takes no more than it prints.
    outputs = [it.tool("consume", "t", "--share", "cli", "--json", "-n", most)[1] for most in (7, len(values) - 7)]
    records = [json.loads(line) for line in "".join(outputs).splitlines() if line.startswith("{")]
    it.checks.equal("the records of millrace consume", sorted((one["value"], one["delivery_count"]) for one in records),
                    sorted((value, 1) for value in values))

    # https://github.com/apache/kafka/pull/22714: a group lost the first records of an added partition.
    configure(it, "cli", {"share.auto.offset.reset": "latest"})
    admin = it.admin()
    admin.create_partitions([NewPartitions("t", 4)])["t"].result(30)
    it.wait("the partition exists", lambda: len(it.partitions()) == 4)
    it.write([b"added"], partitions=4)
    follower = launch(it, "cli", [MILLRACE, "consume", "t", "--share", "cli", "-b", bootstrap])
    it.wait("the added partition is read from its start", lambda: follower.lines() == ["added"] * 4)
    it.checks.true("a signal ends millrace consume", follower.end() and follower.process.returncode == 0)


def one_node(it: Cluster) -> None:
    clients(it, 1, "record_limit")


def three_nodes(it: Cluster) -> None:
    clients(it, 3, "batch_optimized")


def tiered(it: Cluster) -> None:
    """A group works through a backlog that only the remote tier has."""
    it.settings.update(SETTINGS | {"millrace.tier.url": f"file://{it.folder}/store", "log.segment.delete.delay.ms": 0,
                                   "remote.log.manager.task.interval.ms": 200})
    os.mkdir(f"{it.folder}/store")
    it.topic(it.grow(1), remote_storage_enable="true", segment_bytes=1 << 20, local_retention_bytes=1)
    values = [value_of(number).ljust(8000, ".") for number in range(500)]
    it.write(values, batch_size=100_000)
    it.wait("the first segment has left the disk", lambda: not os.path.exists(f"{it.nodes[0].data}/t-0/{0:020}.log"))
    configure(it, "g", {"share.auto.offset.reset": "earliest"})
    check_worker(it, launch(it, "worker", [*LIBRDKAFKA, it.nodes[0].address, "g", "t"]), values)


def produce(it: Cluster, written: list[str], stop: threading.Event) -> None:
    producer, number = Producer(it.config(enable_idempotence=True, linger_ms=30)), 0
    while not stop.wait(0.01):
        producer.produce("t", value_of(number), partition=number % 3,
                         on_delivery=lambda error, message: error or written.append(message.value().decode()))
        producer.poll(0)
        number += 1
    producer.flush(60)


def unfinished(workers: list[Process], written: list[str], kill_times: list[float]) -> list[str]:
    """The records that have not had their last delivery. Each kill can hide one attempt of a poison record."""
    last: dict[str, tuple[int, float]] = defaultdict(lambda: (0, 0.0))
    for value, count, at in events(workers, "delivered"):
        last[value] = max(last[value], (int(count), float(at)))

    def hidden(value: str) -> int:
        return min(2, sum(at > last[value][1] for at in kill_times)) if value.startswith("poison") else 0
    return [value for value in written if last[value][0] + hidden(value) < attempts_of(value)]


def lags(it: Cluster) -> list[int]:
    status, output = it.tool("group", "describe", "g", "--json")
    return [row["lag"] for row in json.loads(output)[0]["offsets"]] if status == 0 else []


def kills(it: Cluster) -> None:
    """Every record is delivered until it is finished, and none after its acknowledgement was confirmed."""
    it.settings["group.share.record.lock.duration.ms"] = it.settings["group.share.min.record.lock.duration.ms"] = 5000
    command = [*LIBRDKAFKA, start(it, 3), "g", "t"]
    configure(it, "g", {"share.auto.offset.reset": "earliest"})
    workers = [launch(it, "worker", command) for _ in range(4)]
    written, kill_times, stop = [], [], threading.Event()
    producer = threading.Thread(target=produce, args=(it, written, stop), daemon=True)
    producer.start()
    for number in range(total := int(os.environ.get("QUEUE_KILLS", "10"))):
        size = sum(os.path.getsize(one.path) for one in workers)
        it.wait("the workers go on", lambda size=size: sum(os.path.getsize(one.path) for one in workers) > size + 4000)
        if number % 2:
            (node := random.choice(it.nodes)).kill()
            it.start(node)
        else:
            random.choice([one for one in workers if one.is_up()]).end(signal.SIGKILL)
            workers.append(launch(it, "worker", command))
        kill_times.append(time.monotonic())
        print(f"kill {number + 1} of {total}, {len(written)} records", file=sys.stderr)
    stop.set()
    producer.join()
    wait(it.checks, "every record is finished", lambda: not unfinished(workers, written, kill_times), 180)
    it.wait("the group has no lag", lambda: lags(it) == [0] * 3)
    for worker in workers:
        worker.end(signal.SIGKILL)

    confirmed: dict[str, float] = {}
    for value, count, at in events(workers, "confirmed"):
        if int(count) >= attempts_of(value):
            confirmed[value] = min(float(at), confirmed.get(value, float("inf")))
    deliveries = events(workers, "delivered")
    late = [value for value, _, at in deliveries if float(at) > confirmed.get(value, float("inf"))]
    it.checks.equal("the deliveries after a confirmed acknowledgement", late, [])
    it.checks.equal("the highest delivery count", max(int(count) for _, count, _ in deliveries), LIMIT)
    it.checks.true("most acknowledgements were confirmed", len(confirmed) > 0.8 * len(written))
    print(f"{total} kills: {len(written)} records, {len(deliveries)} deliveries, {len(confirmed)} confirmed")


def main(folder: str) -> None:
    try:
        play([one_node, three_nodes, kills, tiered], folder)
    finally:
        for worker in STARTED:
            worker.end(signal.SIGKILL)


run(main)
