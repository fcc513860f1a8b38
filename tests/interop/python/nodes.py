"""Millrace nodes that join each other, for scripts that do things to a cluster. See `broker.py` for the environment."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from broker import MILLRACE, Process, Steps, millrace_command, wait
from ports import free_port

SETTINGS = {
    "broker.session.timeout.ms": 3000, "broker.heartbeat.interval.ms": 500, "replica.lag.time.max.ms": 2000,
    "group.initial.rebalance.delay.ms": 0, "offsets.topic.num.partitions": 3, "log.cleaner.backoff.ms": 100,
}


class Node:
    """A folder and ports, and the process that has them for now."""

    def __init__(self, cluster, **settings):
        self.port, self.admin_port = free_port(), free_port()
        self.folder = cluster.folder
        self.data = os.path.join(cluster.folder, f"node-{self.port}")
        self.settings = {**SETTINGS, **cluster.settings, **settings}
        # What its command line begins with.
        self.wrapper = []
        self.program = MILLRACE
        self.arguments = []
        # Its listeners, if it has more than `address`.
        self.listen = None
        self.process = None

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    @property
    def id(self):
        with open(f"{self.data}/meta.properties") as lines:
            return next(int(it.partition("=")[2]) for it in lines if it.startswith("node.id="))

    def launch(self, *joins):
        """Starts it, to join these nodes if any."""
        command = ["cluster", "join", ",".join(it.address for it in joins)] if joins else ["serve"]
        return self.run(*command, "--listen", self.listen or self.address, "--data-dir", self.data)

    def run(self, *arguments: str, defaults: dict[str, str] | None = None, **variables: str):
        """Starts it with only these arguments, its admin port and its settings, which override the defaults."""
        settings = [f"{name}={value}" for name, value in ((defaults or {}) | self.settings).items()]
        admin = ["--admin", f"127.0.0.1:{self.admin_port}"]
        command = millrace_command([*arguments, *admin], settings, *self.arguments, program=self.program)
        self.process = Process(f"node-{self.port}", [*self.wrapper, *command], self.folder, env=os.environ | variables)
        return self

    def get(self, path):
        """What its admin port says, or nothing unless it is well."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            return opener.open(f"http://127.0.0.1:{self.admin_port}{path}", timeout=2).read().decode()
        except OSError:
            return ""

    def metric(self, name):
        values = [it.split()[-1] for it in self.get("/metrics").splitlines() if it.split()[0] == f"millrace_{name}"]
        return float(values[0]) if values else None

    def said(self):
        return self.process.errors(200)

    def kill(self):
        self.process.end(signal.SIGKILL)

    def stop(self):
        """True if it has ended well within 30 s."""
        return self.process.end(seconds=30) and self.process.process.returncode == 0

    def send(self, number):
        self.process.send(number)

    def wipe(self):
        shutil.rmtree(self.data)


class Cluster:
    """The nodes of one situation, and clients for its one topic."""

    def __init__(self, folder, name):
        self.folder = os.path.join(folder, name)
        os.mkdir(self.folder)
        self.checks = Steps(name)
        self.settings = {}
        self.nodes = []

    def wait(self, what, done, seconds=60):
        """Until `done()`; what a client raises meanwhile counts as "not yet"."""
        def is_done():
            try:
                return done()
            except (KafkaException, KeyError):
                return False
        wait(self.checks, what, is_done, seconds)

    def node(self, **settings):
        self.nodes.append(Node(self, **settings))
        return self.nodes[-1]

    def start(self, node, *joins):
        node.launch(*joins)
        # /insync would also wait for the nodes that a situation keeps down.
        self.wait(f"{node.address} is in sync", lambda: node.get("/readyz") and node.metric("replicas_out_of_sync") == 0
                  and node.metric("partitions_offline") == 0)
        return node

    def add(self, shards=None, wrapper=()):
        """Starts one more node with so many shards, which joins the first if there is one."""
        node = self.node(**({"millrace.shards": shards} if shards else {}))
        node.wrapper = list(wrapper)
        return self.start(node, *self.nodes[:-1][:1])

    def grow(self, count):
        """Adds nodes until there are so many, and three of them vote. Returns all."""
        while len(self.nodes) < count:
            self.start(self.node(**{"broker.rack": f"r{len(self.nodes) + 1}"}), *self.nodes[:-1][:1])
        if count >= 3:
            self.wait("three vote", lambda: len(self.voters()) == 3)
        return self.nodes

    def config(self, **more):
        up = [it.address for it in self.nodes if it.process and it.process.is_up()]
        settings = {name.replace("_", "."): value for name, value in more.items()}
        return {"bootstrap.servers": ",".join(up), "log_level": 0, "reconnect.backoff.max.ms": 500,
                # librdkafka would wait five minutes for a leader that it has never reached.
                "topic.metadata.refresh.interval.ms": 500, **settings}

    def admin(self, **more):
        return AdminClient(self.config(**more))

    def tool(self, *arguments, at=None):
        """Runs `millrace`; returns its status, and all that it has said."""
        bootstrap = at.address if at else self.config()["bootstrap.servers"]
        done = subprocess.run([MILLRACE, *map(str, arguments), "-b", bootstrap], capture_output=True, text=True, timeout=90)
        return done.returncode, done.stdout + done.stderr

    def do(self, *arguments):
        status, said = self.tool(*arguments)
        self.checks.equal(f"the status of {arguments}: {said}", status, 0)

    def status(self, at=None):
        """The rows of `millrace cluster status`, by broker."""
        status, said = self.tool("cluster", "status", "--json", at=at)
        # Warnings may follow the JSON.
        return {row["broker"]: row for row in json.JSONDecoder().raw_decode(said)[0]} if status == 0 else {}

    def voters(self):
        return {id for id, row in self.status().items() if row["quorum"]}

    def controller(self):
        def claiming():
            return [it for it in self.nodes if it.process.is_up() and it.metric("active_controller")]
        found = []
        self.wait("one node controls", lambda: found.append(claiming()) or len(found[-1]) == 1)
        return found[-1][0]

    def topic(self, *replicas, name="t", **config):
        """Makes a topic with a partition for each list of nodes."""
        config = {key.replace("_", "."): str(value) for key, value in config.items()}
        assignment = [[node.id for node in some] for some in replicas]
        admin = self.admin()
        admin.create_topics([NewTopic(name, len(replicas), replica_assignment=assignment, config=config)])[name].result(30)

    def partitions(self, name="t", **more):
        topic = self.admin(**more).list_topics(timeout=3).topics[name]
        return [topic.partitions[index] for index in sorted(topic.partitions)]

    def await_whole(self):
        self.wait("all replicas are in sync", lambda: all(sorted(it.isrs) == sorted(it.replicas) for it in self.partitions()))

    def await_leader(self, node):
        self.wait(f"{node.id} leads", lambda: self.partitions()[0].leader == node.id)

    def write(self, values, name="t", key=None, partitions=1, **more):
        """To each of the first partitions, with acks=all. Returns the acknowledged messages."""
        producer, reports = Producer(self.config(enable_idempotence=True, **more)), []
        for value, partition in itertools.product(values, range(partitions)):
            producer.produce(name, value, key, partition=partition, on_delivery=lambda *report: reports.append(report))
        producer.flush(60)
        self.checks.equal("what came of the records", [error for error, _ in reports], [None] * len(values) * partitions)
        return [message for _, message in reports]

    def consumer(self, **more):
        return Consumer(self.config(**{
            "group_id": "g", "enable_auto_commit": False, "auto_offset_reset": "earliest", "enable_partition_eof": True,
            "fetch_wait_max_ms": 50, **more}))

    def messages(self, name="t", partition=0, **more):
        """All up to the end that a new reader is told."""
        consumer, found, deadline = self.consumer(**more), [], time.time() + 5
        consumer.assign([TopicPartition(name, partition, 0)])
        while time.time() < deadline:
            message = consumer.poll(1)
            if message is not None and message.error() is None:
                found.append(message)
                deadline = time.time() + 5
            elif message is not None and message.error().code() == KafkaError._PARTITION_EOF:
                consumer.close()
                return found
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"no end of {name}-{partition} after {len(found)} records"))

    def holds(self, values, **more):
        """A new leader may not know at once how much is committed."""
        self.wait(f"{len(values)} records are there", lambda: [it.value() for it in self.messages(**more)] == values)


def numbers(first, end):
    return [b"%d" % number for number in range(first, end)]


def play(situations, folder, at_once=3, kind=Cluster):
    """Plays those that the command line names, or all, each with nodes of its own."""

    def play_one(situation):
        it = kind(folder, situation.__name__)
        try:
            situation(it)
            return it.checks.count
        except Exception:
            logs = "".join(f"--- {node.address}\n{node.process.errors(8)}" for node in it.nodes if node.process)
            print(f"=== {situation.__name__}\n{logs}{traceback.format_exc()}", file=sys.stderr)
            return None
        finally:
            for node in it.nodes:
                if node.process:
                    node.kill()

    chosen = [it for it in situations if it.__name__ in sys.argv[1:] or len(sys.argv) == 1]
    with ThreadPoolExecutor(at_once) as pool:
        counts = list(pool.map(play_one, chosen))
    failed = [it.__name__ for it, count in zip(chosen, counts) if count is None]
    Process.running.clear()
    assert chosen and not failed, failed
    print(f"{len(chosen)} situations: {sum(counts)} comparisons equal")
