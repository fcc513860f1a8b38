"""Tests `millrace-bench` with stock clients, consumer groups and faults, and the OpenMessaging Benchmark's settings.

usage: generators.py [SITUATION...]
"""

import itertools
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from broker import INTEROP, java, kafka_libs, run
from confluent_kafka import TopicPartition
from nodes import MILLRACE, Cluster, Node, numbers, play

BENCH = Path(MILLRACE).with_name("millrace-bench")
ONE_ROUND = "--warmup 0 --pairs 1 --duration 2"


def bench(*words: str) -> subprocess.CompletedProcess[str]:
    clients = {"KAFKA_HOME": os.path.dirname(kafka_libs()), "PYTHON": sys.executable}
    environment = os.environ | clients
    return subprocess.run([BENCH, *words], capture_output=True, text=True, timeout=240, env=environment, check=False)


def measure(it: Cluster, flags: str) -> Any:
    """Returns the first run of the JSON report, which must pass its integrity check."""
    path = Path(it.folder, "report.json")
    done = bench(*flags.split(), "--dir", it.folder, "--json", str(path))
    it.checks.equal(f"the status: {done.stderr}", done.returncode, 0)
    report = json.loads(path.read_text())[0]
    found = report["sides"][0]["runs"][0] if "sides" in report else report
    integrity = next(one for one in found["verdicts"] if one["about"] == "integrity")
    it.checks.equal(integrity["says"], integrity["state"], "Passed")
    return found


def consumer_perf(it: Cluster, node: Node, flags: str) -> list[dict[str, float]]:
    done = bench("consumer-perf", "--bootstrap-server", node.address, "--topic", "t", *flags.split())
    it.checks.equal(f"the status: {done.stderr}", done.returncode, 0)
    header, *rows = (line.split(", ")[2:] for line in done.stdout.splitlines())
    return [dict(zip(header, map(float, row), strict=True)) for row in rows]


def openmessaging_settings_run_on_three_nodes(it: Cluster) -> None:
    it.settings = {"replica.lag.time.max.ms": 30001, "broker.session.timeout.ms": 9001}
    it.grow(3)
    files = Path(INTEROP, "../../bench-harness/openmessaging")
    pairs = list(zip(sorted(files.glob("drivers/*")), itertools.cycle(sorted(files.glob("workloads/*")))))
    arguments = [it.config()["bootstrap.servers"], "5000", *itertools.chain(*pairs)]
    command = java(f"{INTEROP}/java/OpenMessaging.java", *arguments, heap="512m")
    done = subprocess.run(command, capture_output=True, text=True, timeout=400, check=False)
    it.checks.equal(f"verified runs: {done.stderr[-3000:]}", done.stdout.count("5000 records verified"), 4)


def stock_clients_consume_all_that_they_produce(it: Cluster) -> None:
    for client, records in [("librdkafka", 3001), ("java", 4001)]:
        found = measure(it, f"compare --target millrace --client {client} --rate 500 --consumers 2 {ONE_ROUND}")
        it.checks.equal("records and errors", (found["integrity"]["checked"], found["errors"]), (records, {}))
        it.checks.true("latency and CPU time", found["publish"]["p99"] > 0 and found["process"]["cpu_s"] > 0)


def a_cpu_quota_limits_the_broker(it: Cluster) -> None:
    found = measure(it, f"compare --target millrace --client librdkafka --cpu-quota 0.02 {ONE_ROUND}")
    it.checks.true(f"the CPU time: {found['process']}", 0 < found["process"]["cpu_s"] < 0.15)


def rejected_records_are_no_throughput(it: Cluster) -> None:
    # https://github.com/apache/kafka/pull/13404, https://github.com/confluentinc/librdkafka/issues/1550
    for client in ["librdkafka", "java"]:
        flags = f"--client {client} --rate 20 --consumers 0 --topic-config max.message.bytes=100 {ONE_ROUND}"
        done = bench("compare", "--target", "millrace", "--dir", it.folder, *flags.split())
        it.checks.true(f"it fails with the cause: {done}", done.returncode != 0 and "large" in done.stderr.lower())


def the_first_rebalance_is_not_fetch_time(it: Cluster) -> None:
    # https://github.com/apache/kafka/pull/8836, https://github.com/apache/kafka/pull/9598
    node = it.start(it.node(**{"group.initial.rebalance.delay.ms": 1500}))
    it.topic([node])
    it.write(numbers(0, 100))
    for flags in ["", "--show-detailed-stats --reporting-interval 1000"]:
        rows = consumer_perf(it, node, f"--num-records 100 --timeout 500 {flags}")
        it.checks.equal("records", rows[-1]["data.consumed.in.nMsg"], 100)
        it.checks.true(f"it includes the broker's delay: {rows}", sum(row["rebalance.time.ms"] for row in rows) > 1000)
        it.checks.true(f"no figure is negative: {rows}", all(min(row.values()) >= 0 for row in rows))


def a_group_is_shared_with_librdkafka(it: Cluster) -> None:
    node = it.start(it.node())
    it.topic([node], [node])
    it.write(numbers(0, 100), partitions=2)
    other = it.consumer(heartbeat_interval_ms=100)
    # Offsets outside the log are reset.
    other.commit(offsets=[TopicPartition("t", index, 5000) for index in range(2)], asynchronous=False)
    with ThreadPoolExecutor(1) as pool:
        rows = pool.submit(consumer_perf, it, node, "--group g --num-records 300 --timeout 60000")
        admin = it.admin()
        it.wait("the benchmark has committed", lambda: other.committed([TopicPartition("t", 0)], 5)[0].offset == 100)
        other.subscribe(["t"])
        it.wait("each has a partition", lambda: other.poll(0.1) is None and len(other.assignment()) == 1)
        it.write(numbers(100, 200), partitions=2)
        it.checks.equal("records", rows.result()[0]["data.consumed.in.nMsg"], 300)
    it.checks.equal("members that remain", len(admin.describe_consumer_groups(["g"])["g"].result().members), 1)
    other.close()


def a_group_rebalances_after_its_coordinator_is_killed(it: Cluster) -> None:
    # https://github.com/apache/kafka/pull/88
    nodes = it.grow(3)
    it.topic(*(nodes[index:] + nodes[:index] for index in range(3)))
    flags = "--topic t --rate 200 --warmup 0 --duration 12 --consumers 3 --threads 2 --fault rebalance"
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(measure, it, f"run --bootstrap {it.config()['bootstrap.servers']} {flags}")
        admin, consumer = it.admin(), it.consumer()
        it.wait("records arrive", lambda: consumer.get_watermark_offsets(TopicPartition("t", 0), 5)[1] > 0)
        group = admin.list_consumer_groups().result().valid[0].group_id
        coordinator = admin.describe_consumer_groups([group])[group].result().coordinator
        next(node for node in nodes if node.id == coordinator.id).kill()
        it.checks.true("the group has rebalanced", found.result()["totals"]["assignments"] > 0)


def run_injects_a_fault(it: Cluster) -> None:
    found = measure(it, "run --target millrace --fault kill --assignment group --rate 200 --warmup 0 --duration 3")
    it.checks.equal("events", [event["what"] for event in found["events"]][:2], ["Killed", "Answers"])


SITUATIONS = [
    openmessaging_settings_run_on_three_nodes, stock_clients_consume_all_that_they_produce,
    a_group_rebalances_after_its_coordinator_is_killed, a_cpu_quota_limits_the_broker,
    rejected_records_are_no_throughput, the_first_rebalance_is_not_fetch_time, a_group_is_shared_with_librdkafka,
    run_injects_a_fault,
]

run(lambda folder: play(SITUATIONS, folder))
