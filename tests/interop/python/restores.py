"""Restores each kind of deployment from a directory store, with the nodes' own settings.

usage: restores.py [SITUATION...]
"""

import json
from pathlib import Path
from typing import Any

from broker import run
from nodes import Cluster, Node, numbers, play
from ports import free_port
from tiered import SETTINGS, await_upload, command, ends, fails, tier

RECORDS = numbers(0, 100)
OLD_ID = "AAAAAAAAAAAAAAAAAAABAA"


def create(cluster: Cluster, *ids: int) -> list[Node]:
    store = Path(cluster.folder, "store")
    cluster.settings |= SETTINGS | {"millrace.tier.url": store.as_uri(), "millrace.shards": 1}
    return [cluster.node(**{"node.id": node_id}) for node_id in ids]


def give_roles(nodes: list[Node], roles: list[str]) -> None:
    """Configures the nodes as Apache Kafka's, with static voters."""
    voters = []
    for node, role in zip(nodes, roles, strict=True):
        listeners = [f"PLAINTEXT://{node.address}"] if "broker" in role else []
        if "controller" in role:
            address = f"127.0.0.1:{free_port()}"
            listeners.append(f"CONTROLLER://{address}")
            voters.append(f"{node.settings['node.id']}@{address}")
        node.settings |= {"process.roles": role, "listeners": ",".join(listeners)}
    for node in nodes:
        node.settings |= {"controller.quorum.voters": ",".join(voters), "controller.listener.names": "CONTROLLER"}


def launch(nodes: list[Node], cluster_id: str) -> None:
    for node in nodes:
        defaults = {"listeners": f"PLAINTEXT://{node.address}", "log.dirs": node.data}
        node.run("serve", defaults=defaults, CLUSTER_ID=cluster_id)


def fill(cluster: Cluster, brokers: list[Node], cluster_id: str = OLD_ID) -> None:
    launch(cluster.nodes, cluster_id)
    cluster.wait("the brokers serve", lambda: all(node.get("/insync") for node in brokers))
    cluster.topic(brokers, remote_storage_enable="true")
    cluster.topic(brokers, name="table", cleanup_policy="compact")
    for topic in "t", "table":
        cluster.write(RECORDS, name=topic, key=b"key")
        await_upload(cluster, [len(RECORDS)], topic)


def restore(cluster: Cluster, first: Node, *options: str) -> dict[str, Any]:
    for node in cluster.nodes:
        node.kill()
        node.wipe()
    return tier(cluster, "restore", "--take-over", "--data-dir", first.data, *options)


def check_restored(cluster: Cluster, brokers: list[Node]) -> None:
    cluster.wait("the brokers are in sync", lambda: all(node.get("/insync") for node in brokers))
    cluster.wait("each has a replica", lambda: set(cluster.partitions()[0].isrs) == {node.id for node in brokers})
    cluster.holds(RECORDS, name="table")
    cluster.write([b"new"])
    cluster.holds([*RECORDS, b"new"])
    await_upload(cluster, [len(RECORDS) + 1])


def last_node_of_a_join_list(cluster: Cluster) -> None:
    nodes = sorted(create(cluster, 0, 7, 20), key=lambda node: node.port)
    for node in nodes:
        node.settings["millrace.join"] = ",".join(other.address for other in nodes)
    fill(cluster, nodes, "")

    restore(cluster, nodes[2])
    launch(nodes[:2], "")
    cluster.wait("the founder waits", lambda: "has started with an empty data directory" in nodes[0].said())
    launch(nodes[2:], "")
    check_restored(cluster, nodes)


def empty_static_voters_start_first(cluster: Cluster) -> None:
    nodes = create(cluster, 11, 12, 13)
    give_roles(nodes, ["broker,controller"] * 3)
    fill(cluster, nodes)

    cluster_id = restore(cluster, nodes[2])["cluster_id"]
    launch(nodes[:2], cluster_id)
    cluster.wait("the empty voters wait", lambda: all("this empty voter waits" in node.said() for node in nodes[:2]))
    launch(nodes[2:], cluster_id)
    check_restored(cluster, nodes)


def dedicated_controllers_with_a_dynamic_quorum(cluster: Cluster) -> None:
    """The brokers' files alone have the retention, and the new brokers have other ids."""
    nodes = create(cluster, 100, 101, 5, 6)
    give_roles(nodes, ["controller", "controller", "broker", "broker"])
    brokers = nodes[2:]
    for broker in brokers:
        broker.settings["log.retention.ms"] = 987654321
    fill(cluster, brokers)

    cluster_id = restore(cluster, brokers[0], "--controller-dir", nodes[1].data, "--node-ids=9,3")["cluster_id"]
    for broker, node_id in zip(brokers, [9, 3], strict=True):
        broker.settings |= {"node.id": node_id, "log.retention.ms": 1}
    for node in nodes:
        servers = ",".join(voter.split("@")[1] for voter in node.settings.pop("controller.quorum.voters").split(","))
        node.settings["controller.quorum.bootstrap.servers"] = servers
    nodes[0].settings["controller.quorum.auto.join.enable"] = "true"
    launch(nodes, cluster_id)
    check_restored(cluster, brokers)
    cluster.wait("both controllers vote", lambda: "quorum voters: 101, 100" in nodes[1].said()
                 or "quorum voters: 100, 101" in nodes[1].said())
    cluster.checks.true("the retention is back", "987654321" in cluster.tool("topic", "describe", "t")[1])


def rehearsal_and_replacement(cluster: Cluster) -> None:
    (live,) = create(cluster, 4)
    fill(cluster, [live])
    backup = json.loads(command(cluster, "backups").stdout)[-1]["backup"]
    drill = cluster.node()
    arguments = ["restore", "--data-dir", drill.data]
    fails(cluster, "tier backups", *arguments, "--rehearse", "--backup=7-7")
    plan = tier(cluster, *arguments, "--take-over", "--dry-run")
    cluster.checks.equal("the plan", (ends(plan), plan["generation"], Path(drill.data).exists()), ([100], 0, False))

    report = tier(cluster, *arguments, "--rehearse", "--topic=t", f"--backup={backup}")
    cluster.checks.equal("the other topic", ends(report, "table"), [])
    cluster.write([b"later"])
    await_upload(cluster, [len(RECORDS) + 1])
    cluster.start(drill)
    cluster.holds(RECORDS, bootstrap_servers=drill.address)
    drill.kill()
    drill.wipe()

    tier(cluster, *arguments, "--take-over")
    cluster.write([b"lost"])
    cluster.wait("the old cluster is replaced", lambda: live.metric("tier_replaced") and not live.get("/readyz"))


SITUATIONS = [
    last_node_of_a_join_list, empty_static_voters_start_first, dedicated_controllers_with_a_dynamic_quorum,
    rehearsal_and_replacement,
]

if __name__ == "__main__":
    run(lambda folder: play(SITUATIONS, folder))
