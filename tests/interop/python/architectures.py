"""Nodes for x86-64 and ARM64 share data directories and a cluster. tests/arm64.sh runs this.

MILLRACE and MILLRACE_ARM64 name the programs. The kernel must be able to start both.
"""

import os
import subprocess
import time
from pathlib import Path

from broker import run
from common import CODECS, noise
from confluent_kafka import Producer, TopicPartition
from nodes import MILLRACE, play
from ports import free_port

ARM64 = os.environ["MILLRACE_ARM64"]
# An emulated node can pause for seconds.
TIMEOUTS = {"broker.session.timeout.ms": 9001, "replica.lag.time.max.ms": 10000}


def value(number):
    """The lengths vary, because checksums take different paths for short and long input."""
    return b"%d " % number * (number % 50 + 1) + noise(number % 700, number)


def kill_under_load(cluster, node, acknowledged):
    """Writes each codec to its own partition, and adds the values to `acknowledged[topic, partition][offset]`."""
    def on_delivery(error, message):
        if error is None:
            values = acknowledged[message.topic(), message.partition()]
            assert message.offset() not in values, f"offset {message.offset()} was assigned twice"
            values[message.offset()] = message.value()

    def is_enough():
        has_records = all(len(acknowledged[key]) >= count for key, count in wanted.items())
        # A held write is acknowledged while only the write-ahead log contains it.
        return has_records and node.metric("wal_writes_held_total")

    producers = [Producer(cluster.config(compression_type=codec, enable_idempotence=True)) for codec in CODECS]
    wanted = {key: len(values) + 500 for key, values in acknowledged.items()}
    deadline = time.time() + 120
    number = 0
    is_last_round = False

    while not is_last_round:
        assert time.time() < deadline, "too few writes were acknowledged, or none was held in the write-ahead log"
        is_last_round = is_enough()
        for topic, partition in acknowledged:
            for _ in range(10):
                number += 1
                producers[partition].produce(topic, value(number), partition=partition, on_delivery=on_delivery)
        for producer in producers:
            producer.flush(0 if is_last_round else 1)

    node.kill()
    for producer in producers:
        producer.purge()
        producer.flush(10)


def write_transactions(cluster, producer, step):
    """Commits one transaction, aborts one, and leaves one open. Each has a record and a group offset."""
    consumer = cluster.consumer(group_id="transactional")
    outcomes = [(step, producer.commit_transaction), (100, producer.abort_transaction), (200, producer.flush)]
    for number, finish in outcomes:
        producer.begin_transaction()
        producer.produce("t", value(number))
        producer.flush(60)
        producer.send_offsets_to_transaction([TopicPartition("t", 0, number)], consumer.consumer_group_metadata(), 60)
        finish(60)
    consumer.close()


def transactional_producer(cluster):
    """The new producer aborts the transaction that its predecessor left open."""
    producer = Producer(cluster.config(transactional_id="mover", transaction_timeout_ms=600_000))
    producer.init_transactions(60)
    return producer


def move_directory(cluster, cpu):
    node = cluster.node(**TIMEOUTS, **{"millrace.shards": 2})
    node.wrapper = ["env", f"QEMU_CPU={cpu}"]
    cluster.start(node)
    cluster.topic([node])
    cluster.topic(*[[node]] * len(CODECS), name="cached", segment_bytes=1 << 20, millrace_durability="page-cache")
    cluster.topic(*[[node]] * len(CODECS), name="synced", flush_messages=1)
    acknowledged = {(topic, partition): {} for topic in ("cached", "synced") for partition in range(len(CODECS))}
    producer = transactional_producer(cluster)

    for step, successor in enumerate([ARM64, MILLRACE], start=1):
        write_transactions(cluster, producer, step)
        consumer = cluster.consumer(group_id="plain")
        consumer.commit(offsets=[TopicPartition("t", 0, step)], asynchronous=False)
        consumer.close()
        kill_under_load(cluster, node, acknowledged)
        cluster.checks.true("a write-ahead log remains", any(Path(node.data).glob("*.wal")))

        node.program = successor
        cluster.start(node)
        for (topic, partition), values in acknowledged.items():
            messages = cluster.messages(topic, partition, check_crcs=True)
            stored = {message.offset(): message.value() for message in messages}
            lost = [offset for offset in values if stored.get(offset) != values[offset]]
            cluster.checks.equal(f"the offsets that {successor} lost in {topic}-{partition}", lost, [])

        producer = transactional_producer(cluster)
        cluster.holds([value(number + 1) for number in range(step)], isolation_level="read_committed", check_crcs=True)
        for group in ("plain", "transactional"):
            consumer = cluster.consumer(group_id=group)
            [committed] = consumer.committed([TopicPartition("t", 0)], 60)
            cluster.checks.equal(f"the offset of the group {group}", committed.offset, step)
            consumer.close()


def directory_moves_on_cortex_a72(cluster):
    """This CPU implements only ARMv8.0."""
    move_directory(cluster, "cortex-a72")


def directory_moves_with_all_cpu_features(cluster):
    move_directory(cluster, "max")


def replicate(cluster, first_program, other_program):
    """The first node leads and controls until it is killed. Only the other architecture can then take over."""
    certificates = f"{cluster.folder}/certs"
    subprocess.run([first_program, "certs", "make", certificates, "--host", "127.0.0.1"],
                   check=True, stdout=subprocess.DEVNULL)
    cluster.settings = {
        **TIMEOUTS, "millrace.shards": 1, "inter.broker.listener.name": "SSL", "auto.leader.rebalance.enable": "false",
        "ssl.keystore.type": "PEM", "ssl.keystore.location": f"{certificates}/broker.pem",
        "ssl.truststore.type": "PEM", "ssl.truststore.location": f"{certificates}/ca.pem",
    }
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    tls = {"bootstrap_servers": ",".join(addresses), "security_protocol": "SSL",
           "ssl_ca_location": f"{certificates}/ca.pem"}
    values = []

    def write_and_read():
        for codec in CODECS:
            batch = [value(len(values) + index) for index in range(300)]
            cluster.write(batch, compression_type=codec, **tls)
            values.extend(batch)
        cluster.holds(values, check_crcs=True, **tls)

    def log_of(node):
        return b"".join(path.read_bytes() for path in sorted(Path(node.data).glob("t-0/*.log")))

    for program, address in zip([first_program, other_program, other_program], addresses, strict=True):
        node = cluster.node(**({"millrace.join": addresses[0]} if cluster.nodes else {}))
        node.program = program
        node.listen = f"PLAINTEXT://{node.address},SSL://{address}"
        cluster.start(node)
    first = cluster.nodes[0]
    cluster.wait("three nodes vote", lambda: len(cluster.voters()) == 3)
    cluster.topic(cluster.nodes, min_insync_replicas=2)
    cluster.await_leader(first)
    write_and_read()

    first.kill()
    cluster.controller()
    write_and_read()

    cluster.start(first)
    cluster.await_whole()
    write_and_read()
    cluster.checks.true("the first node has a log", log_of(first))
    cluster.wait("all replicas have the same bytes", lambda: len(set(map(log_of, cluster.nodes))) == 1)


def arm64_takes_over_from_x86_64(cluster):
    replicate(cluster, MILLRACE, ARM64)


def x86_64_takes_over_from_arm64(cluster):
    replicate(cluster, ARM64, MILLRACE)


SITUATIONS = [directory_moves_on_cortex_a72, directory_moves_with_all_cpu_features,
              arm64_takes_over_from_x86_64, x86_64_takes_over_from_arm64]
run(lambda folder: play(SITUATIONS, folder))
