"""Fleets of real senders. Each has its default settings, unless its name says otherwise."""

import json
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from servers import INTEROP, Topic, await_listener, free_port, spawn

CACHE = Path(os.environ["INTEROP_CACHE"])


class Fleet(ABC):
    # The number of records that the topic must get.
    records = 0

    @abstractmethod
    def send(self, sender: int, line: bytes) -> None: ...

    def flush(self) -> int:
        """Passes on the lines that still wait, and returns the number of records so far."""
        return self.records


class Rsyslog(Fleet):
    """Each sender is a process that follows a file."""

    def __init__(self, stack: ExitStack, work: Path, topic: Topic, count: int, settings: str = "") -> None:
        modules = next(CACHE.glob("debian/usr/lib/*/rsyslog"))
        parameters = f"confParam={json.dumps(settings.split())}" if settings else ""
        self.files = []
        for sender in range(count):
            home = work / str(sender)
            home.mkdir()
            self.files.append(stack.enter_context((home / "in").open("wb", buffering=0)))
            (home / "state").mkdir()
            (home / "conf").write_text(f"""
                global(workDirectory="{home}/state" maxMessageSize="64k")
                module(load="imfile")
                module(load="omkafka")
                template(name="line" type="string" string="%msg%")
                input(type="imfile" File="{home}/in" Tag="app" ruleset="ship")
                ruleset(name="ship") {{
                    action(type="omkafka" broker=["{topic.server.address}"] topic="{topic.name}" template="line"
                        partitions.auto="on" {parameters})
                }}""")
            spawn(stack, work / "log", CACHE / "debian/usr/sbin/rsyslogd", "-n", "-M", modules,
                  "-f", home / "conf", "-i", home / "pid")

    def send(self, sender: int, line: bytes) -> None:
        self.files[sender].write(line + b"\n")
        self.records += 1


class Java(Fleet):
    """The senders are producers in one JVM."""

    def __init__(self, stack: ExitStack, work: Path, topic: Topic, count: int) -> None:
        process = spawn(stack, work / "log", "java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
                        "-cp", os.environ["KAFKA_HOME"] + "/libs/*", INTEROP / "java/Senders.java",
                        topic.server.address, topic.name, count)
        assert process.stdin is not None
        self.input = process.stdin

    def send(self, sender: int, line: bytes) -> None:
        self.input.write(b"%d %s\n" % (sender, line))
        self.input.flush()
        self.records += 1


class Collector(Fleet):
    """Each sender exports once a second to one Collector, which writes an export as one record."""

    def __init__(self, stack: ExitStack, work: Path, topic: Topic, count: int) -> None:
        port = free_port()
        (work / "conf.yaml").write_text(json.dumps({
            "receivers": {"otlp": {"protocols": {"http": {"endpoint": f"127.0.0.1:{port}"}}}},
            "exporters": {"kafka": {"brokers": [topic.server.address], "logs": {"topic": topic.name}}},
            "service": {
                "telemetry": {"metrics": {"level": "none"}},
                "pipelines": {"logs": {"receivers": ["otlp"], "exporters": ["kafka"]}},
            },
        }))
        spawn(stack, work / "log", CACHE / "recipes/collector/otelcol", "--config", work / "conf.yaml")
        await_listener(port)

        self.http = stack.enter_context(closing(HTTPConnection("127.0.0.1", port)))
        self.waiting: dict[int, list[tuple[int, bytes]]] = {}

    def send(self, sender: int, line: bytes) -> None:
        lines = self.waiting.setdefault(sender, [])
        lines.append((time.time_ns(), line))
        if lines[-1][0] - lines[0][0] >= 1e9:
            self.export(sender)

    def flush(self) -> int:
        for sender in list(self.waiting):
            self.export(sender)
        return self.records

    def export(self, sender: int) -> None:
        logs = [{"timeUnixNano": ns, "body": {"stringValue": line.decode()}} for ns, line in self.waiting.pop(sender)]
        body = json.dumps({"resourceLogs": [{"scopeLogs": [{"logRecords": logs}]}]})
        self.http.request("POST", "/v1/logs", body, {"Content-Type": "application/json"})

        response = self.http.getresponse()
        message = response.read()
        if response.status != 200:
            raise RuntimeError(f"the Collector has refused an export: {message!r}")
        self.records += 1


FLEETS: dict[str, Callable[[ExitStack, Path, Topic, int], Fleet]] = {
    "rsyslog": Rsyslog,
    "java": Java,
    "collector": Collector,
    "rsyslog-linger": partial(Rsyslog, settings="linger.ms=1000"),
    "rsyslog-linger-gzip": partial(Rsyslog, settings="linger.ms=1000 compression.codec=gzip"),
}
