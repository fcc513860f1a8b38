"""A Podman with its own storage, networks and API socket, and the images that it builds. Nothing is pulled."""

import functools
import os
import re
import shutil
import subprocess
from pathlib import Path

from control import spawn
from host import WORK, run, until

FILES = Path(os.environ.get("DEPLOY_FILES", "target/deploy")).resolve()
SOCKET = Path("/run/podman.sock")
SETTINGS = """
[containers]
# Podman's defaults exceed what a confined root may set.
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[network]
network_config_dir = "/run/networks"
"""
STORAGE = f"""
[storage]
driver = "overlay"
graphroot = "{WORK}/storage"
runroot = "/run/storage"
"""


def podman(*arguments: str | Path, text: str = "") -> str:
    return run("podman", *arguments, text=text)


def confine_cgroups() -> None:
    """Mounts the v1 hierarchies again in the cgroup namespace, so that containers stay within the test's own limits."""
    for line in Path("/proc/mounts").read_text().splitlines():
        _, target, kind, options, *_ = line.split()
        if kind == "cgroup":
            run("umount", target)
            run("mount", "-t", kind, "-o", options, kind, target)


@functools.cache
def start() -> None:
    """Starts the API service."""
    # The user's engine keeps its socket, locks and caches here.
    for directory in ["/run", "/dev/shm", "/var/lib"]:
        run("mount", "-t", "tmpfs", "none", directory)
    confine_cgroups()

    for variable, text in [("CONTAINERS_CONF", SETTINGS), ("CONTAINERS_STORAGE_CONF", STORAGE)]:
        (WORK / variable).write_text(text)
        os.environ[variable] = str(WORK / variable)
    os.environ["DOCKER_HOST"] = f"unix://{SOCKET}"

    spawn("podman", "system", "service", "--time=0", f"unix://{SOCKET}")
    until("the API service listens", SOCKET.exists)


@functools.cache
def create_image() -> None:
    """Creates the image `millrace` from the output of deploy/release.sh or deploy/build.sh."""
    if archive := next(FILES.glob("*.oci.tar"), None):
        name = podman("load", "--input", archive).split()[-1]
        podman("tag", name, "millrace")
    else:
        podman("build", "--pull=never", "-t", "millrace", "-f", "deploy/Containerfile", FILES)


def run_readme(image: str) -> None:
    """Runs the README's first example with one container for each command, in the test's network namespace."""
    command = ["podman", "run", "--rm", "--interactive", "--pull=never", "--network=host", image]
    subprocess.run([".ci/readme", "--program", *command], check=True, timeout=300)


def import_shell_image(name: str) -> None:
    """Creates a base image from this machine's sh, bash and sleep."""
    root = WORK / name
    for program in ["/bin/sh", "/bin/bash", "/bin/sleep"]:
        for file in [program, *re.findall(r"/\S+", run("ldd", program))]:
            run("install", "-D", file, f"{root}{file}")
    run("install", "-d", "-m", "1777", root / "tmp")

    podman("import", shutil.make_archive(str(root), "tar", root), f"localhost/{name}")


def remove_all() -> None:
    """Removes the containers, whose cgroups would outlast the test's namespaces."""
    podman("pod", "rm", "--all", "--force", "--time=0")
    podman("rm", "--all", "--force", "--time=0")
