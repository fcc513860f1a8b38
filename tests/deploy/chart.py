"""The chart's scenarios. They follow the procedures of docs/KUBERNETES.md."""

import functools
import json
import re
import socket
import ssl
from pathlib import Path

import survival
from control import CHART, KUBECONFIG, NODES, ZONE, certificate
from host import WORK, get, refused, run, step, until
from load import Load
from release import Release


def single() -> None:
    step("one node, with the variables of a Service named kafka, a CPU limit and two disks")
    release = Release("single")
    links = [{"name": name, "value": "tcp://10.96.0.9:9092"} for name in ["KAFKA_PORT", "MILLRACE_PORT_9092_TCP"]]
    config = release.values["config"] | {"log.retention.bytes": 107374182400}
    resources = {"limits": {"cpu": 2.5}}
    release.upgrade(replicas=1, extraEnv=links, config=config, resources=resources, persistence={"disks": 2})
    release.wait()
    load = Load(release.host)
    assert "\nmillrace_shards 3\n" in release.pod(0).admin("/metrics")[1]
    assert "107374182400" in release.millrace("config describe --broker 0")
    log = release.pod(0).log.read_text()
    assert "driver: epoll" in log and "_PORT" not in log, log
    disks = [Path(source) for source, target, _ in release.pod(0).mounts if target.startswith("/data")]
    assert [any(disk.glob("load-*")) for disk in disks] == [True, True]
    assert release.open_ports() == {9092}

    step("an invalid or misspelled setting changes neither the ConfigMap nor the StatefulSet")
    for name, value, message in [("num.partitions", "many", "num.partitions"),
                                 ("millrace.durabilty", "group-commit", "did you mean millrace.durability?")]:
        refused("pre-upgrade", release.upgrade, config=config | {name: value})
        assert message in release.check_log()
        assert f"{name}={value}" not in json.dumps(release.call("GET", f"{release.core}/configmaps/{release.name}"))
    refused("persistence.disks must stay 2", release.upgrade, persistence={"disks": 1})
    release.upgrade(networkPolicy={"enabled": False})
    assert release.call("GET", release.set)["metadata"]["generation"] == 1

    step("the chart does not undo another NetworkPolicy")
    release.call("POST", release.policies, {"metadata": {"name": "deny-all"}, "spec": {"podSelector": {}}})
    refused("despite the NetworkPolicy deny-all", release.upgrade, networkPolicy={})

    step("the namespace rejects the same pod as root")
    spec = release.call("GET", f"{release.core}/pods/{release.name}-0")["spec"]
    spec["securityContext"]["runAsUser"] = 0
    refused("PodSecurity", release.call, "POST", f"{release.core}/pods", {"metadata": {"name": "root"}, "spec": spec})

    step("kubectl scale does not create a second cluster")
    release.kubelet.failing |= release.names(1)
    release.scale(2)
    assert release.pod(1).process.wait(90) == 78
    release.delete(0)
    load.finish()
    release.end()


def cluster() -> None:
    step("cold start: pod 0 comes last, and the DNS names even later")
    release = Release("cluster")
    kubelet = release.kubelet
    kubelet.held |= release.names(0)
    kubelet.hidden |= release.names(0, 1, 2)
    release.upgrade(rack={"podLabel": ZONE}, external={"type": "NodePort", "allowAnonymous": True})
    for ordinal in [2, 1, 0]:
        kubelet.held -= release.names(ordinal)
        until("a waiting pod is alive", lambda it=ordinal: release.probe(it, "liveness"))
        assert not release.probe(ordinal, "readiness")
    kubelet.hidden.clear()
    release.wait()
    load = Load(",".join(f"{NODES['a1']}:{31090 + it}" for it in range(3)))
    nodes = load.describe().nodes
    assert sorted(it.rack for it in nodes) == ["a", "b", "c"]
    assert all(it.host in NODES.values() and it.port == 31090 + it.id for it in nodes)
    assert re.search(r"min.insync.replicas\W+2\b", release.millrace("config describe --topic load --all"))

    step("rolling upgrade to a new chart version and io_uring, with new pod addresses")
    run("helm", KUBECONFIG, "package", CHART, "--version=9.0.0+1", "--app-version=9", "--destination", WORK)
    profile = {"seccompProfile": {"type": "Localhost", "localhostProfile": "docs/seccomp.json"}}
    packaged = f"{WORK}/millrace-9.0.0+1.tgz"
    release.upgrade(packaged, podSecurityContext=profile)
    release.wait()
    assert all("driver: io_uring" in release.pod(it).log.read_text() for it in range(3))
    load.advances()
    step(f"the slowest record so far took {load.slowest:.1f} s")

    step("pod 0 loses its volume with an unreplicated partition, and can neither find the others nor be found")
    release.millrace("topic create unreplicated --partitions 3 --replication-factor 1")
    refused("pre-upgrade", release.upgrade, packaged, failoverCheck={"waitSeconds": 10})
    assert "no (single-replica)" in release.check_log()
    release.upgrade(packaged, failoverCheck={"ignore": ["single-replica"]})
    release.millrace("topic create backlog --config leader.replication.throttled.replicas=*")
    release.millrace("produce backlog --compression none", f"{0:9999}\n" * 3000)
    release.millrace("config set --broker all leader.replication.throttled.rate=1")
    kubelet.held |= release.names(0)
    release.lose_volume(0)
    load.advances()
    kubelet.hidden |= release.names(0, 1, 2)
    kubelet.held.clear()
    until("pod 0 waits", lambda: "this node creates the cluster when" in release.pod(0).log.read_text())
    until("the budget is used up", lambda: release.disruptions_allowed() == 0)
    refused("disruption budget", release.evict, 1)
    assert [release.probe(it, "readiness") for it in range(3)] == [False, True, True]
    kubelet.hidden.clear()

    step("pod 0 serves, but is not ready before its throttled replica is in sync")
    until("pod 0 serves", lambda: release.pod(0).admin("/readyz")[0] == 200)
    load.advances()
    assert not release.probe(0, "readiness")
    release.millrace("config delete --broker all leader.replication.throttled.rate", ordinal=1)
    until("the budget allows an eviction", release.disruptions_allowed, 0.5)
    release.evict(1)
    assert load.cluster_id in release.stored_identity(0)

    step("all pods die, and two become ready without the third")
    kubelet.killed |= release.names(0, 1, 2)
    kubelet.held |= release.names(1)
    release.delete(0, 1, 2)
    until("two pods are ready", lambda: release.probe(0, "readiness") and release.probe(2, "readiness"))
    kubelet.held.clear()
    release.wait()
    load.finish()

    step("two volumes are lost, and the quorum is recovered from the third")
    survivor = release.pod(2)
    release.end()
    for name in release.names(0, 1):
        release.call("DELETE", f"{release.core}/persistentvolumeclaims/data-{name}")
    survivor.execute("millrace", "cluster", "recover", "--data-dir=/data", "--execute")
    release.scale(3)
    release.wait()
    # A pod is ready while a partition has no leader, because the election needs the reports of all its replicas.
    until("the replicas are in sync", lambda: not any(
        json.loads(release.millrace(f"partition list load --json --{it}")) for it in ["offline", "under-replicated"]))
    assert len(release.millrace("consume load").split()) == 3 * load.sent
    release.end()


def scaling() -> None:
    step("from one node to three")
    release = Release("scaling")
    release.upgrade(replicas=1, rack={"names": list("xyzxy")})
    release.wait()
    load = Load(release.host)
    release.upgrade(replicas=3)
    release.wait()
    release.millrace("cluster balance --replicas 3 --execute")
    assert re.search(r"min.insync.replicas\W+2\b", release.millrace("config describe --topic load --all"))

    release.millrace("produce greetings", "hello\n")
    assert release.millrace("consume greetings", ordinal=1) == "hello\n"

    step("to five, without a restart")
    addresses = [release.pod(it).address for it in range(3)]
    release.upgrade(replicas=5)
    release.wait()
    release.millrace("cluster balance --execute")
    assert {it.id: it.rack for it in load.describe().nodes} == dict(enumerate("xyzxy"))

    step("a rollback removes no node, and one to the running revision ends its pending state")
    refused("-rollback", release.rollback, 2)
    assert "would leave 3 of 5 nodes" in release.check_log("rollback")
    assert release.call("GET", release.set)["spec"]["replicas"] == 5
    release.rollback(0)

    step("back to three, only after a drain")
    refused("millrace cluster drain 3", release.upgrade, replicas=3, drained=[4])
    release.millrace("cluster drain 4 --execute")
    assert json.loads(release.millrace("partition list --json --broker 3")), "node 3 must be listed by mistake"
    release.upgrade(replicas=3, drained=[3, 4])
    assert json.loads(release.millrace("partition list --json --broker 3")) == []
    release.wait()
    for node in [4, 3]:
        release.millrace(f"cluster leave {node}")
    release.millrace("health insync --wait 180")
    assert addresses == [release.pod(it).address for it in range(3)]

    step("after the drain, the same rollback succeeds")
    release.rollback(2)
    release.wait()
    load.finish()

    step("TLS with client certificates is turned on, with a restart of all pods")
    create_authority()
    release.secret("tls", issue(release, 1) | sign("app", "/CN=app") | sign("admin", "/CN=Doe, Jo"))
    tls = {"secretName": "tls", "clientAuth": "required", "nodeSubject": "CN=tls", "admins": [r"CN=Doe\, Jo"]}
    refused("cannot turn TLS on or off", release.upgrade, tls=tls)
    refused("cannot turn SASL on or off", release.upgrade, sasl={"secretName": "users"})
    release.upgrade(tls=tls, updateStrategy="OnDelete")
    refused("cannot turn TLS on or off", release.upgrade, updateStrategy="RollingUpdate")
    release.delete(0, 1, 2)
    release.wait()

    step("a rollback does not turn TLS off by a rolling update")
    refused("-rollback", release.rollback, 2)
    assert "cannot change SSL to PLAINTEXT" in release.check_log("rollback")
    release.rollback(0)

    step("a certificate alone makes no administrator, on either listener")
    for address in [f"-b {release.host}", ""]:
        refused("TOPIC_AUTHORIZATION_FAILED", release.millrace, f"topic create mine {address} {identity('app')}")
    release.millrace(f"acl allow CN=app --produce mine {identity('admin')}")
    release.millrace(f"topic create mine {identity('app')}")

    step("back to one node")
    for node in [2, 1]:
        release.millrace(f"cluster drain {node} --execute")
    assert [json.loads(release.millrace(f"partition list --json --broker {it}")) for it in [1, 2]] == [[], []]
    release.upgrade(replicas=1, drained=[1, 2], updateStrategy="RollingUpdate")
    release.wait()
    assert len(release.millrace("consume load").split()) == 3 * load.sent
    release.end()


def create_authority() -> None:
    """Writes the CA of `issue` and `sign`. Python rejects a CA without a key usage, which OpenSSL omits by default."""
    certificate("ca", "-addext", "keyUsage=critical,keyCertSign")


def issue(release: Release, serial: int, pods: str = "*") -> dict[str, str]:
    """Returns the data of a TLS Secret with a new key."""
    names = f"DNS:{release.host},DNS:{pods}.{release.name}-headless.{release.namespace}.svc.cluster.local"
    extensions = ["-addext", f"subjectAltName={names},DNS:*.kafka.test", "-addext", "basicConstraints=CA:false"]
    certificate("tls", "-CA", f"{WORK}/ca.crt", "-CAkey", f"{WORK}/ca.key", "-set_serial", str(serial), *extensions)
    return {name: (WORK / name).read_text() for name in ["tls.crt", "tls.key", "ca.crt"]}


def sign(name: str, subject: str) -> dict[str, str]:
    """Returns a client's certificate and key, for the TLS Secret."""
    authority = ["-CA", f"{WORK}/ca.crt", "-CAkey", f"{WORK}/ca.key"]
    certificate(name, *authority, "-subj", subject, "-addext", "basicConstraints=CA:false")
    return {file: (WORK / file).read_text() for file in [f"{name}.crt", f"{name}.key"]}


def identity(name: str) -> str:
    """Returns the options with which a command in a pod presents a certificate from `sign`."""
    chain = f"--property ssl.keystore.certificate.chain.file=/secrets/tls/{name}.crt"
    return f"{chain} --property ssl.keystore.key.file=/secrets/tls/{name}.key"


def served_serial(host: str) -> int:
    context = ssl.create_default_context(cafile=WORK / "ca.crt")
    with context.wrap_socket(socket.create_connection((host, 9094), 60), server_hostname=host) as connection:
        return int(connection.getpeercert()["serialNumber"], 16)


def define_monitoring_kind(release: Release, kind: str) -> None:
    """Registers the kind without the Prometheus Operator's schema."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    path, name = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"{plural}.monitoring.coreos.com"
    release.call("POST", path, {"metadata": {"name": name}, "spec": spec})
    until("the kind exists", lambda: "InitialNamesAccepted" in json.dumps(release.call("GET", f"{path}/{name}")))


def check_service_monitor(release: Release) -> None:
    path = f"/apis/monitoring.coreos.com/v1/namespaces/{release.namespace}/servicemonitors/{release.name}"
    monitor = release.call("GET", path)["spec"]
    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    (service,) = release.call("GET", f"{release.core}/services?labelSelector={selector}")["items"]
    (scrape,) = monitor["endpoints"]
    password = release.kubelet.value_from(service, {"secretKeyRef": scrape["authorization"]["credentials"]})
    targets = release.kubelet.endpoints((release.namespace, service["metadata"]["name"]))
    urls = [f"http://{it['addresses'][0]}:{ports[scrape['port']]}{scrape['path']}" for it, ports in targets]
    assert [(get(it)[0], get(it, Authorization=f"Bearer {password.strip()}")[0]) for it in urls] == [(401, 200)] * 3


def check_alert_rules(release: Release) -> None:
    path = f"/apis/monitoring.coreos.com/v1/namespaces/{release.namespace}/prometheusrules/{release.name}"
    alerts = [rule["alert"] for group in release.call("GET", path)["spec"]["groups"] for rule in group["rules"]]
    assert alerts == re.findall(r"- alert: (\w+)", Path("deploy/monitoring/alerts.yml").read_text())


def secured() -> None:
    step("TLS and SASL from Secrets, behind load balancers, without persistent volumes")
    release = Release("secured")
    password = "a\"b\\n'c; &$(POD_NAME) ${env:PATH} ü"
    create_authority()
    release.secret("tls", issue(release, 1, pods="wrong"))
    release.secret("users", {"node": f"1{password}\n", "node2": "2", "my.app": f"{password}\r\n"})
    release.secret("admin", {"password": "scraper\n"})
    for kind in ["ServiceMonitor", "PrometheusRule"]:
        define_monitoring_kind(release, kind)
    sasl = {"secretName": "users", "admins": ["node2"], "users": ["my.app"]}
    annotations = {"external-dns.alpha.kubernetes.io/hostname": "{host}"}
    release.upgrade(
        tls={"secretName": "tls"},
        sasl=sasl,
        admin={"secretName": "admin"},
        serviceMonitor={"enabled": True},
        prometheusRule={"enabled": True},
        networkPolicy={"clients": [{"podSelector": {}}]},
        serviceAccount={"create": True, "annotations": {"role": "logs"}},
        external={"type": "LoadBalancer", "domain": "kafka.test", "annotations": annotations},
        persistence={"enabled": False},
    )
    until("a wrong name in the certificate is logged", lambda: "not valid for" in release.pod(1).log.read_text())
    release.call("PATCH", f"{release.core}/secrets/tls", {"stringData": issue(release, 1)})
    release.kubelet.killed |= release.names(0, 1, 2)
    release.delete(0, 1, 2)
    release.wait()
    check_service_monitor(release)
    check_alert_rules(release)
    assert release.open_ports() == {9094, 9095}
    account = release.call("GET", release.set)["spec"]["template"]["spec"]["serviceAccountName"]
    assert release.call("GET", f"{release.core}/serviceaccounts/{account}")["metadata"]["annotations"]["role"] == "logs"
    release.millrace("acl allow my.app --produce load --consume load --group load")
    release.millrace("user create bob --password-file -", "secret")
    hosts = {f"{it}.kafka.test" for it in release.names(0, 1, 2)}
    security = {"security.protocol": "SASL_SSL", "ssl.ca.location": f"{WORK}/ca.crt", "sasl.mechanism": "PLAIN"}
    security |= {"sasl.username": "my.app", "sasl.password": password}
    load = Load(",".join(f"{it}:9094" for it in hosts), security)
    assert {it.host for it in load.describe().nodes} == hosts
    bob = f"topic create x -b {release.host} --property sasl.mechanism=SCRAM-SHA-512 --property sasl.username=bob"
    refused("TOPIC_AUTHORIZATION_FAILED", release.millrace, f"{bob} --property sasl.password=secret")
    refused("SASL_AUTHENTICATION_FAILED", release.millrace, f"{bob} --property sasl.password=wrong")

    step("a certificate without its key is not loaded; with it, it is, without a restart")
    renewed = issue(release, 2)
    release.call("PATCH", f"{release.core}/secrets/tls", {"stringData": {"tls.crt": renewed["tls.crt"]}})
    until("the mismatch is logged", lambda: "keeping the current one" in release.pod(0).log.read_text())
    assert set(map(served_serial, hosts)) == {1}
    release.call("PATCH", f"{release.core}/secrets/tls", {"stringData": renewed})
    until("all nodes present the new certificate", lambda: set(map(served_serial, hosts)) == {2}, 1)

    step("the nodes change their user in a rolling restart, in which each loses its data")
    release.upgrade(sasl=sasl | {"nodeUser": "node2", "admins": ["node"]})
    release.wait()
    assert all(load.cluster_id in release.stored_identity(it) for it in range(3))
    load.finish()
    release.end()


def restored() -> None:
    step("a cluster uploads a topic, and loses all its volumes")
    release = Release("restored")
    url = "file:///shared/store"
    release.upgrade(
        config={"millrace.tier.url": url, "millrace.tier.upload.interval.ms": 300},
        persistence={"disks": 2},
        extraVolumes=[{"name": "shared", "csi": {"driver": "shared.example.com"}}],
        extraVolumeMounts=[{"name": "shared", "mountPath": "/shared"}],
    )
    release.wait()
    release.millrace("topic create orders --config remote.storage.enable=true")
    release.millrace("produce orders", text="old\n")
    until("the record is uploaded", lambda: any((WORK / "restored").rglob("*.aux")))
    until("it is committed", lambda: re.search(r"tiered\W+0\W+1\b", release.millrace(f"tier status --url {url}")))
    release.end()
    run("helm", KUBECONFIG, "uninstall", "restored", "--namespace=restored")
    claims = f"{release.core}/persistentvolumeclaims"
    release.call("DELETE", claims)
    until("the claims are gone", lambda: not release.call("GET", claims)["items"])

    step("the chart shows the plan, restores the volume of pod 0, and starts the nodes")
    pod = f"{release.core}/pods/{release.name}-restore"
    for option in "--dry-run", "--take-over":
        release.upgrade(restore={"enabled": True, "args": [option]})
        until(f"{option} succeeds", lambda: release.call("GET", pod)["status"]["phase"] == "Succeeded")
        release.call("DELETE", pod)
    release.upgrade(restore={"enabled": False})
    release.wait()
    release.millrace("health insync --wait 60")
    release.millrace("produce orders", text="new\n")
    assert release.millrace("consume orders --from beginning --max 2", ordinal=2).split() == ["old", "new"]

    step("the cluster survives the loss of the restored node")
    release.kubelet.held |= release.names(0)
    release.kubelet.killed |= release.names(0)
    survival.check(functools.partial(release.millrace, ordinal=1), 0, lambda: release.delete(0))
    release.end()
