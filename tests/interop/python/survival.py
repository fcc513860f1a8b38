"""The common ending of the tests of the runbooks and the guide: the cluster survives the loss of a node.

`doctor` must be clean. Then a node is killed, and every partition must accept a write with acks=all.

usage: survival.py COMMAND...
The command gets the address of the active controller as its last argument. It kills that node, and starts it again if
it is the only one. `millrace` must be on the PATH, and takes its addresses and credentials from the environment.

usage: survival.py --single PROGRAM COMMAND...
The command runs a single node, which this script starts, kills and stops. PROGRAM is the `millrace` of the client.
"""

import json
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable

# It takes a client command's arguments and input, and returns its output. A failure raises RuntimeError.
Client = Callable[..., str]
TIMEOUT_SECONDS = 60


def client(program: str, *options: str) -> Client:
    def millrace(words: str, text: str = "") -> str:
        command = [program, *words.split(), *options]
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"millrace {words} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    return millrace


def controller(millrace: Client) -> dict:
    """Returns the active controller's row of `cluster status`."""
    nodes = json.loads(millrace("cluster status --json"))
    (node,) = (node for node in nodes if len(nodes) == 1 or (node["quorum"] or "").startswith("controls"))
    return node


def retry(action: Callable[[], None]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return action()
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)


def check_doctor(millrace: Client) -> None:
    # After a restart, the controller would hold this election within five minutes.
    millrace("partition elect --all")
    millrace("doctor --strict")


def check_failover(millrace: Client, killed: int) -> None:
    """Checks the ISRs, which also covers the internal topics, to which no client may write."""
    for partition in json.loads(millrace("partition list --json")):
        if killed in partition["isr"] or len(partition["isr"]) < 2:
            raise RuntimeError(f"without node {killed}, this partition lacks two in-sync replicas: {partition}")


def check(millrace: Client, node: int, kill: Callable[[], object]) -> None:
    """`kill` ends the node with this id. It starts a single node again, and leaves any other down."""
    retry(lambda: check_doctor(millrace))
    count = len(json.loads(millrace("cluster status --json")))
    # This topic has the defaults that the procedure has left behind.
    millrace(f"topic create survival --partitions {count}")
    retry(lambda: millrace("topic describe survival"))

    records = defaultdict(str)
    for partition in json.loads(millrace("partition list --json")):
        if not partition["topic"].startswith("__"):
            record = {"partition": partition["partition"], "key": "survival", "value": "survival"}
            records[partition["topic"]] += f"{json.dumps(record)}\n"

    kill()
    retry(lambda: check_failover(millrace, node) if count > 1 else check_doctor(millrace))
    options = f"--acks all --input-format json --keep-partitions --delivery-timeout {TIMEOUT_SECONDS}s"
    for topic, lines in records.items():
        millrace(f"produce {topic} {options}", lines)


def check_single_node(millrace: Client, command: list[str]) -> None:
    process = subprocess.Popen(command)

    def restart() -> None:
        nonlocal process
        process.kill()
        process.wait()
        process = subprocess.Popen(command)

    try:
        retry(lambda: check_doctor(millrace))
        check(millrace, controller(millrace)["broker"], restart)
    finally:
        process.terminate()
        process.wait()


def main(arguments: list[str]) -> None:
    if arguments[0] == "--single":
        check_single_node(client(arguments[1]), arguments[2:])
    else:
        local = client("millrace")
        victim = controller(local)
        check(local, victim["broker"], lambda: subprocess.run([*arguments, victim["address"]], check=True))


if __name__ == "__main__":
    main(sys.argv[1:])
