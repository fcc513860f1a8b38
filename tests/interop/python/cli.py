"""Checks the client commands of `millrace` against the brokers 11 and 12 that ../cli.sh starts.

usage: cli.py HOST:PORT SCRATCH_DIRECTORY
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Producer

ADDRESS, WORK = sys.argv[1], Path(sys.argv[2])
TOOL = str(Path(__file__).parent.parent / "kafka/tool.sh")
PARTITIONS = 4


def command(line: str) -> list[str]:
    return [os.environ["MILLRACE"], *line.split(), "-b", ADDRESS]


def run(line: str, stdin: str = "") -> Any:
    done = subprocess.run(
        command(f"{line} --json"), input=stdin, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return json.loads(done.stdout)


def until(line: str, holds: Callable[[Any], object]) -> None:
    """Repeats a command until its result is right, because brokers learn of changes asynchronously."""
    deadline = time.monotonic() + 90
    while True:
        try:
            result = run(line)
            assert holds(result), f"{line}: {result}"
            return
        except (AssertionError, LookupError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def create(topic: str, partitions: int) -> None:
    run(f"topic create {topic} -p {partitions} --replication-factor 1")
    until(f"partition offsets {topic}", bool)


def partitions() -> None:
    create("t", 1)
    run("partition move t:0 --to 11 --execute")
    run("produce t", ("x" * 999 + "\n") * 4000)
    run("partition move t:0 --to 12 --throttle 1kB --no-wait --execute")
    until("partition moves", lambda it: it[0]["total_bytes"] and it[0]["copied_bytes"] < it[0]["total_bytes"])
    assert run("partition cancel --all")[0]["replicas"] == [11]
    assert run("partition throttle --off")["topics"] == ["t"]
    until("topic describe t", lambda it: it[0]["replication_factor"] == 1 and "throttled" not in str(it))
    run("topic alter t --replication-factor 2 --throttle 1GB --execute")
    until("partition elect t --leader 12", lambda it: it[0]["elected"])
    until("partition list t", lambda it: it[0]["leader"] == 12 and it[0]["size_bytes"] > 4e6)
    until("topic analyze t --duration 0", lambda it: it["sampled_records"] == 4000)
    until("topic trim t --before -1 --execute", lambda it: it[0]["new_start_offset"] == 3999)
    assert run("consume t --group once")["offset"] == 3999
    run("group delete-offsets once --topic t")
    assert run("topic alter t --replication-factor 1 --execute")[0]["new replicas"] == [12]


def settings() -> None:
    run("quota set --user alice --default-client-id producer_byte_rate=1MB")
    run("quota set --default-ip connection_creation_rate=1000")
    until("quota list", lambda it: [row["value"] for row in it] == [1000000, 1000])
    run("quota delete --user alice --default-client-id")
    until("quota list", lambda it: len(it) == 1)
    run("acl deny bob --operation Delete --topic t*")
    until("acl list bob", lambda it: it[0]["permission"] == "deny")
    assert run("acl remove bob --deny --operation Delete --topic t*")["removed"] == 1
    run("feature set share.version=0 --downgrade --execute")
    until("feature set share.version=1", lambda it: it[0]["level"] == 0)
    for setting in (
        "--group g share.auto.offset.reset=earliest",
        "--client-metrics m interval.ms=90000",
        "--loggers 12 root=WARN",
    ):
        run(f"config set {setting}")
        key, value = setting.split("=")
        until(f"config describe {key}", lambda it, value=value: it[0]["value"] == value)


def diagnosis() -> None:
    assert run("cluster quorum")[0]["role"] == "leader"
    assert [it["broker"] for it in run("cluster log-dirs")] == [11, 12]
    producer = Producer({"bootstrap.servers": ADDRESS, "transactional.id": "slow", "transaction.timeout.ms": 600000})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("t", b"open")
    producer.flush()
    assert run("transaction producers t")
    expected = {"few-voters", "single-replica", "rack-loss", "long-transaction"}
    until(
        "doctor --transaction-age 0",
        lambda it: {one["check"] for one in it["findings"]} - {"no-spare-replica", "disk-low"} == expected,
    )
    assert run("transaction abort slow")["aborted"] == ["slow"]
    assert run(f"bundle --timeout 30 -o {WORK}/bundle.tar.gz")["missing"] == {}


def librdkafka(name: str, setting: str) -> None:
    """Prints the records of a group until the process is killed."""
    key, value = setting.split("=")
    consumer = Consumer(
        {"bootstrap.servers": ADDRESS, "group.id": name, "auto.offset.reset": "earliest", "log_level": 4, key: value}
    )
    consumer.subscribe([name])
    while True:
        if (record := consumer.poll(1)) and not record.error():
            print(record.value().decode(), flush=True)


def share(name: str, clients: list[str], setting: str) -> None:
    """Two members each print half of the records. The first one leads the group."""
    create(name, PARTITIONS)
    java = f"kafka-console-consumer --bootstrap-server {ADDRESS} --topic {name} --group {name} --from-beginning"
    commands = {
        "millrace": command(f"consume {name} --group {name} --follow"),
        "librdkafka": [sys.executable, *sys.argv, name, setting],
        "java": [TOOL, *java.split(), "--command-property", setting],
    }
    members: list[subprocess.Popen[str]] = []
    try:
        for client in clients:
            members.append(subprocess.Popen(commands[client], stdout=subprocess.PIPE, text=True))
            until(
                f"group describe {name}",
                lambda it: [len(one["partitions"]) for one in it[0]["members"]]
                == [PARTITIONS // len(members)] * len(members),
            )
        for index in range(PARTITIONS):
            run(f"produce {name} -p {index}", f"{index}\n")
        until(f"group describe {name}", lambda it: [one["committed"] for one in it[0]["offsets"]] == [1] * PARTITIONS)
    finally:
        for member in members:
            member.terminate()
    first, second = ([line for line in member.communicate()[0].splitlines() if line.isdigit()] for member in members)
    assert len(first) == len(second) and sorted(map(int, first + second)) == list(range(PARTITIONS)), (first, second)


def main() -> None:
    run("doctor --wait 240")
    until("doctor", lambda it: it["brokers"] == 2)
    for step in partitions, settings, diagnosis:
        step()
        print("passed:", step.__name__, flush=True)
    strategy = "partition.assignment.strategy="
    cases = [
        (["millrace", "librdkafka"], strategy + "roundrobin"),
        (["millrace", "librdkafka"], strategy + "cooperative-sticky"),
        (["librdkafka", "millrace"], strategy + "range"),
        (["librdkafka", "millrace"], strategy + "cooperative-sticky"),
        (["librdkafka", "millrace"], "group.protocol=consumer"),
        (["millrace", "librdkafka"], "group.protocol=consumer"),
        (["millrace", "java"], "group.protocol=classic"),
        (["java", "millrace"], strategy + "org.apache.kafka.clients.consumer.CooperativeStickyAssignor"),
    ]
    for number, (clients, setting) in enumerate(cases):
        share(f"shared-{number}", clients, setting)
        print("passed:", *clients, setting, flush=True)


if __name__ == "__main__":
    if sys.argv[3:]:
        librdkafka(*sys.argv[3:])
    else:
        main()
