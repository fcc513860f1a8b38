"""Runs a section of docs/RECIPES.md against three nodes, inside the namespaces that run.sh creates."""

import os
import re
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from broker import CACHE, INTEROP, Process, run, wait
from nodes import MILLRACE, Cluster

PAGE = Path(INTEROP, "../../docs/RECIPES.md").read_text()
PROGRAMS = Path(CACHE, "recipes")
TIMEOUT = 240


class Recipe:
    """The files and commands of one section, and the cluster that they use."""

    def __init__(self, directory: str, heading: str) -> None:
        self.heading = heading
        self.started = time.monotonic()
        self.directory = Path(directory)
        section = PAGE.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
        for name, text in re.findall(r"(?ms)^`([\w.]+)`:\n\n```\w+\n(.*?)^```", section):
            (self.directory / name).write_text(text)
        self.commands = "".join(re.findall(r"(?ms)^```sh\n(.*?)^```", section)).splitlines()
        self.unused = set(self.commands)
        self.servers: list[Process] = []
        (self.directory / "millrace").symlink_to(MILLRACE)
        self.path = [self.directory, PROGRAMS / "python/bin"]
        self.environment = {
            "HOME": directory, "LANG": "C.UTF-8", "AWS_EC2_METADATA_DISABLED": "true",
            "JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:-UsePerfData "
                                 f"-Djava.io.tmpdir={directory} -Duser.home={directory}",
        }
        self.cluster = Cluster(directory, "cluster")
        self.checks = self.cluster.checks
        self.cluster.settings = {
            "transaction.state.log.num.partitions": 3, "replica.lag.time.max.ms": 30001, "millrace.shards": 1,
        }
        for port in (9092, 9093, 9094):
            node = self.cluster.node()
            node.port = port
            self.cluster.start(node, *self.cluster.nodes[:-1])
        self.cluster.grow(3)

    def _spawn(self, part: str) -> Process:
        [command] = [it for it in self.commands if part in it]
        self.unused.discard(command)
        return self._spawn_command(part, command)

    def _spawn_command(self, name: str, command: str) -> Process:
        environment = {**self.environment, "PATH": os.pathsep.join([*map(str, self.path), os.environ["PATH"]])}
        return Process(name, ["bash", "-c", f"exec {command} >&2"], self.directory,
                       cwd=self.directory, env=environment, start_new_session=True)

    def run(self, part: str) -> str:
        """Runs the section's command that contains `part`, and returns its output."""
        program = self._spawn(part)
        self.checks.equal(f"the exit status of {part}", program.process.wait(TIMEOUT), 0)
        return program.errors(1000)

    def start(self, part: str, port: int | None = None) -> Process:
        """Starts the section's command that contains `part`, which must then run until it is killed."""
        self.servers.append(self._spawn(part))
        if port:
            self.wait(f"{part} listens", lambda: listens(port))
        return self.servers[-1]

    def start_command(self, name: str, command: str) -> None:
        """Starts a server whose command is not in the section."""
        self.servers.append(self._spawn_command(name, command))

    def kill(self, server: Process) -> None:
        os.killpg(server.process.pid, signal.SIGKILL)
        server.process.wait()
        self.servers.remove(server)

    def wait(self, what: str, done: Callable[[], object]) -> None:
        def poll() -> object:
            for server in self.servers:
                self.checks.true(f"{server.name} has exited", server.is_up())
            return done()

        wait(self.checks, what, poll, TIMEOUT)
        self.report(what)

    def report(self, text: str) -> None:
        print(f"{self.heading}: {time.monotonic() - self.started:.0f} s: {text}", flush=True)

    @contextmanager
    def without_leader(self, topic: str) -> Iterator[None]:
        """Kills the leader of the topic's first partition, and restarts it after the block."""
        leader = self.cluster.partitions(topic)[0].leader
        [node] = [it for it in self.cluster.nodes if it.id == leader]
        node.kill()
        yield
        self.cluster.start(node, *self.cluster.nodes)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def verify(heading: str, steps: Callable[[Recipe], None]) -> None:
    """Creates the section's topics, performs the steps, and exits."""

    def main(directory: str) -> None:
        recipe = Recipe(directory, heading)
        recipe.run("topic create")
        steps(recipe)
        recipe.checks.equal("the commands that were not run", recipe.unused, set())
        recipe.checks.true("every node is running", all(it.process.is_up() for it in recipe.cluster.nodes))
        recipe.report("passed")

    run(main)
