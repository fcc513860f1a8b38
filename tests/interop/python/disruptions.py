"""Stalled nodes and reset connections, which must not fence a healthy producer or broker.

usage: disruptions.py [SITUATION...]
"""

import contextlib
import select
import signal
import socket
import struct
import subprocess
import threading
import time

from broker import CACHE, INTEROP, java, run
from nodes import Cluster, Node, play

FIND_COORDINATOR, INIT_PRODUCER_ID, ADD_OFFSETS_TO_TXN = 10, 22, 25
COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, INVALID_PRODUCER_EPOCH = 15, 16, 47


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


class Connection:
    """Sends single requests, without the retries and the coordinator lookups of a client library."""

    def __init__(self, node: Node) -> None:
        self.socket = socket.create_connection(("127.0.0.1", node.port), timeout=60)
        self.input = self.socket.makefile("rb")

    def send(self, key: int, version: int, body: bytes) -> Connection:
        request = struct.pack(">hhi", key, version, 0) + string("disruptions") + body
        self.socket.sendall(struct.pack(">i", len(request)) + request)
        return self

    def receive(self) -> tuple[int, bytes]:
        """The error code after the throttle time, and the rest of the response."""
        response = self.input.read(int.from_bytes(self.input.read(4), "big"))
        return int.from_bytes(response[8:10], "big"), response[10:]


def begin_producer(it: Cluster, nodes: list[Node], name: str) -> tuple[Node, bytes]:
    """Initializes a transactional id. Returns its coordinator, and the encoded producer id and epoch."""
    found = []

    def is_initialized() -> bool:
        for node in nodes:
            connection = Connection(node)
            connection.send(FIND_COORDINATOR, 1, string(name) + b"\1").receive()
            error, producer = connection.send(INIT_PRODUCER_ID, 0, string(name) + struct.pack(">i", 60_000)).receive()
            if error == 0:
                found.append((node, producer))
                return True
        return False

    it.wait("a coordinator initializes the producer", is_initialized)
    return found[0]


def a_deposed_coordinator_does_not_fence_a_newer_epoch(it: Cluster) -> None:
    it.settings |= {"transaction.state.log.num.partitions": 1, "auto.leader.rebalance.enable": "false"}
    nodes = it.grow(3)
    deposed, old = begin_producer(it, nodes, "only")
    it.wait("the cluster can spare a node", lambda: all(node.get("/insync") for node in nodes))
    connection = Connection(deposed)
    connection.send(FIND_COORDINATOR, 1, string("group") + b"\0").receive()
    it.wait("the offsets topic exists", lambda: it.partitions("__consumer_offsets"))

    def add_offsets(connection: Connection, producer: bytes) -> Connection:
        return connection.send(ADD_OFFSETS_TO_TXN, 0, string("only") + producer + string("group"))

    # The response also shows that this node knows the offsets topic.
    unissued = old[:8] + struct.pack(">h", 99)
    it.wait("a wrong epoch fails", lambda: add_offsets(connection, unissued).receive()[0] == INVALID_PRODUCER_EPOCH)
    deposed.send(signal.SIGSTOP)
    others = [node for node in nodes if node is not deposed]
    it.wait("the coordinator is fenced", lambda: it.status(others[0])[deposed.id]["state"] == "fenced")
    successor, new = begin_producer(it, others, "only")
    # The request is waiting in the socket when the node resumes, and usually runs before the new metadata.
    add_offsets(connection, new)
    deposed.send(signal.SIGCONT)
    error, _ = connection.receive()
    it.checks.true(f"error {error} is retriable", error in (NOT_COORDINATOR, COORDINATOR_NOT_AVAILABLE))
    it.checks.equal("the old epoch", add_offsets(Connection(successor), old).receive()[0], INVALID_PRODUCER_EPOCH)

    # In the other order, the node knows the successor, and must not forward the request to it.
    it.wait("the node has the new metadata", lambda: all(node.get("/insync") for node in nodes))
    it.checks.equal("the error of a follower", add_offsets(connection, new).receive()[0], NOT_COORDINATOR)


def abort_after_commit(it: Cluster, program: list[str]) -> None:
    """The commit's marker waits for a stalled follower while the producer aborts its next transaction."""
    it.settings |= {
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "broker.session.timeout.ms": 60_000,
        "replica.lag.time.max.ms": 60_000,
    }
    nodes = it.grow(3)
    coordinator, _ = begin_producer(it, nodes, "t")
    controller = it.controller()
    follower = next(node for node in nodes if node not in (coordinator, controller))
    it.topic([coordinator, follower])
    command = ["timeout", "120", *program, coordinator.address, "t"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as puppet:

        def perform(*moves: str) -> None:
            for move in moves:
                print(f"only {move}", file=puppet.stdin, flush=True)
                it.checks.equal(move, puppet.stdout.readline().strip(), "ok")

        perform("begin", "write first")
        follower.send(signal.SIGSTOP)
        perform("commit")
        resume = threading.Timer(3, follower.send, [signal.SIGCONT])
        resume.start()
        perform("next", "send dropped", "abort")
        resume.join()
        perform("next", "write second", "commit")
    it.holds([b"first", b"second"])


def java_aborts_right_after_a_commit(it: Cluster) -> None:
    abort_after_commit(it, java(f"{INTEROP}/java/Puppet.java"))


def franz_go_aborts_right_after_a_commit(it: Cluster) -> None:
    abort_after_commit(it, [f"{CACHE}/go/puppet"])


class Proxy:
    """Forwards TCP connections to a node, which advertises the proxy's address."""

    def __init__(self, node: Node) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.resets: list[threading.Event] = []
        node.settings["advertised.listeners"] = f"PLAINTEXT://{self.address}"
        threading.Thread(target=self.accept, args=(node.port,), daemon=True).start()

    def accept(self, port: int) -> None:
        while True:
            client, _ = self.listener.accept()
            self.resets.append(threading.Event())
            threading.Thread(target=self.forward, args=(client, port, self.resets[-1]), daemon=True).start()

    @staticmethod
    def forward(client: socket.socket, port: int, reset: threading.Event) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
            peers = {client: server, server: client}
            for end in peers:
                # With a linger time of zero, close sends RST.
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            while not reset.is_set():
                for source in select.select(list(peers), [], [], 0.1)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data)

    def reset(self) -> None:
        for event in list(self.resets):
            event.set()


def a_reset_of_the_controllers_connections_fences_no_broker(it: Cluster) -> None:
    # A broker that waited for its next heartbeat to reconnect would miss the grace period.
    it.settings |= {
        "millrace.broker.reconnect.grace.ms": 3000,
        "broker.heartbeat.interval.ms": 30_000,
        "broker.session.timeout.ms": 120_000,
    }
    proxies = {node: Proxy(node) for node in (it.node(), it.node(), it.node())}
    first, *others = it.nodes
    it.start(first)
    for node in others:
        it.start(node, proxies[first])
    it.wait("the cluster can spare a node", lambda: all(node.get("/insync") for node in it.nodes))
    controller = it.controller()
    leader = next(node for node in it.nodes if node is not controller)
    it.topic([leader, controller])
    proxy = proxies[controller]
    for _ in range(2):
        accepted = len(proxy.resets)
        proxy.reset()
        time.sleep(5)
        it.checks.true("the brokers reconnect through the proxy", len(proxy.resets) > accepted)
    it.checks.equal("the leader", it.partitions()[0].leader, leader.id)
    it.checks.equal("the controller's elections", controller.metric("leader_elections_total"), 0)
    # A dead process is still replaced long before its session ends.
    leader.kill()
    it.await_leader(controller)


SITUATIONS = [
    a_deposed_coordinator_does_not_fence_a_newer_epoch,
    a_reset_of_the_controllers_connections_fences_no_broker,
    franz_go_aborts_right_after_a_commit,
    java_aborts_right_after_a_commit,
]

run(lambda directory: play(SITUATIONS, directory))
