"""Flink's exactly-once sink: `flink.py [INCREMENTING] [POOLING]`, its two ways of naming transactions.

`java/FlinkCopy.java` copies numbers while they come. The broker is killed, then the job, then both; the job goes on
from its last checkpoint, with another parallelism. There it commits without InitProducerId, and aborts what it had
left open. Each number must be there once. See `broker.py` for the environment.
"""

import glob
import os
import signal
import subprocess
import sys
import time

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from broker import CACHE, INTEROP, Broker, Process, Steps, run, wait

PARTITIONS = 3


class Copy:
    """The job, what it is given, and what it has committed."""

    def __init__(self, folder: str, broker: Broker, naming: str) -> None:
        self.folder, self.broker, self.naming = folder, broker, naming
        self.source, self.target = f"{naming}-in", f"{naming}-out"
        self.given = 0
        self.seen: list[int] = []
        settings = {"bootstrap.servers": broker.bootstrap, "log_level": 0}
        admin = AdminClient(settings)
        for created in admin.create_topics([NewTopic(it, PARTITIONS) for it in (self.source, self.target)]).values():
            created.result(30)
        self.producer = Producer({**settings, "enable.idempotence": True})
        self.consumer = Consumer({**settings, "group.id": "reads", "enable.auto.commit": False})
        self.consumer.assign([TopicPartition(self.target, it, 0) for it in range(PARTITIONS)])

    def start(self, parallelism: int) -> Process:
        """Starts the job from its newest checkpoint, if it has one."""
        checkpoints = os.path.join(self.folder, self.naming)
        newest = sorted(glob.glob(f"{checkpoints}/*/chk-*/_metadata"), key=os.path.getmtime)[-1:]
        return Process("flink", [
            "java", "-Xmx768m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Djava.io.tmpdir={self.folder}",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{CACHE}/flink/classes:{CACHE}/flink/*",
            "FlinkCopy", self.broker.bootstrap, self.source, self.target, self.naming, str(parallelism),
            checkpoints, *newest], self.folder)

    def give(self) -> None:
        """Writes some more numbers."""
        for number in range(self.given, self.given + 60):
            self.producer.produce(self.source, str(number), partition=number % PARTITIONS)
        self.given += 60
        self.producer.flush(60)

    def has_copied(self, count: int) -> bool:
        """Whether a reader of committed records has seen the first `count` numbers."""
        self.seen += [int(it.value()) for it in self.consumer.consume(100_000, 0.02) if not it.error()]
        return set(self.seen) >= set(range(count))

    def work(self, checks: Steps, what: str) -> None:
        """Gives numbers until new ones come out; returns in the middle of a transaction."""
        count = self.given + 600
        wait(checks, f"{self.naming}: {what}", lambda: self.give() or self.has_copied(count))
        self.give()
        time.sleep(0.05)


def main(folder: str) -> None:
    checks = Steps("flink")
    subprocess.run([f"{INTEROP}/install.sh", "flink"], check=True)
    broker = Broker(folder, {"offsets.topic.num.partitions": 4, "transaction.state.log.num.partitions": 4}).start()
    for naming in sys.argv[1:] or ["INCREMENTING", "POOLING"]:
        copy = Copy(folder, broker, naming)
        job = copy.start(2)
        copy.work(checks, "it copies")
        broker.kill()
        broker.start()
        copy.work(checks, "after the broker's kill")
        job.end(signal.SIGKILL)
        job = copy.start(3)
        copy.work(checks, "after its own")
        broker.kill()
        job.end(signal.SIGKILL)
        broker.start()
        # With POOLING and fewer subtasks Flink itself may leave a transaction open for its whole time: FLINK-40626.
        job = copy.start(4 if naming == "POOLING" else 1)
        copy.work(checks, "after both")
        wait(checks, f"{naming}: all is copied", lambda: copy.has_copied(copy.given))
        checks.equal(f"{naming}: numbers that came twice", len(copy.seen) - copy.given, 0)
        job.end(signal.SIGKILL)
        copy.consumer.close()
    checks.done()


run(main)
