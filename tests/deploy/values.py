"""Lints the chart, and checks how it renders awkward values and rejects wrong ones."""

import re
from pathlib import Path

from control import CHART, ZONE, helm
from host import WORK, refused, run

SASL = {"sasl": {"secretName": "a", "users": ["a"]}}
TLS = {"secretName": "a", "clientAuth": "required"}
DIGEST = "sha256:" + "0" * 64
MISTAKES = [
    ({"image": {}}, "image.repository is required"),
    ({"image": {"repository": "a", "tag": 1.10}}, "tag"),
    ({"replicaCount": 3}, "replicaCount"),
    ({"replicas": 0}, "replicas"),
    ({"replicas": 2}, "1 or at least 3"),
    ({"persistence": {"size": "20GB"}}, "size"),
    ({"restore": {"enabled": True}, "persistence": {"enabled": False}}, "needs persistence.enabled"),
    ({"fullnameOverride": "a" * 51}, "at most 50"),
    ({"podLabels": {"app.kubernetes.io/name": "a"}}, "selects the pods"),
    ({"tls": {"enabled": True}}, "enabled"),
    ({"tls": {"clientAuth": "required"}}, "needs tls.secretName"),
    ({"tls": {"secretName": "a", "clientAuth": "required"}}, "with a certificate would be an administrator"),
    ({"tls": {"secretName": "a", "nodeSubject": "CN=a"}}, "only with tls.clientAuth"),
    ({"tls": {"admins": ["CN=a"]}}, "needs tls.nodeSubject"),
    ({"sasl": {"secretName": "a"}, "external": {"type": "NodePort"}}, "passwords unencrypted"),
    ({"serviceAccount": {"annotations": {"a": "b"}}}, "needs serviceAccount.create"),
    ({"sasl": {"users": ["a"]}}, "need sasl.secretName"),
    ({"sasl": {"secretName": "a", "users": ["node"]}}, "super user"),
    ({"sasl": {"secretName": "a", "admins": ["a;b"]}}, "admins"),
    ({"external": {"type": "Ingress"}}, "LoadBalancer"),
    ({"external": {"domain": "a"}}, "need external.type"),
    ({"external": {"type": "NodePort"}}, "would be an administrator"),
    ({"external": {"type": "LoadBalancer", "hosts": ["a"]}}, "list 3 external.hosts"),
    ({"external": {"type": "LoadBalancer", "hosts": ["a"] * 3}}, "must differ"),
    ({"rack": {"names": ["a"]}}, "each of the 3 pods"),
    ({"rack": {"podLabel": ZONE}}, "from 1.35 on"),
    ({"config": {"log.dirs": "/a"}}, "must not set log.dirs"),
    ({"config": {"num": {"partitions": 6}}}, "escape the dots"),
    ({"config": {"min.insync.replicas": 4}}, "must not exceed replicas"),
    ({"config": {"log.retention.ms": 2**63 - 1}}, "quote the value"),
    (SASL | {"config": {"authorizer.class.name": ""}}, "turn off the ACLs"),
    ({"tls": TLS | {"nodeSubject": "CN=a"}, "config": {"authorizer.class.name": []}}, "turn off the ACLs"),
    ({"tls": TLS, "config": {"authorizer.class.name": " "}}, "would be an administrator"),
    (SASL | {"config": {"controller.listener.names": "CLIENT"}}, "clients as nodes"),
    ({"tls": {"secretName": "a"}, "config": {"ssl.client.auth": "required"}}, "set tls.clientAuth"),
    ({"resources": {"limits": {"memory": "512Mi"}}}, "below resources.requests.memory=1Gi"),
    ({"resources": {"limits": {"memory": "1G"}}}, "below resources.requests.memory=1Gi"),
    ({"resources": {"limits": {"memory": "512m"}}}, "suffix Mi or Gi"),
    ({"resources": {"limits": {"memory": "2GB"}}}, "2GB"),
    ({"resources": {"limits": {"cpu": "500m"}}}, "below resources.requests.cpu=1"),
    ({"resources": {"limits": {"cpus": 2}}}, "'cpus'"),
    ({"resources": {"limit": {"cpu": 2}}}, "'limit'"),
    ({"networkPolicy": {"admin": [{"namespaceSelector": {"matchLabel": {"a": "b"}}}]}}, "'matchLabel'"),
    ({"networkPolicy": {"clients": [{"podSelector": {"matchLabels": None}}]}}, "matchLabels"),
    ({"networkPolicy": {"clients": [{"podselector": {}}]}}, "'podselector'"),
    ({"image": {"repository": "r/m:0.2.0"}}, "belongs in image.tag"),
    ({"image": {"repository": f"r/m@{DIGEST}"}}, "belongs in image.tag"),
    ({"external": {"type": "NodePort", "loadBalancerSourceRanges": ["10.0.0.0/8"]}}, "cannot restrict a node port"),
]
# These values accept a risk explicitly, or have their own authorizer.
EXCEPTIONS = [
    {"tls": {"secretName": "a", "clientAuth": "required", "allowAllAsAdmins": True}},
    {"tls": {"secretName": "a", "clientAuth": "required"}, "config": {"authorizer.class.name": "a"}},
    {"sasl": {"secretName": "a"}, "external": {"type": "NodePort", "allowPlaintextPasswords": True}},
]
# These values resemble mistakes, but are valid.
UNUSUAL = [
    SASL | {"config": {"authorizer.class.name": None, "allow.everyone.if.no.acl.found": True}},
    {"resources": {"limits": {"cpu": "1000m", "memory": 2**30, "example.com/device": 1}}},
    {"resources": {"requests": None, "limits": {"cpu": None, "memory": "512Mi"}}},
    {"networkPolicy": {"clients": [{"ipBlock": {"cidr": "10.0.0.0/8"}}, {"namespaceSelector": {}}]}},
    {"image": {"repository": "r:5000/m", "tag": f"1@{DIGEST}"}},
    {"image": {"repository": "r/m:0.2.0", "digest": DIGEST}},
    {"external": {"type": "NodePort", "firstNodePort": 9000, "allowAnonymous": True}},
]


def check_copy() -> None:
    """Users copy the chart into their own repositories, so it holds the alert rules instead of a link to them."""
    rules = Path("deploy/monitoring/alerts.yml")
    assert rules.read_text() == Path(CHART, rules.name).read_text(), f"run: cp {rules} {CHART}"

    run("cp", "-r", CHART, WORK / "copy")
    rendered = helm("template", "a", str(WORK / "copy"), prometheusRule={"enabled": True})
    assert "- alert: MillraceNodeDown" in rendered


def check_admin_port() -> None:
    """A ServiceMonitor needs no further value, and opens the admin port only to Prometheus."""

    def admin_rule(**values: object) -> str:
        policy = helm("template", "a", CHART, "--show-only=templates/networkpolicy.yaml", **values)
        return policy.partition("- ports: [{port: 9095}]")[2]

    monitor = {"enabled": True}
    assert admin_rule() == ""
    assert "values: [prometheus, prometheus-agent]" in admin_rule(serviceMonitor=monitor)
    chosen = admin_rule(serviceMonitor=monitor, networkPolicy={"admin": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]})
    assert "10.0.0.0/8" in chosen and "prometheus" not in chosen


def check_separate_hosts() -> None:
    """The pods need separate machines, also beside another affinity, unless a value says otherwise."""

    def stateful_set(**values: object) -> str:
        return helm("template", "a", CHART, "--show-only=templates/statefulset.yaml", **values)

    required = re.compile(r"podAntiAffinity:\s+requiredDuringScheduling")
    node_affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}
    assert required.search(stateful_set())

    with_node_affinity = stateful_set(affinity=node_affinity)
    assert required.search(with_node_affinity) and "nodeAffinity" in with_node_affinity

    assert "podAffinityTerm" in stateful_set(antiAffinity="preferred")
    assert "affinity" not in stateful_set(antiAffinity="none")


def check() -> None:
    check_copy()
    check_separate_hosts()
    check_admin_port()
    version = re.findall(r'(?m)^version = "(.*)"', Path("Cargo.toml").read_text())[0]
    assert f"millrace:{version}}}" in Path("deploy/compose.yaml").read_text()
    template = ["template", "a", CHART, "--kube-version=1.27.0-eks", "--no-hooks"]
    config = {"a": 1073741824, "b": 0.5, "c": False, "d": ["x", "y"], "e": "1\\2\nf=3", "g": None, "h": ""}
    everything = {
        "config": config,
        "tls": {"secretName": "1"},
        "sasl": {"secretName": "no"},
        "external": {"type": "LoadBalancer", "hosts": ["a", "10.0.0.1", "fd00::1"]},
        "serviceMonitor": {"enabled": True, "labels": {"a": "b"}},
        "prometheusRule": {"enabled": True, "labels": {"a": "b"}},
        "networkPolicy": {"admin": [{"podSelector": {}}]},
        "serviceAccount": {"create": True},
        "podSecurityContext": {"runAsUser": None},
        "podLabels": {"a": "b"},
        "podAnnotations": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "extraVolumes": [{"name": "a", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "a", "mountPath": "/a"}],
    }
    for values in [{}, {"replicas": 1}, everything, everything | {"restore": {"enabled": True}}]:
        helm("lint", "--strict", CHART, **values)
    rendered = helm(*template, **everything)
    settings = ["a=1073741824", "b=0.5", "c=false", "d=x,y", r"e=1\\2\nf=3", "h="]
    assert re.findall(r"(?m)^ +(\w=.*)", rendered) == settings, rendered
    assert f"localhost/millrace:{version}" in rendered and "runAsUser" not in rendered
    assert rendered == helm(*template, **everything), "an upgrade without changes would restart the pods"
    for block in re.findall(r"(?s)```yaml\n(.*?)```", Path("docs/guide/kubernetes.md").read_text()):
        run("helm", *template, "--set=image.repository=a", "--values=-", text=block)
    for values in [*EXCEPTIONS, *UNUSUAL]:
        helm(*template, **values)
    for values, part in MISTAKES:
        refused(part, helm, *template, **values)
