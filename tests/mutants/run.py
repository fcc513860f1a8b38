#!/usr/bin/env python3
"""Puts published bugs into a copy of the broker's sources, and has the simulator or a test find each.

usage: run.py [--check] [NAME...]
  --check  only sees whether each still fits the sources

All go into one build, below `target/mutants`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import cli
import cluster
import group_types
import inputs
import mirrors
import moves
import operations
import security
import shares
import storage
import tier
import transactions
from mutant import Mutant

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "target/mutants"
# How many seeds a mutant may survive.
SEEDS = 1000
MUTANTS = transactions.MUTANTS + security.MUTANTS + cluster.MUTANTS + operations.MUTANTS
MUTANTS += inputs.MUTANTS + storage.MUTANTS + shares.MUTANTS
MUTANTS += cli.MUTANTS
MUTANTS += group_types.MUTANTS
MUTANTS += tier.MUTANTS
MUTANTS += moves.MUTANTS
MUTANTS += mirrors.MUTANTS


def mutated() -> dict[str, str]:
    """The files that change, by path."""
    texts: dict[str, str] = {}
    for it in MUTANTS:
        text = texts.get(it.path) or (ROOT / it.path).read_text()
        if text.count(it.right) != 1:
            sys.exit(f"{it.name}: {it.path} has {text.count(it.right)} times, and not once: {it.right}")
        is_on = f'std::env::var("MUTANT").is_ok_and(|it| it == "{it.name}")'
        texts[it.path] = text.replace(it.right, it.wrong.replace("@", is_on))
    # They read the environment now.
    state, rights = f"{transactions.COORDINATOR}/state.rs", "src/shard/network/authorization.rs"
    texts[state] = texts[state].replace("const fn new", "fn new")
    texts[rights] = texts[rights].replace("\nconst fn", "\nfn")
    # The tests of the command line clear its environment, which would switch the mutant off.
    keeps_mutant = '.env_clear().envs(std::env::var_os("MUTANT").map(|it| ("MUTANT", it)))'
    for test in ROOT.glob("tests/broker/cli/*.rs"):
        texts[str(test.relative_to(ROOT))] = test.read_text().replace(".env_clear()", keeps_mutant)
    return texts


def build(texts: dict[str, str], chosen: list[Mutant]) -> dict[str, str]:
    """The simulator and the tests, by their targets."""
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in listed.splitlines():
        content = texts[name].encode() if name in texts else (ROOT / name).read_bytes()
        path = COPY / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    # Cargo builds the programs of the simulator and of the broker together with any test of theirs.
    command = ["cargo", "test", "--no-run", "--workspace", "--lib", "--target-dir", "target"]
    for target in sorted({"sim", "broker"} | {it.test[0] for it in chosen if it.test}):
        command += [] if target.startswith("millrace") else ["--test", target]
    told = subprocess.check_output([*command, "--message-format", "json-render-diagnostics"], cwd=COPY, text=True)
    built = [it for it in map(json.loads, told.splitlines()) if it.get("executable")]
    return {it["target"]["name"]: it["executable"] for it in built if not it["executable"].endswith("/millrace")}


def is_found(simulator: str, it: Mutant) -> bool:
    """By a seed that finds nothing without it."""

    def play(mutant: str, start: str, seeds: int) -> subprocess.CompletedProcess[str]:
        command = [simulator, *it.kind, "--start", start, "--seeds", str(seeds)]
        return subprocess.run(command, env={**os.environ, "MUTANT": mutant}, capture_output=True, text=True)

    run = play(it.name, "0", SEEDS)
    before, _, replay = run.stdout.partition("replay: ")
    seed = replay.split("--start ")[1].split()[0] if replay else None
    if seed is None or play("", seed, 1).returncode != 0:
        print(f"{it.name} ({it.mistake}): NOT FOUND", flush=True)
        return False
    what = " ".join((run.stderr or before.rpartition(f"seed {seed}: ")[2]).split())
    print(f"{it.name} ({it.mistake}): seed {seed}: {what[:110]}", flush=True)
    return True


def is_caught(programs: dict[str, str], it: Mutant) -> bool:
    """By a test that passes without it."""
    target, name = it.test or it.situation
    python = Path(os.environ.get("INTEROP_CACHE", ROOT / "target/interop-cache"), "python/bin/python")
    command = [programs[target]] if it.test else [python, f"tests/interop/python/{target}.py"]

    def passes(mutant: str) -> bool:
        environment = {**os.environ, "MUTANT": mutant, "MILLRACE": str(COPY / "target/debug/millrace")}
        return subprocess.run([*command, name], cwd=COPY, env=environment, capture_output=True).returncode == 0

    caught = passes("") and not passes(it.name)
    print(f"{it.name} ({it.mistake}): {f'{target} {name} fails' if caught else 'NOT FOUND'}", flush=True)
    return caught


def main(arguments: list[str]) -> bool:
    texts = mutated()
    if arguments == ["--check"]:
        return True
    if set(arguments) - {it.name for it in MUTANTS}:
        sys.exit(f"{__doc__}\nnames: {' '.join(it.name for it in MUTANTS)}")
    chosen = [it for it in MUTANTS if it.mistake and (not arguments or it.name in arguments)]
    programs = build(texts, chosen)
    if any(it.situation for it in chosen):
        subprocess.run([ROOT / "tests/interop/install.sh", "python"], check=True)
    return all([
        is_caught(programs, it) if it.test or it.situation else is_found(programs["millrace-sim"], it)
        for it in chosen
    ])


sys.exit(0 if main(sys.argv[1:]) else 1)
