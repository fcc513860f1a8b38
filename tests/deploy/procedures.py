"""Follows docs/guide/kubernetes.md under a real kubelet. kubernetes.sh runs it in the namespaces of its cluster."""

import functools
import json
import os
import re
import sys
from pathlib import Path

import survival
from host import refused, run, step, until
from load import Load

PAGE = Path("docs/guide/kubernetes.md").read_text()
SERVICE = "millrace.default.svc.cluster.local"
# Five pods must fit on one small machine.
SMALL = "--set resources.requests.cpu=100m,resources.requests.memory=256Mi,antiAffinity=preferred"
INSTALL = f"install millrace --set image.repository=localhost/millrace {SMALL} --wait"


def blocks(heading: str, language: str = "sh") -> list[str]:
    section = PAGE.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return re.findall(rf"(?s)```{language}\n(.*?)```", section)


def shell(commands: str) -> str:
    return run("bash", "-euo", "pipefail", "-c", commands)


def millrace(words: str, text: str = "", ordinal: int = 0) -> str:
    return run("kubectl", "exec", "-i", f"millrace-{ordinal}", "--", "millrace", *words.split(), text=text)


def containers() -> list[dict]:
    """Returns the status of each node's container, in the order of the pods."""
    pods = json.loads(shell("kubectl get pods -l app.kubernetes.io/name=millrace -o json"))["items"]
    return [status for pod in pods for status in pod["status"].get("containerStatuses", [])]


def await_ready(count: int) -> None:
    until(f"{count} pods are ready", lambda: [status["ready"] for status in containers()] == [True] * count, 2)


def change(options: str) -> None:
    shell(f"helm upgrade millrace deploy/chart --reset-then-reuse-values {options}")


def follow_scaling_row(name: str) -> None:
    (row,) = re.findall(rf"(?m)^\| {name} \|.*", PAGE)
    commands = re.findall(r"`millrace (.*?)`", row)
    assert commands, row
    for command in commands:
        millrace(command)


def create_secrets() -> None:
    """Creates the guide's Secrets, and writes the values that use them to secured.yaml."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365"
    shell(f"""
        {request} -subj /CN=ca -keyout ca.key -out ca.crt
        {request} -subj /CN=millrace -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:false \
            -addext 'subjectAltName=DNS:{SERVICE},DNS:*.millrace-headless.default.svc.cluster.local'
        for file in node admin app bob.password; do openssl rand -hex 16 >$file; done""")
    shell(blocks("TLS and SASL")[0])
    Path("secured.yaml").write_text(blocks("TLS and SASL", "yaml")[0])


def check_refused_rollback(reason: str) -> None:
    """Checks that a rollback to the first revision changes no pod, and follows the steps of docs/KUBERNETES.md."""
    running = json.loads(shell("helm status millrace -o json"))["version"]
    before = containers()
    refused("millrace-rollback", shell, "helm rollback millrace 1")
    assert reason in shell("kubectl logs millrace-rollback --all-containers")
    shell(f"helm rollback millrace {running}")
    assert containers() == before


def kill(ordinal: int) -> None:
    """Kills a pod without a clean shutdown, and keeps its replacement from being scheduled."""
    container = containers()[ordinal]["containerID"].removeprefix("containerd://")
    # The kubelet would restart a killed container at once. A suspended one cannot handle the deletion's SIGTERM.
    shell(f"""
        kubectl cordon node
        ctr --namespace k8s.io tasks kill --signal SIGSTOP {container}
        kubectl delete pod millrace-{ordinal} --grace-period 1""")


def guide() -> None:
    step("the installation as printed, with the image that is already loaded")
    commands = "".join(re.findall(r"(?m)^(?:helm|kubectl) .*\n", blocks("Install")[0]))
    status = shell(commands.replace("REGISTRY/millrace", f"localhost/millrace {SMALL}"))
    assert status.count("serving") == 3, status
    load = Load(SERVICE)

    step("five nodes, which a rollback does not remove")
    change("--set replicas=5 --wait")
    follow_scaling_row("More nodes")
    check_refused_rollback("would leave 3 of 5 nodes")

    step("back to three, only after a drain")
    refused("removes node 3", change, "--set replicas=3")
    for node in [4, 3]:
        millrace(f"cluster drain {node} --execute")
    change("--set replicas=3 --set 'drained={3,4}'")
    await_ready(3)
    for node in [4, 3]:
        millrace(f"cluster leave {node}")
        shell(f"kubectl delete pvc data-millrace-{node}")
    change("--set-json 'drained=[]'")
    load.finish()

    step("TLS and SASL are turned on with an outage, and neither on nor off by a rolling update")
    create_secrets()
    refused("cannot turn TLS on or off", change, "--set tls.secretName=millrace-tls")
    refused("cannot turn SASL on or off", change, "--set sasl.secretName=millrace-users")
    change("-f secured.yaml --set updateStrategy=OnDelete")
    shell("kubectl delete pod millrace-{0,1,2}")
    await_ready(3)
    check_refused_rollback("cannot change SASL_SSL to PLAINTEXT")
    assert len(millrace("consume load").split()) == 3 * load.sent


def growth() -> None:
    step("one node with TLS, SASL and a memory limit")
    create_secrets()
    shell(f"helm {INSTALL} deploy/chart -f secured.yaml --set replicas=1,resources.limits.memory=512Mi")
    shell(blocks("TLS and SASL")[1])
    security = {"security.protocol": "SASL_SSL", "ssl.ca.location": "ca.crt", "sasl.mechanism": "PLAIN"}
    load = Load(SERVICE, security | {"sasl.username": "admin", "sasl.password": Path("admin").read_text().strip()})

    step("from one node to three")
    change("--set replicas=3 --wait")
    follow_scaling_row("From one node")
    load.finish()


def upgrade() -> None:
    step("the chart and the image of the last release")
    shell(f"helm {INSTALL} ../old/deploy/chart --set image.tag=old")
    old_image = containers()[0]["imageID"]
    load = Load(SERVICE)

    step("a rolling upgrade")
    millrace("health insync --wait 120")
    change("--set image.tag= --wait")
    assert [status["imageID"] != old_image for status in containers()] == [True] * 3
    load.advances()

    step("pod 0 loses its volume")
    shell("kubectl delete pvc data-millrace-0 --wait=false; kubectl delete pod millrace-0")
    await_ready(3)
    load.finish()


def main() -> None:
    directory = Path(os.environ["KUBE_DIR"], "commands")
    directory.mkdir()
    (directory / "deploy").symlink_to(Path("deploy").resolve())
    os.chdir(directory)
    {"guide": guide, "growth": growth, "upgrade": upgrade}[sys.argv[1]]()

    step("a record is sent and read, and the cluster survives the loss of its controller")
    assert shell(blocks("Send and read a record")[0]).endswith("hello\n")
    assert [status["restartCount"] for status in containers()] == [0] * 3
    victim = survival.controller(millrace)["broker"]
    survival.check(functools.partial(millrace, ordinal=(victim + 1) % 3), victim, lambda: kill(victim))


main()
