"""A fenced producer changes nothing, whatever it tries: `zombies.py [CLIENT...]`.

One producer is in the middle of a transaction when another of its id begins one. The first then writes, sends an offset,
commits or aborts: it must be told that it is fenced, and only the second one's record and offset may count. Each
client has a puppet, which reads lines `WHO MOVE [ARGUMENT]` and answers `ok` or the error. See `broker.py` for the
environment.
"""

import re
import subprocess
import sys

from confluent_kafka.admin import AdminClient, NewTopic

from broker import CACHE, INTEROP, Broker, Steps, java, run, wait

PUPPETS = {
    "java": java(f"{INTEROP}/java/Puppet.java"),
    "franz": [f"{CACHE}/go/puppet"],
    **{it: [sys.executable, f"{INTEROP}/python/puppet.py", it] for it in ("confluent", "kafkapython", "aiokafka")},
}


def haunt(checks: Steps, broker: Broker, name: str, puppet: subprocess.Popen) -> None:
    def tell(line: str) -> str:
        print(line, file=puppet.stdin, flush=True)
        return puppet.stdout.readline().strip()

    def read(isolation: str) -> list[str]:
        kcat = ["kcat", "-b", broker.bootstrap, "-t", name, "-Ceq", "-X", f"isolation.level={isolation}"]
        return subprocess.check_output(kcat, text=True, timeout=60).split()

    # franz-go sends offsets only as a member of a group, which `exactly.sh` has.
    has_offsets = name != "franz"
    moves = ["write late", "commit", "abort"] + ["offset 99"] * has_offsets
    for number, move in enumerate(moves):
        for who, offset in (("zombie", 98), ("heir", number)):
            for step in ["begin", f"write {who}"] + [f"offset {offset}"] * has_offsets:
                checks.equal(f"{name}: {who} {step}", tell(f"{who}{number} {step}"), "ok")
        told = tell(f"zombie{number} {move}")
        checks.true(f"{name}: the zombie's {move} is fenced: {told}", re.search("fenced|epoch", told, re.I))
        checks.equal(f"{name}: the heir commits after {move}", tell(f"heir{number} commit"), "ok")
        if has_offsets:
            wait(checks, f"{name}: the heir's offset", lambda: broker.committed(name) == {(name, 0): number}, 30)
    wait(checks, f"{name}: the heirs' records", lambda: read("read_committed") == ["heir"] * len(moves), 30)
    checks.equal(f"{name}: all records", read("read_uncommitted"), ["zombie", "heir"] * len(moves))


def main(folder: str) -> None:
    checks = Steps("zombies")
    broker = Broker(folder, {"offsets.topic.num.partitions": 4, "transaction.state.log.num.partitions": 4}).start()
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    for name in sys.argv[1:] or PUPPETS:
        admin.create_topics([NewTopic(name, 1)])[name].result(30)
        command = ["timeout", "180", *PUPPETS[name], broker.bootstrap, name]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as puppet:
            haunt(checks, broker, name, puppet)
    checks.done()


run(main)
