"""Runs the services of compose.yaml as `docker compose config` renders them."""

import json
import re
import shutil
import signal
from pathlib import Path

import survival
from host import IMAGE, WORK, Container, get, image_command, publish, records, refused, run, step, until
from load import Load


class Project:
    def __init__(self) -> None:
        rendered = run("docker-compose", "-f", "deploy/compose.yaml", "config", "--format", "json")
        self.services = json.loads(rendered)["services"]
        self.running: dict[str, Container] = {}
        for name, service in self.services.items():
            assert service["read_only"] and not any(map(service.get, ["command", "entrypoint", "user", "depends_on"]))
            for port in service["ports"]:
                publish((port["host_ip"], int(port["published"])), lambda to=(name, port["target"]): to)

    def up(self, name: str) -> Container:
        (volume,) = self.services[name]["volumes"]
        source = WORK / volume["source"]
        if not source.exists():
            # Docker initializes a new volume from the image.
            run("cp", "-a", f"{IMAGE}{volume['target']}", source)
        user = int(re.findall(r"(?m)^USER (\d+)", Path("deploy/Containerfile").read_text())[0])
        environment, mounts = self.services[name]["environment"], [(str(source), volume["target"], False)]
        self.running[name] = node = Container(f"compose-{name}", image_command, environment, mounts, user, [0])
        records[name] = node.address
        return node

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> int:
        status = self.running.pop(name).stop(how)
        del records[name]
        return status

    def millrace(self, words: str, text: str = "") -> str:
        return self.running["node1"].execute("millrace", *words.split(), text=text)

    def health(self, name: str, *more: str) -> str:
        kind, *command = self.services[name]["healthcheck"]["test"]
        assert kind == "CMD", "the image has no shell"
        return self.running[name].execute(*command, *more)


def check() -> None:
    project = Project()
    step("a node that waits for the others is unhealthy, and SIGTERM ends it as PID 1")
    project.up("node3")
    until("the published admin port responds", lambda: get("http://127.0.0.1:39095/healthz")[0] == 200)
    refused("waiting for its cluster", project.health, "node3")
    assert project.stop("node3") == 128 + signal.SIGTERM

    step("cold start")
    for name in ["node3", "node1", "node2"]:
        project.up(name)
    for name in project.services:
        project.health(name, "--wait=180")
    load = Load("127.0.0.1:19092,127.0.0.1:29092,127.0.0.1:39092")
    settings = project.millrace("config describe --topic load --all")
    assert re.search(r"millrace.durability\W+group-commit\b", settings), settings
    assert re.search(r"min.insync.replicas\W+2\b", settings), settings

    step("rolling restart")
    for name in project.services:
        assert project.stop(name) == 0
        project.up(name)
        project.health(name, "--wait=180")

    step("the first node loses its volume")
    project.stop("node1", signal.SIGKILL)
    shutil.rmtree(WORK / "node1")
    project.up("node1").execute("millrace", "health", "insync", "--wait=180")
    assert load.cluster_id in (WORK / "node1/meta.properties").read_text()
    assert "load" in project.millrace("topic list")
    load.finish()

    step("the cluster survives the loss of another node")
    survival.check(project.millrace, 2, lambda: project.stop("node2", signal.SIGKILL))
    for name in list(project.running):
        project.stop(name, signal.SIGKILL)
