"""The guide's rsyslog and Collector configurations write to the topic that the ClickHouse recipe reads."""

import json
import re
import socket
from http.client import HTTPConnection
from pathlib import Path

from broker import CACHE, INTEROP
from clickhouse import ClickHouse
from recipe import PROGRAMS, TIMEOUT, Recipe, listens, verify

GUIDE = Path(INTEROP, "../../docs/guide/ship-logs.md").read_text()
MESSAGES = ["payment declined", 'GET /a\\b "ü✓" {"level": "INFO"}', "long " + "x" * 100_000]
# ClickHouse must keep the text of records that have another shape.
FOREIGN_RECORDS = ['{"log":"another field"}', '"a string"', '{"message":{"nested":1}}']


def configuration(heading: str) -> str:
    """Returns the first code block below a shipper's heading."""
    section = GUIDE.split(f"\n### {heading}\n")[1]
    return str(re.findall(r"(?ms)^```\w+\n(.*?)^```", section)[0])


def ship_with_rsyslog(recipe: Recipe) -> None:
    included = recipe.directory / "millrace.conf"
    included.write_text(configuration("rsyslog").split("<<'END'\n")[1].partition("\nEND\n")[0])
    address = recipe.directory / "syslog.socket"
    # As in Debian's rsyslog.conf, the input is loaded before the included file sets the size of a message.
    (recipe.directory / "rsyslog.conf").write_text(f"""
        global(workDirectory="{recipe.directory}" abortOnUncleanConfig="on")
        module(load="imuxsock" SysSock.Name="{address}")
        include(file="{included}")
    """)
    [modules] = Path(CACHE).glob("debian/usr/lib/*/rsyslog")
    recipe.start_command("rsyslog", f"{CACHE}/debian/usr/sbin/rsyslogd -M {modules} -n -f rsyslog.conf -i NONE")
    recipe.wait("rsyslog listens", address.exists)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        for message in MESSAGES:
            # Priority 11 is user.err.
            sender.sendto(f"<11>rsyslog-app[7]: {message}".encode(), str(address))


def ship_with_collector(recipe: Recipe) -> None:
    (recipe.directory / "collector.yaml").write_text(configuration("OpenTelemetry Collector"))
    recipe.start_command("collector", f"{PROGRAMS}/collector/otelcol --config collector.yaml")
    recipe.wait("the Collector listens", lambda: listens(4318))

    names = {"host.name": "localhost", "service.name": "collector-app"}
    attributes = [{"key": key, "value": {"stringValue": value}} for key, value in names.items()]
    records = [{"severityText": "ERROR", "body": {"stringValue": message}} for message in MESSAGES]
    logs = {"resource": {"attributes": attributes}, "scopeLogs": [{"logRecords": records}]}
    connection = HTTPConnection("127.0.0.1", 4318, timeout=TIMEOUT)
    connection.request("POST", "/v1/logs", json.dumps({"resourceLogs": [logs]}), {"Content-Type": "application/json"})
    recipe.checks.equal("the Collector's status", connection.getresponse().status, 200)


def steps(recipe: Recipe) -> None:
    database = ClickHouse(recipe.directory)
    database.query((recipe.directory / "ingest.sql").read_text())
    ship_with_rsyslog(recipe)
    ship_with_collector(recipe)
    recipe.cluster.write([record.encode() for record in FOREIGN_RECORDS], "logs", partitions=1)

    services = ["collector-app", "rsyslog-app"]
    expected = [["localhost", service, "ERROR", message, ""] for service in services for message in MESSAGES]
    expected += [["", "", "", record, ""] for record in FOREIGN_RECORDS]
    query = "SELECT hostname, service, level, message, parse_error FROM logs FINAL"
    recipe.wait("every line is in the table", lambda: len(database.query(query)) >= len(expected))
    recipe.checks.equal("the rows", sorted(database.query(query)), sorted(expected))

    errors = database.query((recipe.directory / "report.sql").read_text())
    recipe.checks.equal("the errors by service", sorted(errors), [[service, len(MESSAGES)] for service in services])
    database.kill()


if __name__ == "__main__":
    verify("ClickHouse", steps)
