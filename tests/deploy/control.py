"""A real Kubernetes control plane on loopback: etcd, the API server, the controller manager and the scheduler."""

import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from typing import Any

from host import GATEWAY, LOGS, WORK, background, run, until

CHART = "deploy/chart"
KUBECONFIG = f"--kubeconfig={WORK}/kubeconfig"
SERVER = "https://127.0.0.1:26443"
ZONE = "topology.kubernetes.io/zone"
# The address of each node. The first letter of its name is its zone.
NODES = {name: f"10.97.0.{at + 1}" for at, name in enumerate(["a1", "a2", "a3", "b1", "c1"])}
Object = dict[str, Any]


def helm(*arguments: str, **values: Any) -> str:
    values = {"image": {"repository": "localhost/millrace"}} | values
    return run("helm", KUBECONFIG, *arguments, "--values=-", text=json.dumps(values))


def certificate(name: str, *options: str) -> None:
    """Writes NAME.key and NAME.crt."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", f"{WORK}/{name}.key"]
    run("openssl", "req", "-x509", "-days", "90", "-subj", f"/CN={name}", *key, "-out", f"{WORK}/{name}.crt", *options)


def spawn(program: str, *options: str) -> None:
    with (LOGS / f"{program}.log").open("w") as log:
        process = subprocess.Popen([program, *options], stdout=log, stderr=log, cwd=WORK)

    def watch() -> None:
        raise RuntimeError(f"{program} exited with {process.wait()}; see {log.name}")

    background(watch)


class ControlPlane:
    def __init__(self) -> None:
        certificate("api", "-addext", "subjectAltName=IP:127.0.0.1")
        self.token, self.tls = secrets.token_hex(), ssl.create_default_context(cafile=WORK / "api.crt")
        (WORK / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": "api.crt"}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (WORK / "kubeconfig").write_text(json.dumps(config))
        etcd = "http://127.0.0.1:26379"
        spawn("etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}")
        options = f"""--etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port=26443 --advertise-address={GATEWAY}
            --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens
            --service-account-key-file=api.crt --service-account-signing-key-file=api.key
            --service-account-issuer={SERVER} --service-cluster-ip-range=10.96.0.0/16 --endpoint-reconciler-type=none
            --feature-gates=PodTopologyLabelsAdmission=true
            --disable-admission-plugins=TaintNodesByCondition,ServiceAccount --enable-priority-and-fairness=false"""
        spawn("kube-apiserver", *options.split())
        until("the API server is ready", self.is_ready, 0.5)
        common = [KUBECONFIG, "--leader-elect=false", "--secure-port=0"]
        controllers = "statefulset,disruption,endpointslice,persistentvolume-binder,pvc-protection"
        spawn("kube-controller-manager", *common, f"--controllers={controllers}")
        # A pod that arrives before its volume is bound can otherwise wait five minutes for its next attempt.
        spawn("kube-scheduler", *common, "--pod-max-in-unschedulable-pods-duration=5s")
        for name in NODES:
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: name[0]}}
            status = {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "110"}}
            self.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
        for number in range(32):
            spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
            self.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": f"volume{number}"}, "spec": spec})

    def is_ready(self) -> bool:
        try:
            return self.open("GET", "/readyz").status == 200
        except (OSError, RuntimeError):
            return False

    def open(self, method: str, path: str, body: Object | None = None) -> Any:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            return urllib.request.urlopen(request, context=self.tls)
        except urllib.error.HTTPError as error:
            raise RuntimeError(f"{method} {path}: {error.read().decode()}") from None

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        with self.open(method, path, body) as response:
            return json.load(response)

    def watch(self, path: str) -> dict[tuple[str, str], Object]:
        """Returns the objects by namespace and name, and keeps them up to date."""
        objects = {}

        def follow() -> None:
            for event in map(json.loads, self.open("GET", f"{path}?watch=true&resourceVersion=0")):
                key = event["object"]["metadata"]["namespace"], event["object"]["metadata"]["name"]
                if event["type"] == "DELETED":
                    del objects[key]
                else:
                    objects[key] = event["object"]
            raise RuntimeError(f"the watch of {path} ended")

        background(follow)
        return objects
