"""Runs the scripts of deploy/ in a copy of their files. Stand-ins replace the tools that would take many minutes."""

import os
import platform
import re
import shutil
from pathlib import Path

from host import WORK, refused, run

MACHINE = platform.machine()
# Each program that this cargo builds is a copy of `true`, followed by the flags of the profile, if one is in effect.
CARGO = """
[ "$1" = build ] || exec echo millrace@1.2.3
output=target/$CARGO_BUILD_TARGET/dist
mkdir -p "$output"
for argument; do
    case $argument in --bin=*) cat /bin/true ${PGO_WORK:+"$PGO_WORK/flags"} >"$output/${argument#--bin=}" ;; esac
done
chmod +x "$output"/*
echo "$RUSTFLAGS" >>rustflags
echo "$*" >>builds
"""
BUILD_TOOLS = {
    "bin/cargo": CARGO,
    "bin/rustc": 'echo "$PWD/bin"',
    "bin/llvm-profdata": "echo _ZN8millrace4main",
    "bin/nm": "echo 0 T _ZN8millrace4main",
    "bin/java": "",
    "bin/protoc": "",
    "bin/git": '[ "$1" = ls-files ] || echo 1',
    "bin/python3": "",
    "bench-harness/clients/run.sh": "",
}


def checkout(name: str, stand_ins: dict[str, str]) -> Path:
    root = WORK / name
    root.mkdir()
    run("cp", "-a", "deploy", "docs", "LICENSE", root)
    for path, commands in stand_ins.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(f"#!/bin/sh\n{commands}\n")
        (root / path).chmod(0o755)
    return root


def run_in(root: Path, *command: str) -> str:
    return run("env", f"--chdir={root}", f"PATH={root}/bin:{os.environ['PATH']}", *command)


def check_links(manual: Path) -> None:
    """A package's manual has every file that its pages link to."""
    assert (manual / "guide/ship-logs.md").exists()
    for page in manual.rglob("*.md"):
        for target in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text()):
            assert (page.parent / target).exists(), f"{page} links to {target}"


def pgo() -> None:
    """PGO_DATA skips the training. The packaging is real, apart from the manual pages and the licenses."""
    manual_pages = 'case "$*" in -9n*man1*) ;; *) PATH=${PATH#*:} exec gzip "$@" ;; esac'
    root = checkout("pgo", BUILD_TOOLS | {"bin/gzip": manual_pages})
    script = ["PGO_DATA=LICENSE", "docs/deploy/pgo.sh"]
    packages = root / "target/pgo/deploy"
    tarball = packages / f"millrace-1.2.3-linux-{MACHINE}.tar.gz"

    refused("usage", run_in, root, *script, "--unknown")
    run_in(root, *script, "--check")
    assert not (root / "target").exists()

    run_in(root, *script, "--compile")
    assert b"-Cprofile-use=" in (root / f"target/programs/{MACHINE}/millrace").read_bytes()
    assert not packages.exists()

    run_in(root, *script)
    assert list(packages.glob("millrace_1.2.3_*.deb")) and not (root / "target/deploy").exists()
    run("tar", "-xzf", tarball, "--strip-components=1", "--one-top-level=unpacked", "-C", root)
    assert (root / "unpacked/bin/millrace").exists()
    check_links(root / "unpacked/share/doc/millrace")

    shutil.rmtree(packages)
    run_in(root, *script, "docs/deploy/build.sh")
    assert tarball.exists()
    assert len(set((root / "rustflags").read_text().splitlines())) == 1, "other flags would rebuild everything"
    for build in (root / "builds").read_text().splitlines():
        is_benchmark = "--bin=millrace-bench" in build
        assert ("--features=foreign" in build) == is_benchmark, build
        assert not is_benchmark or build.count("--bin=") == 1, "the broker would get the benchmark's features"
    refused("exited with 1", run_in, root, *script, "false")


def publish() -> None:
    record = 'echo "${0##*/} $*" >>../pushed'
    root = checkout("publish", {"bin/skopeo": record, "bin/helm": record})
    script = ["deploy/publish.sh", "files", "registry.invalid/Owner"]
    files = root / "files"
    files.mkdir()

    def add(name: str) -> None:
        (files / name).write_text(name)
        run_in(files, "sh", "-c", "sha256sum millrace* >SHA256SUMS")

    add("millrace-1.2.3-image.oci.tar")
    refused("no chart of version 1.2.3", run_in, root, *script)
    add("millrace-1.2.3.tgz")
    (files / "millrace-1.2.3.tgz").write_text("changed")
    refused("did NOT match", run_in, root, *script)
    assert not (root / "pushed").exists()

    add("millrace-1.2.3.tgz")
    run_in(root, *script)
    assert (root / "pushed").read_text().splitlines() == [
        "skopeo copy --all oci-archive:millrace-1.2.3-image.oci.tar docker://registry.invalid/owner/millrace:1.2.3",
        "helm push millrace-1.2.3.tgz oci://registry.invalid/owner/charts",
    ]
