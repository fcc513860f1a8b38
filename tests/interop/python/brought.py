"""A secured `server.properties` as people bring it: `brought.py [lines] [matrix] [cluster]`.

- lines: it starts as it is; without any one of its lines the start is refused, some client is treated otherwise,
  or the log names it.
- matrix: each protocol with each mechanism, with and without a client's certificate, moves 2 MB there and back.
- cluster: three nodes of that file, which log in to each other by SCRAM, carry transactions and a group through a kill.

`MILLRACE` and `MILLRACE_ARGS` are as in `broker.py`.
"""

import itertools
import os
import signal
import subprocess
import sys

from confluent_kafka import Consumer, Producer, TopicPartition

from broker import INTEROP, Process, Steps, millrace_command, run, wait
from ports import free_port

MILLRACE = os.path.abspath(os.environ.get("MILLRACE") or f"{INTEROP}/../../target/debug/millrace")
MODULES = "org.apache.kafka.common.security"
PASSWORD = 'se;cr"et'
checks = Steps("brought")


def millrace(*words: str, text: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run([MILLRACE, *words], input=text, capture_output=True, text=True, timeout=90)


class Node:
    """A broker with a listener for its peers, one for passwords and one for certificates."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.at = {it: f"127.0.0.1:{free_port()}" for it in ("IN", "APP", "CERT")}
        listeners = ",".join(f"{it}://{address}" for it, address in self.at.items())
        self.lines = [
            f"listeners={listeners}",
            f"advertised.listeners={listeners.replace('127.0.0.1', 'localhost')}",
            "listener.security.protocol.map=IN:SASL_PLAINTEXT,APP:SASL_SSL,CERT:SSL",
            "inter.broker.listener.name=IN",
            "sasl.mechanism.inter.broker.protocol=SCRAM-SHA-512",
            "listener.name.in.sasl.enabled.mechanisms=SCRAM-SHA-512",
            f'listener.name.in.scram-sha-512.sasl.jaas.config={MODULES}.scram.ScramLoginModule required '
            'username="node" password="node";',
            "listener.name.app.sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
            f"listener.name.app.plain.sasl.jaas.config={MODULES}.plain.PlainLoginModule required \\\n"
            "  user_app=\"se;cr\\\\\"et\" user_ops='ops';",
            f"listener.name.app.scram-sha-512.sasl.jaas.config={MODULES}.scram.ScramLoginModule required;",
            "listener.name.cert.ssl.client.auth=required",
            "ssl.keystore.type=PKCS12",
            "ssl.keystore.location=certs/broker.p12",
            "ssl.keystore.password=changeit",
            "ssl.truststore.type=PEM",
            "ssl.truststore.location=certs/ca.pem",
            "ssl.principal.mapping.rules=RULE:^CN=([^,]+).*$/$1/L,DEFAULT",
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users=User:node;User:ops",
        ]

    def start(self, lines: list[str], *more: str) -> bool:
        """False if it has refused to."""
        with open(f"{self.name}.properties", "w") as file:
            print(*lines, sep="\n", file=file)
        arguments = ["serve", "--config", file.name, "--data-dir", self.name, "--admin=", *more]
        it = self.process = Process(self.name, millrace_command(arguments, [], program=MILLRACE), ".")
        wait(checks, "a start", lambda: "listening on" in it.errors(99) or not it.is_up())
        return it.is_up()

    def ask(self, line: str, user: str = "ops", password: str = "ops", text: str = "") -> str:
        """What a command prints; nothing if it fails. `client` shows a certificate."""
        if user == "client":
            at, own = "CERT", ["security.protocol=SSL", "ssl.keystore.type=PEM", "ssl.keystore.location=certs/client.pem"]
        else:
            at, own = "APP", ["security.protocol=SASL_SSL", f"sasl.username={user}", f"sasl.password={password}",
                              f"sasl.mechanism={'SCRAM-SHA-512' if user == 'node' else 'PLAIN'}"]
        own += ["ssl.truststore.type=PEM", "ssl.truststore.location=certs/ca.pem"]
        done = millrace(*line.split(), "-b", self.at[at], *(f"--property={it}" for it in own), text=text)
        return done.stdout if done.returncode == 0 else ""

    def do(self, *lines: str) -> None:
        for line in lines:
            checks.true(line, self.ask(line, text="node\n"))


def lines() -> None:
    node = Node("lines")
    checks.true("it starts as it is", node.start(node.lines))
    node.do("user create node --password-file -", "topic create apples", "topic create cherries",
            "acl allow app --consume apples", "acl allow client --consume cherries")

    def treatment() -> list[object]:
        users = [("ops", "ops"), ("node", "node"), ("app", PASSWORD), ("client", "")]
        told = [node.ask("topic list", *user) for user in users]
        return [[it for it in ("apples", "cherries") if it in text] for text in told] + [
            "localhost" in node.ask("cluster")]

    right = [["apples", "cherries"], ["apples", "cherries"], ["apples"], ["cherries"], True]
    checks.equal("who sees what", treatment(), right)
    said = node.process.errors(99)
    node.process.end()
    for line in node.lines:
        name, rest = line.split("=")[0], [it for it in node.lines if it != line]
        if node.start(rest) and treatment() == right:
            word = ".".join(name.split(".")[-3:])
            checks.true(f"the loss of {name} is told", word in node.process.errors(99) and word not in said)
        node.process.end()


def matrix() -> None:
    node, values = Node("matrix"), [os.urandom(50_000) for _ in range(40)]
    kinds = {"OPEN": "PLAINTEXT", "SAFE": "SSL", "CERT": "SSL", "IN": "SASL_PLAINTEXT", "APP": "SASL_SSL", "BOTH": "SASL_SSL"}
    node.at = {it: f"127.0.0.1:{free_port()}" for it in kinds}
    mechanisms = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]
    settings = [it for it in node.lines if it.startswith("ssl.")] + [
        "listeners=" + ",".join(f"{it}://{address}" for it, address in node.at.items()),
        "listener.security.protocol.map=" + ",".join(f"{it}:{kind}" for it, kind in kinds.items()),
        "sasl.enabled.mechanisms=" + ",".join(mechanisms),
        "listener.name.cert.ssl.client.auth=required", "listener.name.both.ssl.client.auth=required"]
    for it in ("in", "app", "both"):
        settings += [
            f"listener.name.{it}.plain.sasl.jaas.config={MODULES}.plain.PlainLoginModule required user_ops=ops user_node=node;",
            f"listener.name.{it}.oauthbearer.sasl.server.callback.handler.class="
            f"{MODULES}.oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler"]
    checks.true("six listeners", node.start(settings))
    node.do(*(f"user create node --password-file - --mechanism {it}" for it in mechanisms[1:3]))
    for (listener, kind), mechanism in itertools.product(kinds.items(), [None, *mechanisms]):
        if kind.startswith("SASL") != bool(mechanism):
            continue
        topic = f"{listener}-{mechanism}"
        config = {"bootstrap.servers": node.at[listener], "security.protocol": kind, "ssl.ca.location": "certs/ca.pem"}
        if listener in ("CERT", "BOTH"):
            config |= {"ssl.certificate.location": "certs/client.pem", "ssl.key.location": "certs/client.pem"}
        if mechanism == "OAUTHBEARER":
            config |= {"sasl.mechanism": mechanism, "enable.sasl.oauthbearer.unsecure.jwt": True,
                       "sasl.oauthbearer.config": "principal=node"}
        elif mechanism:
            config |= {"sasl.mechanism": mechanism, "sasl.username": "node", "sasl.password": "node"}
        node.do(f"topic create {topic} --partitions 1")
        producer = Producer(config)
        for value in values:
            producer.produce(topic, value)
        checks.equal(f"{topic}: unsent", producer.flush(60), 0)
        consumer = Consumer({**config, "group.id": topic, "enable.auto.commit": False, "fetch.wait.max.ms": 10})
        consumer.assign([TopicPartition(topic, 0, 0)])
        checks.true(f"{topic}: read back", [it.value() for it in consumer.consume(len(values), 60)] == values)
        consumer.close()
    node.process.end()


def cluster() -> None:
    nodes = [Node(f"node-{it}") for it in range(3)]
    few = ["offsets.topic.num.partitions=3", "transaction.state.log.num.partitions=3", "group.initial.rebalance.delay.ms=0"]
    checks.true("the first", nodes[0].start(nodes[0].lines + few))
    nodes[0].do("user create node --password-file -", "acl allow app --produce t --consume t --transactional-id t")
    for node in nodes[1:]:
        checks.true("another joins", node.start(node.lines + few, "--join", nodes[0].at["IN"]))
    for line in ("unfenced broker 2", "unfenced broker 3", "added voter 2", "added voter 3"):
        wait(checks, line, lambda: line in nodes[0].process.errors(999))
    wait(checks, "three replicas", lambda: nodes[0].ask("topic create t --partitions 3 --replication-factor 3"))
    config = {"bootstrap.servers": ",".join(it.at["APP"] for it in nodes), "security.protocol": "SASL_SSL", "log_level": 0,
              "ssl.ca.location": "certs/ca.pem", "sasl.mechanism": "PLAIN", "sasl.username": "app", "sasl.password": PASSWORD}
    for value in (b"first", b"second"):
        producer = Producer({**config, "transactional.id": "t"})
        producer.init_transactions(90)
        for text, end in ((b"aborted", producer.abort_transaction), (value, producer.commit_transaction)):
            producer.begin_transaction()
            for partition in range(3):
                producer.produce("t", text, partition=partition)
            producer.flush(90)
            end(90)
        consumer = Consumer({**config, "group.id": "t", "auto.offset.reset": "earliest", "enable.auto.commit": False})
        consumer.subscribe(["t"])
        checks.equal("the group goes on where it was", [it.value() for it in consumer.consume(3, 90)], [value] * 3)
        consumer.commit(asynchronous=False)
        consumer.close()
        nodes[1].process.end(signal.SIGKILL)


def main(folder: str) -> None:
    os.chdir(folder)
    millrace("certs", "make", "certs").check_returncode()
    for part in (lines, matrix, cluster):
        if part.__name__ in sys.argv[1:] or not sys.argv[1:]:
            part()
    checks.done()


run(main)
