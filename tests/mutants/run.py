#!/usr/bin/env python3
"""Puts published bugs into a copy of the broker's sources, and has the simulator or a test find each.

usage: run.py [--check | --write DIR | NAME...]
  --check      only sees whether each still fits the sources, and names a test that exists
  --write DIR  only writes the mutated sources to DIR

All go into one build, below `target/mutants`.
"""

import json
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

import blocks
import cli
import cluster
import flow
import group_types
import inputs
import links
import merging
import mirrors
import moves
import operations
import resumption
import security
import shares
import storage
import tier
import transactions
import zones
from mutant import Mutant

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "target/mutants"
# How many seeds a mutant may survive.
SEEDS = 1000
# The limits for all seeds of a mutant, and for one test or situation.
SEEDS_TIMEOUT_S = 900
TEST_TIMEOUT_S = 300
# This replaces `@`. It reads the environment once, because some mutants are on hot paths.
SWITCH = (
    "std::convert::identity({ static IS_ON: std::sync::LazyLock<bool> ="
    ' std::sync::LazyLock::new(|| std::env::var("MUTANT").is_ok_and(|name| name == "%s")); *IS_ON })'
)
MUTANTS = transactions.MUTANTS + security.MUTANTS + cluster.MUTANTS + operations.MUTANTS
MUTANTS += inputs.MUTANTS + storage.MUTANTS + shares.MUTANTS
MUTANTS += blocks.MUTANTS
MUTANTS += cli.MUTANTS
MUTANTS += group_types.MUTANTS
MUTANTS += tier.MUTANTS
MUTANTS += moves.MUTANTS
MUTANTS += zones.MUTANTS
MUTANTS += mirrors.MUTANTS
MUTANTS += flow.MUTANTS
MUTANTS += links.MUTANTS
MUTANTS += merging.MUTANTS
MUTANTS += resumption.MUTANTS


def mutated() -> dict[str, str]:
    """The files that change, by path."""
    texts: dict[str, str] = {}
    for it in MUTANTS:
        text = texts.get(it.path) or (ROOT / it.path).read_text()
        if text.count(it.right) != 1:
            sys.exit(f"{it.name}: {it.path} has {text.count(it.right)} times, and not once: {it.right}")
        texts[it.path] = text.replace(it.right, it.wrong.replace("@", SWITCH % it.name))
    # They read the environment now.
    state, rights = f"{transactions.COORDINATOR}/state.rs", "broker/shard/src/network/authorization.rs"
    texts[state] = texts[state].replace("const fn new", "fn new")
    texts[rights] = texts[rights].replace("\nconst fn", "\nfn")
    # The tests of the command line clear its environment, which would switch the mutant off.
    keeps_mutant = '.env_clear().envs(std::env::var_os("MUTANT").map(|it| ("MUTANT", it)))'
    for test in ROOT.glob("tests/broker/**/*.rs"):
        texts[str(test.relative_to(ROOT))] = test.read_text().replace(".env_clear()", keeps_mutant)
    return texts


def check_test_names() -> None:
    """A filter that matches nothing would pass with and without its mutant."""
    functions = subprocess.check_output(["git", "grep", "--untracked", "-hF", "fn ", "*.rs"], cwd=ROOT, text=True)
    names = " ".join(re.findall(r"fn (\w+)\(", functions))
    for it in MUTANTS:
        if it.test and it.test[1].rpartition("::")[2] not in names:
            sys.exit(f"{it.name}: no test matches {it.test[1]}")
        if it.situation:
            script, name = it.situation
            if f"def {name}(" not in (ROOT / f"tests/interop/python/{script}.py").read_text():
                sys.exit(f"{it.name}: {script}.py has no situation {name}")


def write(texts: dict[str, str], directory: Path) -> None:
    """Leaves unchanged files alone, so that Cargo does not build them again."""
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in listed.splitlines():
        source, path = ROOT / name, directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink():
            path.unlink(missing_ok=True)
            path.symlink_to(source.readlink())
        elif source.exists():
            content = texts[name].encode() if name in texts else source.read_bytes()
            if not path.exists() or path.read_bytes() != content:
                path.write_bytes(content)
            path.chmod(source.stat().st_mode)


def build(chosen: list[Mutant]) -> dict[str, str]:
    """The simulator and the tests, by their targets. Only the packages that have one of them are selected."""
    # Cargo builds the programs of the simulator and of the broker together with any test of theirs.
    wanted = {"sim", "tidy"} | {it.test[0] for it in chosen if it.test}
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=COPY)
    selection = set()
    for package in json.loads(metadata)["packages"]:
        for target in package["targets"]:
            if target["name"] in wanted and target["kind"] in (["lib"], ["test"]):
                selection.add(f"--package={package['name']}")
                selection.add("--lib" if target["kind"] == ["lib"] else f"--test={target['name']}")

    command = ["cargo", "test", "--no-run", "--target-dir=target", "--message-format=json-render-diagnostics"]
    told = subprocess.check_output([*command, *sorted(selection)], cwd=COPY, text=True)
    built = [it for it in map(json.loads, told.splitlines()) if it.get("executable")]
    return {it["target"]["name"]: it["executable"] for it in built if not it["executable"].endswith("/millrace")}


@cache
def run(mutant: str, timeout_s: int, *command: str) -> tuple[int | None, str, str]:
    """Returns the exit status, which is None after a timeout, and both outputs. Mutants share the runs without one."""
    environment = {**os.environ, "MUTANT": mutant, "MILLRACE": str(COPY / "target/debug/millrace")}
    with subprocess.Popen(command, cwd=COPY, env=environment, errors="replace", start_new_session=True,
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            stdout, stderr = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            # The group includes the brokers that a test has started.
            os.killpg(process.pid, signal.SIGKILL)
            return None, "", ""
    return process.returncode, stdout, stderr


def report(it: Mutant, found: bool, detail: str) -> bool:
    print(f"{it.name} ({it.mistake}): {'' if found else 'NOT FOUND: '}{detail}\n", end="", flush=True)
    return found


def is_found(programs: dict[str, str], it: Mutant) -> bool:
    """By a seed that finds nothing without it."""
    command = [programs["millrace-sim"], *it.kind, "--start"]
    status, stdout, stderr = run(it.name, SEEDS_TIMEOUT_S, *command, "0", "--seeds", str(SEEDS))
    before, _, replay = stdout.partition("replay: ")
    if not replay:
        return report(it, False, "the seeds time out" if status is None else f"the simulator exits with {status}")

    seed = replay.split("--start ")[1].split()[0]
    if run("", SEEDS_TIMEOUT_S, *command, seed, "--seeds", "1")[0] != 0:
        return report(it, False, f"seed {seed} also fails without it")
    what = " ".join((stderr or before.rpartition(f"seed {seed}: ")[2]).split())
    return report(it, True, f"seed {seed}: {what[:110]}")


def is_caught(programs: dict[str, str], it: Mutant) -> bool:
    """By a test that passes without it."""
    target, name = it.test or it.situation
    python = Path(os.environ.get("INTEROP_CACHE", ROOT / "target/interop-cache"), "python/bin/python")
    command = [programs[target]] if it.test else [str(python), f"tests/interop/python/{target}.py"]

    status, stdout, _ = run(it.name, TEST_TIMEOUT_S, *command, name)
    if status == 0:
        return report(it, False, f"{target} {name} {'matches no test' if ' 0 passed;' in stdout else 'passes'}")
    if run("", TEST_TIMEOUT_S, *command, name)[0] != 0:
        return report(it, False, f"{target} {name} also fails without it")
    return report(it, True, f"{target} {name} {'times out' if status is None else 'fails'}")


def main(arguments: list[str]) -> bool:
    texts = mutated()
    check_test_names()
    if arguments == ["--check"]:
        return True
    if len(arguments) == 2 and arguments[0] == "--write":
        directory = Path(arguments[1]).resolve()
        if directory == ROOT:
            sys.exit("--write would overwrite the sources")
        write(texts, directory)
        return True
    if set(arguments) - {it.name for it in MUTANTS}:
        sys.exit(f"{__doc__}\nnames: {' '.join(it.name for it in MUTANTS)}")

    chosen = [it for it in MUTANTS if it.mistake and (not arguments or it.name in arguments)]
    write(texts, COPY)
    programs = build(chosen)
    if any(it.situation for it in chosen):
        subprocess.run([ROOT / "tests/interop/install.sh", "python"], check=True)

    # Real brokers mostly wait, but could miss a deadline beside the simulator. They therefore run afterwards.
    seeded = [it for it in chosen if not it.test and not it.situation]
    with_brokers = [it for it in chosen if it.situation or it.test and it.test[0] == "broker"]
    in_process = [it for it in chosen if it not in seeded + with_brokers]
    cores = len(os.sched_getaffinity(0))
    results: list[bool] = []
    for check, mutants, workers in [
        (is_caught, in_process, cores), (is_found, seeded, cores), (is_caught, with_brokers, 2 * cores)
    ]:
        with ThreadPoolExecutor(workers) as pool:
            results += pool.map(partial(check, programs), mutants)
    print(f"{sum(results)} of {len(results)} were found")
    return all(results)


if __name__ == "__main__":
    sys.exit(0 if main(sys.argv[1:]) else 1)
