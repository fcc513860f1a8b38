"""Runs the blocks of docs/RUNBOOKS.md as they are printed, each runbook on a cluster of its own.

usage: runbooks.py [RUNBOOK...]
A function is named after the heading of its runbook. It performs the steps that the page gives in prose, and returns
the node whose loss the cluster must then survive.
"""

import contextlib
import glob
import json
import os
import re
import shutil
import subprocess
import textwrap
from pathlib import Path
from string import Template

import survival
from broker import INTEROP, run
from nodes import MILLRACE, Cluster, Node, numbers, play
from ports import free_port

PAGE = Path(INTEROP, "../../docs/RUNBOOKS.md").read_text()
BLOCKS = {
    re.sub(r"\W+", "_", section.partition("\n")[0].lower()): [
        textwrap.dedent(block) for block in re.findall(r"```\w+\n(.*?) *```", section, re.DOTALL)
    ]
    for section in PAGE.split("\n## ")[1:]
}
PRELUDE = "set -eo pipefail\n"


class Runbook:
    """The blocks of one runbook, in their order."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.blocks = BLOCKS[name]
        self.unused = set(range(len(self.blocks)))
        # A runbook may change the records of the topic, the client settings that reach it, and what is mounted.
        self.records = numbers(0, 10)
        self.client = {}
        self.cleanup = contextlib.ExitStack()
        self.bin = Path(cluster.folder, "bin")
        self.bin.mkdir(exist_ok=True)
        if not (self.bin / "millrace").exists():
            (self.bin / "millrace").symlink_to(os.path.abspath(MILLRACE))

    def run(self, index, node, **variables):
        """Runs a shell block for a node, and returns its output."""
        self.unused.discard(index)
        environment = {
            **os.environ, "PATH": f"{self.bin}:{os.environ['PATH']}", "no_proxy": "127.0.0.1", "TOPIC": "t",
            "BOOTSTRAP": self.cluster.config()["bootstrap.servers"], "ID": str(node.id), "DIR": node.data,
            "ADMIN": f"127.0.0.1:{node.admin_port}", **variables,
        }
        command = ["timeout", "90", "bash", "-c", PRELUDE + self.blocks[index]]
        done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                              check=False)
        self.cluster.checks.equal(f"the status of\n{self.blocks[index]}{done.stdout}", done.returncode, 0)
        return done.stdout

    def settings(self, index, **variables):
        """Returns the settings of a properties block."""
        self.unused.discard(index)
        return dict(line.split("=", 1) for line in Template(self.blocks[index]).substitute(variables).splitlines())


def with_runbook(steps):
    def situation(it):
        book = Runbook(it, steps.__name__)
        with book.cleanup:
            survives_without(it, book, steps(it, book))
        it.checks.equal("the blocks that were not run", book.unused, set())

    situation.__name__ = steps.__name__
    return situation


def three_nodes(it, **config):
    """Starts three nodes with a replicated topic of ten records."""
    nodes = it.grow(3)
    it.topic(nodes, min_insync_replicas=2, **config)
    it.write(numbers(0, 10))
    return nodes


def survives_without(it, book, node):
    """The other nodes accept writes, have the earlier records, and can change the metadata."""
    config = it.config(**book.client)
    options = ["-b", config["bootstrap.servers"]]
    options += [f"--property={name}={value}" for name, value in config.items() if name.startswith(("security", "sasl"))]
    if authority := book.client.get("ssl_ca_location"):
        options += [f"--property=ssl.truststore.location={authority}"]
    millrace = survival.client(MILLRACE, *options)

    survival.check(millrace, node.id, node.kill)
    it.holds([*book.records, b"survival"], **book.client)
    millrace("topic create later --replication-factor 2")


def restart_or_upgrade_the_nodes(it, book):
    nodes = three_nodes(it)
    for node in nodes:
        it.checks.true("the node stops cleanly", node.stop())
        node.launch(*nodes)
        book.run(0, node)
        book.run(1, node)
    return nodes[0]


def turn_on_eligible_leader_replicas(it, book):
    # Without the feature, min.insync.replicas defaults to 1.
    it.settings["min.insync.replicas"] = 2
    first = three_nodes(it)[0]

    def level():
        features = json.loads(it.tool("feature", "list", "--json", at=first)[1])
        return next(row["level"] for row in features if row["feature"] == "eligible.leader.replicas.version")

    it.do("feature", "set", "eligible.leader.replicas.version=0", "--downgrade", "--execute")
    it.wait("the feature is off", lambda: level() == 0)
    book.run(0, first)
    it.wait("the feature is on", lambda: level() == 1)
    return first


def grow_from_one_node_to_three(it, book):
    first = it.add()
    it.topic([first])
    it.write(numbers(0, 10))
    for _ in range(2):
        it.start(it.node(), first)
    book.run(0, it.nodes[2])

    it.checks.true("the node stops cleanly", first.stop())
    first.launch(*it.nodes)
    Runbook(it, "restart_or_upgrade_the_nodes").run(0, first)
    return first


def replace_a_disk(it, book):
    first, second, _ = nodes = three_nodes(it)
    first.kill()
    first.wipe()
    first.launch(*nodes)
    it.wait("the node has an id", lambda: first.get("/readyz"))
    book.run(0, first)
    it.checks.equal("the node's id", first.id, 1)
    return second


def restore_a_node_from_a_backup(it, book):
    first, *others = nodes = three_nodes(it)
    it.checks.true("the node stops cleanly", first.stop())
    shutil.copytree(first.data, f"{first.data}.backup")
    it.start(first)
    it.write(numbers(10, 20))
    for node in nodes:
        node.kill()
    first.wipe()
    os.rename(f"{first.data}.backup", first.data)
    book.run(0, first)
    for node in (*others, first):
        node.launch(*nodes)
    book.records = numbers(0, 20)
    it.holds(book.records)
    it.await_whole()
    for node in nodes:
        it.checks.equal("the records that were replaced", book.run(1, node), "")
    stray = f"{first.data}/t-0.{'0' * 32}-stray"
    shutil.copytree(f"{first.data}/t-0", stray, ignore=shutil.ignore_patterns("*.tmp"))
    it.checks.true("a stray directory is printed", "19" in book.run(1, first))
    shutil.rmtree(stray)
    return others[0]


def recover_from_the_loss_of_the_majority(it, book):
    *lost, survivor = nodes = three_nodes(it)
    for node in nodes:
        node.kill()
    for node in lost:
        node.wipe()
    book.run(0, survivor)
    book.run(1, survivor)
    survivor.launch(*nodes)
    it.wait("the survivor serves", lambda: survivor.get("/readyz"))
    book.run(2, survivor)
    it.holds(numbers(0, 10))
    for node in lost:
        node.launch(*nodes)
    book.run(3, survivor)
    return survivor


def move_the_nodes_to_new_addresses(it, book):
    nodes = three_nodes(it)
    for node in nodes:
        node.kill()
        node.port = free_port()
    for node in nodes:
        node.launch(*nodes)
    status = book.run(0, nodes[0])
    it.checks.true(f"the status has the new addresses: {status}", all(node.address in status for node in nodes))
    return nodes[1]


def remove_a_node(it, book):
    first = three_nodes(it)[0]
    it.grow(4)
    book.run(0, first)
    it.checks.true("the node stops cleanly", first.stop())
    book.run(1, first)
    it.nodes.remove(first)
    it.wait("the other nodes vote", lambda: it.voters() == {2, 3, 4})
    return it.nodes[0]


def change_to_tls_between_the_nodes(it, book):
    nodes = three_nodes(it)
    certs = f"{it.folder}/certs"
    subprocess.run([MILLRACE, "certs", "make", certs], capture_output=True, check=True)
    tls = {node: f"127.0.0.1:{free_port()}" for node in nodes}
    restart = Runbook(it, "restart_or_upgrade_the_nodes")
    for index in range(3):
        for node in nodes:
            it.checks.true("the node stops cleanly", node.stop())
            node.settings |= book.settings(
                index, PLAIN_ADDRESS=node.address, TLS_ADDRESS=tls[node], TLS_NODES=",".join(tls.values()), CERTS=certs
            )
            node.run("--data-dir", node.data)
            restart.run(0, node)
    addresses = ",".join(tls.values())
    book.client = {"bootstrap_servers": addresses, "security_protocol": "SSL", "ssl_ca_location": f"{certs}/ca.pem"}
    return nodes[0]


def change_the_scram_password_of_the_nodes(it: Cluster, book: Runbook) -> Node:
    mechanism = "SCRAM-SHA-256"
    it.settings |= {
        "inter.broker.listener.name": "SASL_PLAINTEXT", "sasl.enabled.mechanisms": mechanism,
        "sasl.mechanism.inter.broker.protocol": mechanism}
    first, *others = nodes = [it.node() for _ in range(3)]
    internal = {node: f"127.0.0.1:{free_port()}" for node in nodes}
    config = Path(it.folder, "nodes.properties")
    for node in nodes:
        # Only a change in a file is visible to a running node.
        node.arguments = ["--config", str(config)]
        node.listen = f"PLAINTEXT://{node.address},SASL_PLAINTEXT://{internal[node]}"

    def log_in_as(user: str) -> None:
        module = "org.apache.kafka.common.security.scram.ScramLoginModule"
        config.write_text(f'sasl.jaas.config={module} required username="{user}" password="{user}-secret";')

    def create(user: str) -> None:
        password = Path(it.folder, "password")
        password.write_text(f"{user}-secret")
        book.run(0, first, NEW=user, MECHANISM=mechanism, PASSWORD_FILE=str(password))

    def restart(node: Node) -> None:
        it.checks.true("the node stops cleanly", node.stop())
        Runbook(it, "restart_or_upgrade_the_nodes").run(0, node.launch())

    def reports(*texts: str) -> bool:
        _, report = it.tool("doctor")
        return all(text in report for text in texts)

    log_in_as("old")
    it.start(first)
    create("old")
    for node in others:
        node.settings["millrace.join"] = internal[first]
        it.start(node)
    it.topic(it.grow(3))
    it.write(numbers(0, 10))

    create("new")
    log_in_as("new")
    it.wait("doctor finds that step 2 is missing", lambda: reports("[restart-would-fail]", "millrace.node.principals"))

    log_in_as("old")
    for node in nodes:
        node.settings |= book.settings(1, OLD="old", NEW="new")
        restart(node)

    log_in_as("new")
    it.wait("doctor accepts the new user", lambda: not reports("[restart-would-fail]"))
    for node in nodes:
        restart(node)
    book.run(2, first, OLD="old")

    # The listener without a login has only served the commands above.
    for node in nodes:
        del node.settings["millrace.node.principals"]
        node.listen = f"SASL_PLAINTEXT://{internal[node]}"
        restart(node)
    book.client = {"bootstrap_servers": ",".join(internal.values()), "security_protocol": "SASL_PLAINTEXT",
                   "sasl_mechanism": mechanism, "sasl_username": "new", "sasl_password": "new-secret"}
    return it.controller()


def free_a_full_disk(it, book):
    it.settings |= {"log.retention.check.interval.ms": 200, "log.initial.task.delay.ms": 0}
    first, second, third = nodes = [it.node() for _ in range(3)]
    os.mkdir(third.data)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "none", third.data], check=True)
    book.cleanup.callback(subprocess.run, ["umount", "--lazy", third.data], check=True)
    for node in nodes:
        node.settings["millrace.wal.bytes"] = 0
    it.start(first)
    for node in (second, third):
        it.start(node, first)
    it.topic(nodes, min_insync_replicas=2, segment_bytes=1 << 20)
    it.write([bytes(100_000)] * 600)
    it.wait("the full node has left the ISR", lambda: third.id not in it.partitions()[0].isrs)
    it.checks.true("the topic is the largest", book.run(0, third).endswith("/t-0/\n"))
    book.run(1, third, BYTES=str(4 << 20))
    it.await_whole()

    it.do("config", "delete", "--topic", "t", "retention.bytes", "file.delete.delay.ms")
    # Retention may still be deleting records, so the test cannot know which remain.
    it.do("topic", "trim", "t", "--before", "end", "--execute")
    book.records = []
    return first


def replace_a_corrupt_replica(it, book):
    first = three_nodes(it)[0]
    (segment,) = glob.glob(f"{first.data}/t-0/*.log")
    intact = Path(segment).read_bytes()
    book.run(0, first)
    it.checks.true("the node stops cleanly", first.stop())
    Path(segment).write_bytes(intact[:-1] + b"\xff")
    book.run(1, first, PARTITION="0")
    it.start(first)
    it.await_whole()
    it.checks.equal("the new copy", Path(segment).read_bytes(), intact)
    return it.nodes[1]


# A runbook without a function of its name is an error.
run(lambda folder: play([with_runbook(globals()[name]) for name in BLOCKS], folder))
