"""What a container engine provides: the image, a bridge, DNS, published ports and confined processes."""

import contextlib
import itertools
import json
import os
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

LOGS = Path("target/deploy-tests", "-".join(sys.argv[1:]) or "all").resolve()
WORK = LOGS / "work"
IMAGE = WORK / "image"
GATEWAY = "10.244.0.1"

# The DNS records, the failures of background threads, and the image's ENTRYPOINT and CMD.
records: dict[str, str] = {}
faults: list[str] = []
image_command: list[str] = []
numbers = itertools.count(2)


def run(*command: str | Path, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command[0]} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def refused(part: str, action: Callable[..., Any], *arguments: Any, **options: Any) -> None:
    """Checks that an action fails with a message that contains `part`."""
    try:
        action(*arguments, **options)
    except RuntimeError as error:
        assert part in str(error), f"{part!r} is not in: {error}"
    else:
        raise AssertionError(f"accepted: {arguments} {options}")


def step(text: str) -> None:
    print(f"  {time.strftime('%T')} {text}")


def until(what: str, condition: Callable[[], Any], pause: float = 0.2) -> Any:
    deadline = time.monotonic() + 180
    while not (result := condition()):
        assert not faults, "\n".join(faults)
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(pause)
    return result


def background(action: Callable[..., Any], *arguments: Any) -> threading.Thread:
    def guarded() -> None:
        try:
            action(*arguments)
        except Exception:  # noqa: BLE001 - Any error fails the scenario.
            faults.append(traceback.format_exc())

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def get(url: str, **headers: str) -> tuple[int, str]:
    """Returns the status and the body. The status is 0 if there is no response."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=5) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def prepare() -> None:
    shutil.rmtree(LOGS, ignore_errors=True)
    os.umask(0o022)
    WORK.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "none", WORK)
    # No tool may find the user's cluster, engine or proxy.
    program, path = os.environ["MILLRACE"], os.environ["PATH"]
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(WORK))
    (WORK / "kubeconfig").touch(0o600)
    commands = ["link set lo up", "link add pods address 02:00:00:00:00:01 type bridge", "link set pods up"]
    commands += [f"address add {GATEWAY}/24 dev pods", "route add local 10.96.0.0/15 dev lo"]
    run("ip", "-batch", "-", text="\n".join(commands))
    build_image(program)
    run("mount", "--bind", IMAGE / "etc/resolv.conf", "/etc/resolv.conf")
    background(serve_dns)


def build_image(program: str) -> None:
    """Follows the Containerfile. A test build is not static, so its libraries are added."""
    files = WORK / "context/image/native"
    run("install", "-D", "/dev/null", files / "bin/millrace")
    run("install", "-D", "/dev/null", files / "etc/ssl/certs/ca-certificates.crt")
    run("install", "-D", "deploy/container.properties", files / "etc/millrace/server.properties")
    (WORK / "context/volume/data").mkdir(parents=True)
    image_command.extend(run(sys.executable, ".ci/image.py", WORK / "context", IMAGE, "native").split())
    shutil.copy(program, IMAGE / "bin/millrace")
    # ldd fails for a static program, which needs no library.
    libraries = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    # The cache names the libraries outside the default directories, such as those of a newer GCC.
    for file in ["/etc/ld.so.cache", *re.findall(r"/\S+", libraries)]:
        run("install", "-D", file, f"{IMAGE}{file}")
    run("install", "-D", "/dev/null", IMAGE / "dev/urandom")
    (IMAGE / "proc").mkdir()
    (IMAGE / "etc/resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch svc.cluster.local\noptions ndots:5\n")


def serve_dns() -> None:
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((GATEWAY, 53))
    while True:
        query, client = server.recvfrom(512)
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        address, answer = records.get(".".join(labels)), b""
        if address and query[at + 1 : at + 3] == b"\0\1":
            answer = struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
        header = struct.pack("!5H", 0x8580 if address else 0x8583, 1, bool(answer), 0, 0)
        with contextlib.suppress(OSError):
            server.sendto(query[:2] + header + query[12 : at + 5] + answer, client)


def publish(address: tuple[str, int], target: Callable[[], tuple[str, int] | None]) -> None:
    """Forwards each connection to the target of that moment."""

    def forward(client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            if not (backend := target()):
                return
            with socket.create_connection(backend, 5) as server:
                while True:
                    for source in select.select([client, server], [], [])[0]:
                        if not (data := source.recv(65536)):
                            return
                        (server if source is client else client).sendall(data)

    def accept(listener: socket.socket) -> None:
        while True:
            background(forward, listener.accept()[0])

    background(accept, socket.create_server(address))


@dataclass
class Container:
    """A process with a read-only root, its own PID namespace, and an IP address that was never used before."""

    name: str
    command: list[str]
    environment: dict[str, str]
    mounts: list[tuple[str, str, bool]]
    user: int
    groups: list[int]
    profile: str | None = None
    root: str = str(IMAGE)

    def __post_init__(self) -> None:
        number = next(numbers)
        self.address, self.link, self.network = f"10.244.0.{number}", f"pod{number}", WORK / f"net{number}"
        self.network.touch()
        commands = [f"link add eth0 type veth peer name {self.link} netns 1", "link set lo up", "link set eth0 up"]
        commands += [f"address add {self.address}/24 dev eth0", f"route add default via {GATEWAY}"]
        run("unshare", f"--net={self.network}", "ip", "-batch", "-", text="\n".join(commands))
        run("ip", "link", "set", self.link, "master", "pods", "up")
        self.log = LOGS / f"{self.name}.{number:03}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(self.confined(self.command), stdout=log, stderr=log)

    def confined(self, command: list[str]) -> list[str]:
        spec = json.dumps(asdict(self) | {"command": command})
        namespaces = ["nsenter", f"--net={self.network}", "unshare", "--mount", "--pid", "--fork"]
        return [*namespaces, sys.executable, "-IS", "tests/deploy/enter.py", spec]

    def execute(self, *command: str, text: str = "") -> str:
        return run(*self.confined(list(command)), text=text)

    def admin(self, path: str, **headers: str) -> tuple[int, str]:
        return get(f"http://{self.address}:9095{path}", **headers)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Returns the exit status. A process that ignores the signal fails the test."""
        if self.process.poll() is None:
            os.kill(int(run("ps", "-o", "pid=", "--ppid", str(self.process.pid))), how)
        status = self.process.wait(90)
        run("ip", "link", "delete", self.link)
        return status
