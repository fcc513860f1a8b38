"""Builds the Dockerfile in a clean clone. Debian with this machine's toolchain and crates replaces the image `rust`."""

import os
import re
import subprocess
from pathlib import Path

from host import LOGS, WORK, run, step
from podman import podman, remove_all, run_readme, start

DEBIAN = Path(os.environ.get("INTEROP_CACHE", "target/interop-cache"), "debian-root")
REGISTRY = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "registry")
SYSROOT = os.environ.get("RUST_SYSROOT")
PROFILE = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("CARGO_PROFILE_")]


def import_base(name: str) -> None:
    variables = ["PATH=/rust/bin:/usr/bin", "CARGO_HOME=/cargo", "CARGO_NET_OFFLINE=true", *PROFILE]
    run("tar", "-cf", WORK / "debian.tar", "-C", DEBIAN, "--exclude=./var/cache", "--exclude=./dev/*", ".")
    podman("import", *(f"--change=ENV {variable}" for variable in variables), WORK / "debian.tar", name)


def check() -> None:
    start()
    clone = WORK / "clone"
    run("git", "clone", ".", clone)
    import_base(re.findall(r"(?m)^FROM (\S+)", (clone / "Dockerfile").read_text())[0])

    step("the Dockerfile builds")
    volumes = [f"--volume={SYSROOT}:/rust:ro", f"--volume={REGISTRY}:/cargo/registry:O"]
    command = ["podman", "build", "--pull=never", "--network=none", "--layers=false", *volumes, "-t", "cloned", "."]
    with (LOGS / "podman-dockerfile.log").open("w") as log:
        subprocess.run(command, cwd=clone, stdout=log, stderr=log, check=True)

    step("the image reports its commit, and runs the README's first example")
    try:
        commit = run("git", "-C", clone, "rev-parse", "--short=12", "HEAD").strip()
        version = podman("run", "--rm", "--network=none", "cloned", "--version")
        assert version.endswith(f" ({commit})\n"), version
        run_readme("cloned")
    finally:
        remove_all()
