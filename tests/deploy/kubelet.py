"""Stands in for the kubelets, kube-proxy and the cluster's DNS. It runs the pods that the API server has."""

import base64
import functools
import math
import os
import random
import re
import signal
import time
from pathlib import Path

from control import NODES, ControlPlane, Object
from host import WORK, Container, background, get, image_command, publish, records, until

# DNS returns a pod's previous address, or none, for this many seconds.
DNS_DELAY = 1


def project(directory: Path, version: str, files: dict[str, bytes]) -> None:
    """Updates a Secret or ConfigMap volume as the kubelet does, by replacing the link `..data`."""
    if (directory / version).exists():
        return
    (directory / version).mkdir(parents=True)
    for name, content in files.items():
        (directory / version / name).write_bytes(content)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(version)
    (directory / "..new").rename(directory / "..data")


class Kubelet:
    def __init__(self) -> None:
        self.api = api = ControlPlane()
        self.pods, self.secrets, self.maps, self.services = (
            api.watch(f"/api/v1/{kind}") for kind in ["pods", "secrets", "configmaps", "services"]
        )
        self.slices = api.watch("/apis/discovery.k8s.io/v1/endpointslices")
        self.containers: dict[str, Container] = {}
        # The pods that do not start yet, that have no DNS record, that get SIGKILL, and that may exit.
        self.held, self.hidden, self.killed, self.failing = (set[str]() for _ in range(4))
        # When each pod, listening address and DNS record was first seen.
        self.seen: dict[object, float] = {}
        background(self.reconcile)

    def is_new(self, key: object) -> bool:
        is_new = key not in self.seen
        self.seen.setdefault(key, time.monotonic())
        return is_new

    def reconcile(self) -> None:
        while True:
            for (_, name), pod in self.pods.copy().items():
                if "nodeName" in pod["spec"] and name not in self.held and self.is_new(pod["metadata"]["uid"]):
                    background(self.run_once if pod["spec"]["restartPolicy"] == "Never" else self.run_pod, pod)
            for key, service in self.services.copy().items():
                self.route(key, service)
            time.sleep(0.2)

    def endpoints(self, service: tuple[str, str]) -> list[tuple[Object, dict[str, int]]]:
        """Returns the ready endpoints of a Service, each with its ports by name."""
        return [
            (endpoint, {port["name"]: port["port"] for port in it["ports"]})
            for (namespace, _), it in self.slices.copy().items()
            if (namespace, it["metadata"]["labels"]["kubernetes.io/service-name"]) == service
            for endpoint in it["endpoints"] or []
            if endpoint["conditions"]["ready"]
        ]

    def backend(self, service: tuple[str, str], port: str) -> tuple[str, int] | None:
        return random.choice([(it["addresses"][0], ports[port]) for it, ports in self.endpoints(service)] or [None])

    def route(self, key: tuple[str, str], service: Object) -> None:
        spec, domain = service["spec"], f"{key[1]}.{key[0]}.svc.cluster.local"
        if spec["clusterIP"] == "None":
            for endpoint, _ in self.endpoints(key):
                pod, address = endpoint["hostname"], endpoint["addresses"][0]
                if pod in self.hidden:
                    records.pop(f"{pod}.{domain}", None)
                elif not self.is_new(address) and time.monotonic() > self.seen[address] + DNS_DELAY:
                    records[f"{pod}.{domain}"] = address
            return
        # The cluster IP also stands for the load balancer.
        outside = service["metadata"].get("annotations", {}).get("external-dns.alpha.kubernetes.io/hostname", domain)
        records[domain] = records[outside] = spec["clusterIP"]
        for port in spec["ports"]:
            on_nodes = [(it, port["nodePort"]) for it in NODES.values() if spec["type"] == "NodePort"]
            for address in filter(self.is_new, [(spec["clusterIP"], port["port"]), *on_nodes]):
                publish(address, functools.partial(self.backend, key, port["name"]))

    def volume(self, pod: Object, volume: Object) -> Path:
        namespace = pod["metadata"]["namespace"]
        directory = WORK / pod["metadata"]["uid"] / volume["name"]
        if "secret" in volume:
            source, decode = self.secrets[namespace, volume["secret"]["secretName"]], base64.b64decode
        elif "configMap" in volume:
            key = namespace, volume["configMap"]["name"]
            source, decode = until("the ConfigMap exists", lambda: self.maps.get(key)), str.encode
        else:
            if claim := volume.get("persistentVolumeClaim"):
                path = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim['claimName']}"
                directory = WORK / self.api.call("GET", path)["spec"]["volumeName"]
            elif "csi" in volume:
                # This stands for a network file system that all pods share.
                directory = WORK / namespace / volume["name"]
            (directory / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
            os.chown(directory, 0, pod["spec"]["securityContext"]["fsGroup"])
            directory.chmod(0o2775)
            return directory
        files = {name: decode(text) for name, text in source["data"].items()}
        project(directory, f"..{source['metadata']['resourceVersion']}", files)
        return directory

    def value_from(self, pod: Object, source: Object) -> str | None:
        metadata = pod["metadata"]
        match source:
            case {"fieldRef": {"fieldPath": "metadata.name"}}:
                return metadata["name"]
            case {"fieldRef": {"fieldPath": "status.hostIP"}}:
                return NODES[pod["spec"]["nodeName"]]
            case {"fieldRef": {"fieldPath": path}} if path.startswith("metadata.labels"):
                return metadata["labels"].get(path.split("'")[1], "")
            case {"resourceFieldRef": {"resource": "requests.cpu" | "limits.cpu" as resource, "divisor": "1"}}:
                cpu = pod["spec"]["containers"][0]["resources"][resource.removesuffix(".cpu")]["cpu"]
                return str(math.ceil(float(cpu.replace("m", "e-3"))))
            case {"configMapKeyRef": {"name": name, "key": key, "optional": True}}:
                return self.maps.get((metadata["namespace"], name), {}).get("data", {}).get(key)
            case {"secretKeyRef": {"name": name, "key": key}}:
                return base64.b64decode(self.secrets[metadata["namespace"], name]["data"][key]).decode()
        raise NotImplementedError(source)

    def start(self, pod: Object, spec: Object) -> Container:
        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: environment.get(found[1], found[0]), text)

        security = pod["spec"]["securityContext"]
        environment = {}
        assert spec["securityContext"]["readOnlyRootFilesystem"] and not pod["spec"]["enableServiceLinks"]
        for it in spec.get("env", []):
            value = expand(it["value"]) if "value" in it else self.value_from(pod, it["valueFrom"])
            if value is not None:
                environment[it["name"]] = value
        volumes = {it["name"]: str(self.volume(pod, it)) for it in pod["spec"]["volumes"]}
        mounts = spec.get("volumeMounts", [])
        return Container(
            pod["metadata"]["name"],
            [*spec.get("command", image_command[:1]), *map(expand, spec["args"])],
            environment,
            [(volumes[it["name"]], it["mountPath"], it.get("readOnly", False)) for it in mounts],
            security["runAsUser"],
            [security["runAsGroup"], security["fsGroup"]],
            security["seccompProfile"].get("localhostProfile"),
        )

    def probe(self, key: tuple[str, str], kind: str) -> bool:
        (spec,), container = self.pods[key]["spec"]["containers"], self.containers[key[1]]
        request = spec[kind]["httpGet"]
        (port,) = (it["containerPort"] for it in spec["ports"] if it["name"] == request["port"])
        return get(f"http://{container.address}:{port}{request['path']}")[0] == 200

    def run_once(self, pod: Object) -> None:
        """Runs a pod's containers in order, until one fails."""
        path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}/status"
        specs = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        phase = "Failed" if any(self.start(pod, spec).process.wait() for spec in specs) else "Succeeded"
        self.api.call("PATCH", path, {"status": {"phase": phase}})

    def run_pod(self, pod: Object) -> None:
        """Runs a pod until it is deleted. Whatever would make the kubelet restart it fails the test."""
        key = namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
        path, (spec,) = f"/api/v1/namespaces/{namespace}/pods/{name}", pod["spec"]["containers"]
        self.containers[name] = container = self.start(pod, spec)
        passes = {"livenessProbe": True, "readinessProbe": False}
        due = {kind: time.monotonic() + spec[kind].get("initialDelaySeconds", 0) for kind in passes}
        failures, reported = dict.fromkeys(passes, 0), None
        while "deletionTimestamp" not in self.pods[key]["metadata"]:
            for kind in (it for it in passes if time.monotonic() >= due[it]):
                due[kind] = time.monotonic() + spec[kind]["periodSeconds"]
                failures[kind] = 0 if self.probe(key, kind) else failures[kind] + 1
                passes[kind] = failures[kind] < (spec[kind]["failureThreshold"] if passes[kind] else 1)
            assert name in self.failing or passes["livenessProbe"] and container.process.poll() is None, f"{name} died"
            if reported != passes["readinessProbe"]:
                reported = passes["readinessProbe"]
                ready = {"type": "Ready", "status": str(reported)}
                status = {"phase": "Running", "podIP": container.address, "conditions": [ready]}
                self.api.call("PATCH", f"{path}/status", {"status": status})
            for volume in pod["spec"]["volumes"]:
                if "secret" in volume or "configMap" in volume:
                    self.volume(pod, volume)
            time.sleep(0.2)
        status = container.stop(signal.SIGKILL if name in self.killed else signal.SIGTERM)
        assert status == 0 or name in self.killed | self.failing, f"{name} exited with {status}"
        self.killed.discard(name)
        del self.containers[name]
        self.api.call("DELETE", path, {"gracePeriodSeconds": 0})
