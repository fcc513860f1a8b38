"""A Helm release in a namespace that enforces the `restricted` Pod Security level."""

import functools
from pathlib import Path
from typing import Any

from control import CHART, KUBECONFIG, Object, helm
from host import LOGS, Container, records, run, until
from kubelet import DNS_DELAY, Kubelet

shared_kubelet = functools.cache(Kubelet)


class Release:
    def __init__(self, namespace: str) -> None:
        self.kubelet = shared_kubelet()
        self.call = self.kubelet.api.call
        self.namespace, self.name = namespace, f"{namespace}-millrace"
        self.host = f"{self.name}.{namespace}.svc.cluster.local"
        self.core = f"/api/v1/namespaces/{namespace}"
        self.set = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{self.name}"
        self.policies = f"/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"
        self.values: Object = {"dnsCacheSeconds": DNS_DELAY + 1, "config": {"offsets.topic.num.partitions": 3}}
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace, "labels": labels}})

    def upgrade(self, chart: str = CHART, **changes: Any) -> None:
        helm("upgrade", "--install", self.namespace, chart, "--namespace", self.namespace, **self.values | changes)
        self.values |= changes

    def rollback(self, revision: int) -> None:
        """Returns to a revision. As in Helm, 0 is the one before the latest."""
        run("helm", KUBECONFIG, "rollback", self.namespace, str(revision), "--namespace", self.namespace)

    def check_log(self, pod: str = "check") -> str:
        """Returns the log of the last container that checked an upgrade, or of another hook's pod."""
        return max(LOGS.glob(f"{self.name}-{pod}.*")).read_text()

    def open_ports(self) -> set[int]:
        """Returns the ports that the NetworkPolicy opens to all peers."""
        rules = self.call("GET", f"{self.policies}/{self.name}")["spec"]["ingress"]
        return {port["port"] for rule in rules if not rule.get("from") for port in rule["ports"]}

    def secret(self, name: str, data: dict[str, str]) -> None:
        self.call("POST", f"{self.core}/secrets", {"metadata": {"name": name}, "stringData": data})

    def names(self, *ordinals: int) -> set[str]:
        return {f"{self.name}-{it}" for it in ordinals}

    def pod(self, ordinal: int) -> Container:
        return until(f"pod {ordinal} runs", lambda: self.kubelet.containers.get(f"{self.name}-{ordinal}"))

    def probe(self, ordinal: int, kind: str) -> bool:
        return self.kubelet.probe((self.namespace, self.pod(ordinal).name), f"{kind}Probe")

    def millrace(self, words: str, text: str = "", ordinal: int = 0) -> str:
        return self.pod(ordinal).execute("millrace", *words.split(), text=text)

    def stored_identity(self, ordinal: int) -> str:
        (volume,) = (source for source, target, _ in self.pod(ordinal).mounts if target == "/data")
        return Path(volume, "meta.properties").read_text()

    def is_rolled_out(self) -> bool:
        found = self.call("GET", self.set)
        status, pods = found["status"], self.call("GET", f"{self.core}/pods")["items"]
        return (
            status.get("observedGeneration") == found["metadata"]["generation"]
            and len(pods) == found["spec"]["replicas"] == len(self.kubelet.endpoints((self.namespace, self.name)))
            and all(it["metadata"]["labels"]["controller-revision-hash"] == status["updateRevision"] for it in pods)
            and {it["status"].get("podIP") for it in pods} <= set(records.values())
        )

    def wait(self) -> None:
        until("the rollout is complete", self.is_rolled_out, 0.5)

    def evict(self, ordinal: int) -> None:
        name = self.pod(ordinal).name
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        self.call("POST", f"{self.core}/pods/{name}/eviction?dryRun=All", body)

    def disruptions_allowed(self) -> int:
        path = f"/apis/policy/v1/namespaces/{self.namespace}/poddisruptionbudgets/{self.name}"
        return self.call("GET", path)["status"]["disruptionsAllowed"]

    def delete(self, *ordinals: int) -> None:
        old = [self.pod(it) for it in ordinals]
        for pod in old:
            self.call("DELETE", f"{self.core}/pods/{pod.name}")
        until("the pods are gone", lambda: all(self.kubelet.containers.get(it.name) is not it for it in old))

    def lose_volume(self, ordinal: int) -> None:
        self.kubelet.killed |= self.names(ordinal)
        self.call("DELETE", f"{self.core}/persistentvolumeclaims/data-{self.name}-{ordinal}")
        self.delete(ordinal)

    def scale(self, replicas: int) -> None:
        self.call("PATCH", f"{self.set}/scale", {"spec": {"replicas": replicas}})

    def end(self) -> None:
        self.kubelet.killed |= set(self.kubelet.containers)
        self.scale(0)
        until("all pods are gone", lambda: not self.kubelet.containers)
