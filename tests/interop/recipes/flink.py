"""The Flink recipe, with a TaskManager that is killed inside a transaction.

Reports that it covers:
- https://github.com/j3-signalroom/apache_flink-kickstarter/issues/787: the broker rejects the transaction timeout.
- https://github.com/streamnative/kop/issues/1424: the job fails when it restores a checkpoint.
- https://github.com/apache/flink/pull/22126: a checkpoint without records fails to commit.
"""

import json
import signal
from collections.abc import Callable
from http.client import HTTPConnection

from confluent_kafka import TopicPartition
from logs import PARTITIONS, Logs
from recipe import PROGRAMS, TIMEOUT, Recipe, verify


def reader(recipe: Recipe, isolation: str) -> Callable[[], list[str]]:
    consumer = recipe.cluster.consumer(isolation_level=isolation, fetch_wait_max_ms=500)
    consumer.assign([TopicPartition("errors", it, 0) for it in range(PARTITIONS)])
    messages: list[str] = []

    def read() -> list[str]:
        messages.extend(json.loads(it.value())["message"] for it in consumer.consume(10000, 0.05) if not it.error())
        return messages

    return read


def get(path: str) -> dict:
    connection = HTTPConnection("127.0.0.1", 8081, timeout=TIMEOUT)
    connection.request("GET", path)
    return json.load(connection.getresponse())


def steps(recipe: Recipe) -> None:
    recipe.path.append(PROGRAMS / "flink/pyflink/bin")
    recipe.environment["JAVA_HOME"] = str(PROGRAMS / "flink/java/lib/jvm")
    recipe.environment["FLINK_LOG_DIR"] = recipe.environment["FLINK_PID_DIR"] = str(recipe.directory)
    committed, written = reader(recipe, "read_committed"), reader(recipe, "read_uncommitted")
    logs = Logs(recipe, committed, only_errors=True)
    manager = recipe.start("jobmanager", 8081)
    worker = recipe.start("taskmanager")
    output = recipe.run("sql-client")
    recipe.checks.true(f"the job is submitted: {output}", "Job ID" in output)
    [job] = get("/jobs")["jobs"]

    def checkpoints() -> dict[str, int]:
        return get(f"/jobs/{job['id']}/checkpoints")["counts"]

    logs.flow("the job copies")
    with recipe.without_leader("errors"):
        logs.flow("the job copies without a broker")

    # A paused JobManager completes no checkpoint, so these records stay in an open transaction.
    manager.process.send_signal(signal.SIGSTOP)
    logs.write()
    recipe.wait("a transaction is open", lambda: set(logs.expected) <= set(written()))
    recipe.kill(worker)
    manager.process.send_signal(signal.SIGCONT)
    recipe.start("taskmanager")
    logs.flow("the job copies on a new TaskManager")

    before = checkpoints()
    recipe.wait("idle checkpoints complete", lambda: checkpoints()["completed"] >= before["completed"] + 3)
    logs.write()
    logs.compare()
    recipe.checks.equal("the restarts after idle checkpoints", checkpoints()["restored"], before["restored"])
    recipe.wait("only read_uncommitted sees duplicates", lambda: len(written()) > len(logs.expected))


verify("Flink", steps)
