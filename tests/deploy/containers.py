"""Runs the image, the Compose file, the chart's pod and the Testcontainers variant on Podman."""

import contextlib
import os
import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

from control import CHART, helm
from host import LOGS, WORK, get, run, step
from load import Load
from podman import create_image, import_shell_image, podman, remove_all, run_readme, start

STARTS = int(os.environ.get("CONTAINER_STARTS", "3"))
JARS = Path(os.environ.get("INTEROP_CACHE", "target/interop-cache"), "testcontainers")


@contextlib.contextmanager
def engine() -> Iterator[None]:
    start()
    create_image()
    try:
        yield
    finally:
        for name in podman("ps", "--all", "--format={{.Names}}").split():
            with (LOGS / f"podman-{name}.log").open("w") as log:
                subprocess.run(["podman", "logs", name], stdout=log, stderr=log, check=False)
        remove_all()


def millrace(container: str, words: str, text: str = "") -> str:
    return podman("exec", "--interactive", container, "millrace", *words.split(), text=text)


def check_confinement(container: str) -> None:
    process = Path("/proc", podman("inspect", "--format={{.State.Pid}}", container).strip())
    status = (process / "status").read_text()
    assert all(line in status for line in ["Uid:\t10001", "Seccomp:\t2", "CapEff:\t" + "0" * 16]), status
    assert os.statvfs(process / "root").f_flag & os.ST_RDONLY


@engine()
def image() -> None:
    limits = ["--read-only", "--read-only-tmpfs=false", "--cap-drop=all", "--memory=512m", "--cpus=1"]
    ports = ["--publish=127.0.0.1:9092:9092", "--publish=127.0.0.1:9095:9095"]
    for driver, profile in [("epoll", []), ("io_uring", ["--security-opt=seccomp=docs/seccomp.json"])]:
        step(f"a confined container uses {driver}, and sees its memory limit")
        podman("run", "--detach", f"--name={driver}", f"--volume={driver}:/data", *limits, *ports, *profile, "millrace")
        millrace(driver, "health --wait=180")
        check_confinement(driver)
        metrics = get("http://127.0.0.1:9095/metrics")[1]
        assert re.search(rf"millrace_build_info.*{driver}", metrics), metrics
        assert f"\nmillrace_memory_limit_bytes {512 << 20}\n" in metrics

        step("it keeps its records across SIGKILL, and stops cleanly")
        millrace(driver, "produce greetings", "hello\n")
        load = Load("127.0.0.1:9092")
        podman("kill", driver)
        podman("wait", driver)
        podman("start", driver)
        load.finish()
        assert millrace(driver, "consume greetings") == "hello\n"
        podman("stop", "--time=120", driver)
        assert podman("wait", driver).strip() == "0"

    step("a mounted file applies beside flags, and the data goes to the volume although the file does not name it")
    mounted = WORK / "mounted.properties"
    mounted.write_text("listeners=PLAINTEXT://127.0.0.1:9092\nnum.partitions=7\n")
    volumes = ["--volume=mounted:/data", f"--volume={mounted}:/etc/millrace/server.properties"]
    podman("run", "--detach", "--name=mounted", *volumes, *limits, "millrace", "--shards=1")
    millrace("mounted", "health --wait=180")
    settings = millrace("mounted", "config describe --broker 1")
    assert re.search(r"num.partitions\W+7\b", settings) and re.search(r"log.dirs\s+/data\b", settings), settings

    podman("cp", "epoll:/etc/ssl/certs/ca-certificates.crt", WORK / "bundle.crt")
    assert "BEGIN CERTIFICATE" in (WORK / "bundle.crt").read_text()
    podman("cp", "epoll:/THIRD-PARTY-LICENSES", WORK / "licenses")
    assert "===== glibc" in (WORK / "licenses").read_text()


@engine()
def readme() -> None:
    run_readme("millrace")


@engine()
def compose() -> None:
    command = ["env", "MILLRACE_IMAGE=localhost/millrace", "docker-compose", "-f", "deploy/compose.yaml"]
    nodes = ["node1", "node2", "node3"]

    step("cold start")
    # Podman schedules health checks only under systemd, so `up --wait` would not end.
    run(*command, "up", "--detach", "--pull=never")
    for node in nodes:
        millrace(f"millrace-{node}-1", "health caughtup --wait=180")
        podman("healthcheck", "run", f"millrace-{node}-1")
        check_confinement(f"millrace-{node}-1")
    load = Load("127.0.0.1:19092,127.0.0.1:29092,127.0.0.1:39092")

    step("rolling restart")
    for node in nodes:
        run(*command, "up", "--detach", "--pull=never", "--force-recreate", node)
        millrace(f"millrace-{node}-1", "health caughtup --wait=180")
    load.finish()


def pod_manifest() -> str:
    """Returns a single node's ConfigMap and pod. Podman has no StatefulSets, variables in arguments or cluster DNS."""
    values = {
        "image": {"repository": "localhost/millrace", "tag": "latest", "pullPolicy": "Never"},
        "replicas": 1,
        "persistence": {"enabled": False},
        "resources": {"limits": {"cpu": 2, "memory": "1Gi"}},
    }
    config_map, stateful_set = (
        helm("template", "millrace", CHART, f"--show-only=templates/{name}.yaml", **values)
        for name in ["configmap", "statefulset"]
    )

    template = textwrap.dedent(stateful_set.partition("\n  template:\n")[2])
    template = template.replace("metadata:\n", "metadata:\n  name: millrace-0\n", 1)
    template = re.sub(r"\$\(POD_NAME\)\.[\w.-]+\.cluster\.local", "localhost", template)
    template = template.replace("$(POD_NAME)", "millrace-0").replace("status.hostIP", "metadata.name")
    # Podman 4 limits an annotation to 63 characters.
    template = re.sub(r"(checksum/config:).*", r"\1 none", template)
    return f"{config_map}\n---\napiVersion: v1\nkind: Pod\n{template}"


@engine()
def pod() -> None:
    step("the chart's pod serves clients within its security context and its limits")
    podman("kube", "play", "-", text=pod_manifest())
    container = "millrace-0-millrace"
    millrace(container, "health caughtup --wait=180")
    check_confinement(container)
    assert re.search(r"millrace.shards\W+2\b", millrace(container, "config describe --broker 0"))

    millrace(container, "produce greetings", "hello\n")
    assert millrace(container, "consume greetings") == "hello\n"


@engine()
def testcontainers() -> None:
    import_shell_image("shell")
    base = "--build-arg=BASE=localhost/shell"
    podman("build", "--pull=never", base, "-t", "millrace-testcontainers", "deploy/testcontainers")

    step(f"{STARTS} starts, each with a producer and a consumer group")
    # Both features would pull an image.
    options = {"TESTCONTAINERS_RYUK_DISABLED": "true", "TESTCONTAINERS_CHECKS_DISABLE": "true"}
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", f"-Duser.home={WORK}"]
    java += ["-Dorg.slf4j.simpleLogger.log.org.apache.kafka=warn", "-cp", f"{JARS}/*:{JARS}/classes"]
    with (LOGS / "podman-testcontainers.log").open("w") as log:
        output = subprocess.check_output([*java, "ContainerStarts", str(STARTS)], env=os.environ | options, stderr=log)
    assert output.decode().splitlines() == [f"start {number + 1}" for number in range(STARTS)], output
