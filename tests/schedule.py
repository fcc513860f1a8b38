#!/usr/bin/env python3
"""Tests which parts `.ci/soak` runs and records, in a repository whose parts are stubs."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from contextlib import contextmanager, suppress
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[1] / ".ci"
# These programs stand for the parts `epoll`, `mutants` and `cli`, and for the build.
STUBS = ["tests/run.sh", "tests/mutants/run.py", "tests/interop/cli.sh", "bin/cargo"]
STUB = """#!/bin/sh
case "${0##*/} $1" in
    "$FAILING") exit 1 ;;
    "$HANGING") echo hanging && exec sleep 600 ;;
    "$CLEANING") git clean --force ;;
esac
"""
PARTS = ["epoll", "mutants", "cli"]


class ScheduleTest(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()), "repository")
        for stub in STUBS:
            (self.root / stub).parent.mkdir(parents=True, exist_ok=True)
            (self.root / stub).write_text(STUB)
            (self.root / stub).chmod(0o755)
        (self.root / ".ci").mkdir()
        for script in "soak", "common", "schedule":
            shutil.copy(SCRIPTS / script, self.root / ".ci")
        (self.root / ".gitignore").write_text("target\n")

        self.git("init", "--quiet")
        self.commit()

    def git(self, *arguments):
        author = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
        return subprocess.check_output(["git", *author, *arguments], cwd=self.root, text=True).strip()

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--quiet", "--allow-empty", "--message", "change")

    def options(self, variables):
        return {"env": {"PATH": f"{self.root}/bin:{os.environ['PATH']}", **variables}, "text": True}

    def soak(self, *arguments, **variables):
        command = [self.root / ".ci/soak", *arguments]
        return subprocess.run(command, capture_output=True, check=False, **self.options(variables))

    @contextmanager
    def hanging_soak(self, *arguments, **variables):
        """Runs until a stub hangs, and terminates the run after the body."""
        command = [self.root / ".ci/soak", *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(command, process_group=0, **pipes, **self.options(variables)) as process:
            try:
                self.assertIn("hanging\n", process.stdout)
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)

    def status(self, *parts):
        status = self.soak("--status", *parts)
        results = [line.split()[1] for line in status.stdout.splitlines()[1:-1]]
        self.assertEqual(status.returncode == 0, results == ["passed"] * len(parts), status)
        return results

    def started_within(self, minutes):
        lines = [line.split() for line in self.soak("--within", str(minutes), *PARTS).stdout.splitlines()]
        return [line[1] for line in lines if len(line) == 2 and line[0] == "===" and line[1] != "build"]

    def test_a_release_needs_every_part_at_its_own_commit(self):
        self.soak("epoll", "mutants")
        self.assertEqual(self.status(*PARTS), ["passed", "passed", "not-run"])
        self.soak("cli")
        self.assertEqual(self.status(*PARTS), ["passed"] * 3)

        tested = self.git("rev-parse", "--short=12", "HEAD")
        self.commit()
        self.assertEqual(self.status(*PARTS), ["not-run"] * 3)
        self.assertEqual(self.soak("--status", *PARTS).stdout.count(f" at {tested}, "), 3)

    def test_one_failed_check_fails_its_part_and_revokes_a_pass(self):
        self.soak("cli")
        self.assertEqual(self.soak("cli", "epoll", FAILING="cli.sh millrace").returncode, 1)
        self.assertEqual(self.status("cli", "epoll"), ["failed", "passed"])

    def test_a_part_without_its_inputs_has_not_run(self):
        self.assertEqual(self.soak("released", "epoll").returncode, 0)
        self.assertEqual(self.status("released", "epoll"), ["not-run", "passed"])

    def test_uncommitted_files_record_nothing(self):
        (self.root / "new").touch()
        self.assertIn("are not recorded", self.soak("epoll").stdout.splitlines()[0])
        self.assertEqual(self.status("epoll"), ["not-run"])

    def test_a_build_of_uncommitted_files_records_nothing(self):
        (self.root / "new").touch()
        self.soak("epoll", CLEANING="cargo build")
        self.assertEqual((self.git("status", "--porcelain"), self.status("epoll")), ("", ["not-run"]))

    def test_a_shortened_run_records_nothing(self):
        self.assertIn("SIM_SEEDS is set", self.soak("epoll", SIM_SEEDS="1").stdout)
        self.assertEqual(self.status("epoll"), ["not-run"])

    def test_a_second_run_in_one_checkout_is_refused(self):
        with self.hanging_soak("cli", HANGING="cli.sh kafka"):
            self.assertEqual(self.soak("epoll").returncode, 2)
        self.assertEqual(self.soak("epoll").returncode, 0)

    def test_an_interruption_revokes_a_pass_only_after_a_failure(self):
        self.soak("cli")
        for failing, result in ("", "passed"), ("cli.sh millrace", "failed"):
            with self.hanging_soak("cli", FAILING=failing, HANGING="cli.sh kafka"):
                pass
            self.assertEqual(self.status("cli"), [result])

    def test_a_signal_to_the_script_alone_ends_its_check(self):
        for hanging in "cargo build", "cli.sh kafka":
            with self.hanging_soak("cli", HANGING=hanging) as process:
                # Bash defers a signal that arrives between starting a command and waiting for it.
                while Path(f"/proc/{process.pid}/stat").read_text().split()[2] != "S":
                    time.sleep(0.01)
                process.terminate()
                # The output ends only when no process of the run is left.
                process.communicate(timeout=60)
            self.assertEqual(self.status("cli"), ["not-run"])

    def test_a_failing_mode_fails_the_seeds_and_ends_no_other_mode(self):
        simulator = self.root / "target/sim/millrace-sim"
        simulator.parent.mkdir(parents=True)
        simulator.write_text('#!/bin/sh\necho "$*"\n[ "$1 $4" != "--all $FAILING_MODE" ]\n')
        simulator.chmod(0o755)

        for mode, result in ("", "passed"), ("--broker", "failed"):
            output = self.soak("seeds", FAILING_MODE=mode).stdout
            self.assertEqual((output.count(": --all "), self.status("seeds")), (22, [result]))

    def test_a_hanging_part_runs_last_the_next_time(self):
        with self.hanging_soak("--within", "600", *PARTS, HANGING="run.sh --test"):
            pass
        self.assertEqual(self.started_within(600), ["mutants", "cli-millrace", "cli-kafka", "epoll"])

    def test_a_time_in_which_nothing_fits_is_an_error(self):
        self.assertEqual(self.soak("--within", "1", *PARTS).returncode, 1)

    def test_an_invalid_note_hides_no_result(self):
        self.git("notes", "--ref", "soak", "add", "--message", "not a result")
        self.soak("epoll")
        self.assertEqual(self.status("epoll"), ["passed"])

    def test_the_parts_that_have_waited_longest_run_first(self):
        self.soak("mutants")
        self.soak("epoll", FAILING="run.sh --test")
        self.assertEqual(self.started_within(600), ["cli-millrace", "cli-kafka", "mutants", "epoll"])

    def test_only_the_parts_that_fit_run(self):
        self.soak("epoll")
        record = [".ci/schedule", "record", self.git("rev-parse", "HEAD"), "mutants", "passed", "3000"]
        subprocess.run(record, cwd=self.root, check=True)
        self.assertEqual(self.started_within(40), ["epoll"])

    def test_the_results_of_two_machines_merge(self):
        remote = str(self.root.with_name("remote"))
        self.git("clone", "--quiet", "--bare", ".", remote)
        for part in "epoll", "mutants":
            self.git("update-ref", "-d", "refs/notes/soak")
            self.soak(part)
            subprocess.run([".ci/schedule", "sync", remote], cwd=self.root, check=True)

        self.assertEqual(self.status("epoll", "mutants"), ["passed"] * 2)
        self.assertEqual(self.git("-C", remote, "rev-parse", "notes/soak"), self.git("rev-parse", "notes/soak"))

    def test_an_unknown_part_or_time_starts_nothing(self):
        for arguments in ["epoll", "typo"], ["cli groups"], ["--status", "typo"], ["--within", "soon"], ["--within"]:
            result = self.soak(*arguments)
            self.assertEqual((result.returncode, result.stdout), (2, ""))


if __name__ == "__main__":
    unittest.main()
