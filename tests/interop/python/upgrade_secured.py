"""Takes three nodes with TLS, SCRAM logins and ACLs from OLD_MILLRACE to MILLRACE, back, and forward again, under load.

The load and its checks are those of upgrade.py. Its user has only the ACLs that it needs. After each restart, both
checks of the runbook must pass, and the node must still refuse a wrong password and a user without ACLs.
`tests/interop/upgrade.sh --secured` builds the old version and runs this.
"""

import subprocess
from pathlib import Path
from typing import Any

from broker import run
from confluent_kafka.admin import AdminClient
from nodes import MILLRACE, Cluster, Node, play
from ports import free_port
from upgrade import OLD, Load, create_topics, roll, verify

SCRAM = "SCRAM-SHA-512"
MODULES = "org.apache.kafka.common.security"
SETTINGS = {
    "listener.security.protocol.map": "CLIENT:SASL_SSL,INTERNAL:SASL_SSL",
    "inter.broker.listener.name": "INTERNAL",
    "sasl.mechanism.inter.broker.protocol": SCRAM,
    "listener.name.internal.sasl.enabled.mechanisms": SCRAM,
    "listener.name.internal.scram-sha-512.sasl.jaas.config":
        f'{MODULES}.scram.ScramLoginModule required username="node" password="node-secret";',
    # SCRAM users are stored in the cluster, so a PLAIN user creates them.
    "listener.name.client.sasl.enabled.mechanisms": f"{SCRAM},PLAIN",
    "listener.name.client.scram-sha-512.sasl.jaas.config": f"{MODULES}.scram.ScramLoginModule required;",
    "listener.name.client.plain.sasl.jaas.config":
        f'{MODULES}.plain.PlainLoginModule required user_setup="setup-secret";',
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:node;User:setup;User:admin",
    "ssl.keystore.type": "PEM",
    "ssl.truststore.type": "PEM",
    "transaction.state.log.num.partitions": 3,
}


class SecuredCluster(Cluster):
    """Producers and consumers log in as `app`, and administration as `admin`."""

    def login(self, user: str) -> dict[str, str]:
        return {
            "security.protocol": "SASL_SSL", "ssl.ca.location": f"{self.folder}/certs/ca.pem",
            "sasl.mechanism": "PLAIN" if user == "setup" else SCRAM,
            "sasl.username": user, "sasl.password": f"{user}-secret",
        }

    def config(self, **more: Any) -> dict[str, Any]:
        return super().config(**more) | self.login("app")

    def admin(self, **more: Any) -> AdminClient:
        return AdminClient(self.config(**more) | self.login("admin"))

    def tool(self, *arguments: object, at: Node | None = None, user: str = "admin", **changes: str) -> tuple[int, str]:
        settings = self.login(user) | changes
        # The command takes Java's names for the trust store, and the library librdkafka's.
        settings |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": settings.pop("ssl.ca.location")}
        properties = [f"--property={name}={value}" for name, value in settings.items()]
        return super().tool(*arguments, *properties, at=at)

    def start_old_nodes(self) -> None:
        certificates = Path(self.folder, "certs")
        subprocess.run([OLD, "certs", "make", certificates, "--host", "127.0.0.1"], check=True, capture_output=True)
        self.settings = SETTINGS | {
            "ssl.keystore.location": certificates / "broker.pem", "ssl.truststore.location": certificates / "ca.pem"}

        internal = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for address in internal:
            node = self.node()
            node.program = OLD
            node.listen = f"CLIENT://{node.address},INTERNAL://{address}"

        first, *others = self.nodes
        self.start(first)
        for user in ("node", "admin", "app", "guest"):
            password = Path(self.folder, "password")
            password.write_text(f"{user}-secret")
            status, output = self.tool("user", "create", user, "--password-file", password, user="setup")
            self.checks.equal(f"the creation of {user}: {output}", status, 0)

        for node in others:
            node.settings["millrace.join"] = internal[0]
            self.start(node)
        self.wait("three nodes vote", lambda: len(self.voters()) == 3)

    def check_after_restart(self) -> None:
        self.do("doctor", "--wait", 60)
        for node in self.nodes:
            status, output = self.tool("topic", "list", at=node, user="app", **{"sasl.password": "wrong"})
            self.checks.true(f"a wrong password is refused: {output}", status != 0 and "invalid credentials" in output)
            status, output = self.tool("topic", "describe", "plain", at=node, user="guest")
            self.checks.true(f"a user without ACLs is refused: {output}", status != 0 and "acl allow" in output)


def secured_rolling_upgrade(cluster: SecuredCluster) -> None:
    cluster.start_old_nodes()
    for topic in create_topics(cluster):
        cluster.do("acl", "allow", "app", "--produce", topic, "--transactional-id", "upgrade")
        cluster.do("acl", "allow", "app", "--consume", topic, "--group", "g")
    for node in cluster.nodes:
        cluster.wait(
            "the last ACL has arrived",
            lambda node=node: cluster.tool("consume", "transactional", at=node, user="app")[0] == 0,
        )

    load = Load(cluster)
    load.wait("transactions commit", lambda: load.committed)
    for program in (MILLRACE, OLD, MILLRACE):
        roll(cluster, load, program, cluster.check_after_restart, has_gate=True)
    load.finish()
    verify(cluster, load)


if __name__ == "__main__":
    run(lambda folder: play([secured_rolling_upgrade], folder, kind=SecuredCluster))
