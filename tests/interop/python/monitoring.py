"""The alert rules and the metrics under promtool, and the cluster as each node's admin port reports it.

usage: monitoring.py [SITUATION...]
"""

import json
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from broker import CACHE, INTEROP, run
from confluent_kafka import TopicPartition
from nodes import MILLRACE, Cluster, Node, numbers, play
from ports import free_port

PROMETHEUS = Path(CACHE, "prometheus/usr/bin/prometheus").resolve()
# Topics are tallied at the first of these intervals.
QUICK = {"log.flush.start.offset.checkpoint.interval.ms": 300, "millrace.group.metrics.interval.ms": 300}


def promtool(it: Cluster, *arguments: str | Path, text: str = "", status: int = 0) -> str:
    command = [PROMETHEUS.with_name("promtool"), *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    it.checks.equal(f"promtool {arguments}: {done.stdout}{done.stderr}", done.returncode, status)
    return done.stdout + done.stderr


def get(node: Node, path: str = "") -> dict[str, Any]:
    return json.loads(node.get(f"/cluster{path}") or "{}")


def values(node: Node, path: str, field: str) -> list[Any]:
    return [row[field] for row in get(node, path)["rows" if path else "nodes"]]


def total(nodes: list[Node], series: str) -> float:
    return sum(node.metric(series) or 0 for node in nodes)


def certificates(it: Cluster, days: int) -> dict[str, str]:
    """Creates a CA and a certificate, and returns the settings that use them."""
    path = f"{it.folder}/certs-{days}"
    subprocess.run([MILLRACE, "certs", "make", path, "--days", str(days)], check=True, capture_output=True)
    types = {"ssl.keystore.type": "PEM", "ssl.truststore.type": "PEM"}
    return types | {"ssl.keystore.location": f"{path}/broker.pem", "ssl.truststore.location": f"{path}/ca.pem"}


def serve(node: Node) -> None:
    """Starts a node whose settings name its listeners."""
    node.run("serve", "--data-dir", node.data, CLUSTER_ID="5L6g3nShT-eMCtK--X86sw")


def rules_pass_their_tests(it: Cluster) -> None:
    promtool(it, "test", "rules", f"{INTEROP}/alert_tests.yml")


def every_node_reports_the_cluster(it: Cluster) -> None:
    it.settings |= QUICK | {"millrace.shards": 2}
    nodes = it.grow(3)
    it.topic(nodes)
    it.topic(*[[node] for node in nodes], name="spread")
    it.write(numbers(0, 10))
    it.write(numbers(0, 10), name="spread", partitions=3)
    consumer = it.consumer()
    consumer.commit(offsets=[TopicPartition("spread", index, 4) for index in range(3)], asynchronous=False)
    consumer.close()
    leader = it.controller()
    for node in nodes:
        it.wait("the lag is complete", lambda node=node: values(node, "/groups", "lag") == [18])
        # https://github.com/provectus/kafka-ui/issues/4363
        expected = [other is leader for other in nodes]
        it.wait("the controller is marked", lambda node=node, to=expected: values(node, "", "controller") == to)
    # The coordinator has a replica of only one of these partitions.
    lags = [f'consumer_group_lag{{group="g",topic="spread",partition="{index}"}}' for index in range(3)]
    it.wait("the metrics have each lag", lambda: [total(nodes, series) for series in lags] == [6, 6, 6])
    # KIP-153: replication is not client traffic.
    size = Path(nodes[0].data, "t-0", f"{0:020}.log").stat().st_size
    names = [f'topic_{name}{{topic="t"}}' for name in ("bytes_in_total", "bytes_out_total", "size_bytes")]
    it.wait("replication is not counted", lambda: [total(nodes, name) for name in names] == [size, 0, 3 * size])
    it.wait("both sizes are shown", lambda: values(leader, "/topics?topic=t", "disk_bytes") == [3 * size])
    free, capacity = (leader.metric(f'log_dir_{name}_bytes{{path="{leader.data}"}}') for name in ("free", "capacity"))
    it.checks.true("the disk's space", 0 < free < capacity == shutil.disk_usage(leader.data).total)
    promtool(it, "check", "metrics", text=leader.get("/metrics"))

    # https://github.com/provectus/kafka-ui/issues/3416, https://github.com/redpanda-data/console/issues/2573
    survivor, other = (node for node in nodes if node is not leader)
    other.kill()
    it.wait("the rest of the lag is shown", lambda: values(survivor, "/offsets?sort=lag", "lag") == [6, 6, None])
    it.wait("one partition is offline", lambda: values(survivor, "/topics?topic=spread", "offline") == [1])
    it.wait("the broker is fenced", lambda: survivor.metric(f'broker_fenced{{broker="{other.id}"}}') == 1)
    leader.send(signal.SIGSTOP)
    it.wait("the quorum is lost", lambda: "reaches 1 of 3 voters" in str(get(survivor)["critical"]))
    it.wait("the metadata is corrected", lambda: values(survivor, "/topics?topic=spread", "offline") == [2])
    it.checks.equal("a leader", survivor.metric("quorum_has_leader"), 0)


def dedicated_roles_report_over_sasl_ssl(it: Cluster) -> None:
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required username="n" password="p" user_n="p";'
    port = free_port()
    it.settings |= QUICK | certificates(it, 3) | {
        "controller.quorum.voters": f"1@127.0.0.1:{port}",
        "controller.listener.names": "C",
        "inter.broker.listener.name": "B",
        "listener.security.protocol.map": "B:SASL_SSL,C:SASL_SSL",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.controller.protocol": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.b.plain.sasl.jaas.config": login,
        "listener.name.c.plain.sasl.jaas.config": login,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:n",
    }
    controller = it.node(**{"node.id": 1, "process.roles": "controller", "listeners": f"C://127.0.0.1:{port}"})
    broker = it.node(**{"node.id": 2, "process.roles": "broker", "listeners": f"B://127.0.0.1:{free_port()}"})
    for node in it.nodes:
        serve(node)
    for node in it.nodes:
        it.wait("both nodes report", lambda node=node: values(node, "", "state") == ["up", "up"])
        it.wait("the controller is known", lambda node=node: get(node)["controller"] == 1)
    expiry = broker.metric('certificate_expiry_timestamp_seconds{listener="B"}')
    # The three days of validity began yesterday.
    it.checks.equal("days until the expiry", round((expiry - time.time()) / 86400), 2)
    it.wait("the page warns", lambda: "certificate of node 1 expires" in str(get(broker)["warnings"]))
    promtool(it, "check", "metrics", text=broker.get("/metrics"))
    controller.kill()
    it.wait("the broker misses its controller", lambda: broker.metric("quorum_has_leader") == 0)


def a_rebalance_is_not_a_slow_request(it: Cluster) -> None:
    node = it.start(it.node(**{"group.initial.rebalance.delay.ms": 1000, "offsets.topic.replication.factor": 1}))
    it.topic([node])
    consumer = it.consumer()
    consumer.subscribe(["t"])
    it.wait("the consumer has joined", lambda: consumer.poll(0.1) is not None)
    consumer.close()
    joins = [row for row in json.loads(node.get("/slowest")) if row["api"] == "JoinGroup" and row["work_us"]]
    it.checks.equal("slow joins", joins, [])


SITUATIONS = [every_node_reports_the_cluster, dedicated_roles_report_over_sasl_ssl, rules_pass_their_tests,
              a_rebalance_is_not_a_slow_request]

if __name__ == "__main__":
    run(lambda folder: play(SITUATIONS, folder))
