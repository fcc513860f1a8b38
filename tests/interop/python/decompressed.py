"""The way back from compressed segments, to Apache Kafka and to the earlier Millrace in `OLD_MILLRACE`.

Both must refuse compressed segments without changing them, and serve every record after `millrace log decompress`.
"""

import hashlib
import os
import subprocess
from pathlib import Path

from broker import INTEROP, Process, run
from confluent_kafka import TopicPartition
from nodes import MILLRACE, Cluster, Node, play

OLD_MILLRACE = os.environ.get("OLD_MILLRACE", "")
SETTING = "millrace.segment.compression"
TOPIC = {SETTING: "zstd", f"{SETTING}.lag.ms": 0, "segment.bytes": 1 << 20}
VALUES = [b"%010d" % number * 100 for number in range(4000)]


def digests(root: Path, pattern: str) -> dict[Path, str]:
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in root.glob(pattern)}


def go_back(cluster: Cluster, is_kafka: bool) -> None:
    """Moves a node to the other program. Its metadata directory and one log directory have no compressed segments."""
    node = cluster.node()
    root = Path(node.data)
    log_dirs = f"{root}/one,{root}/two,{root}/three"
    kafka = [f"{INTEROP}/kafka/start.sh", str(node.port), str(root), f"log.dirs={log_dirs}"]
    kafka.append(f"metadata.log.dir={root}/metadata")
    subprocess.run(kafka, env={**os.environ, "NODE_FORMAT_ONLY": "1"}, check=True)
    serve = ["serve", "--config", f"{root}/server.properties", "--admin", f"127.0.0.1:{node.admin_port}"]
    other = kafka if is_kafka else [OLD_MILLRACE, *serve]

    node.process = Process("current", [MILLRACE, *serve], cluster.folder)
    cluster.wait("the node is ready", lambda: node.get("/readyz"))
    cluster.do("topic", "create", "t", "-p", 2, *(f"--config={name}={value}" for name, value in TOPIC.items()))
    cluster.write(VALUES, partitions=2, batch_size=20_000)
    cluster.wait(
        "both partitions have compressed segments",
        lambda: all(len(list(root.glob(f"*/t-{index}/*.zstd.log"))) >= 3 for index in range(2)),
    )
    cluster.checks.true("the node stops cleanly", node.stop())
    before = digests(root, "*/t-*/*")

    node.process = Process("refusing", other, cluster.folder)
    cluster.wait("the other program exits", lambda: not node.process.is_up(), 120)
    cluster.checks.true("it fails", node.process.process.returncode != 0)
    cluster.checks.true("it names the cause", "meta.properties" in node.said())
    cluster.checks.equal("the partitions' files", digests(root, "*/t-*/*"), before)

    subprocess.run([MILLRACE, "log", "decompress", log_dirs, f"{root}/metadata"], check=True)
    node.process = Process("serving", other, cluster.folder)
    cluster.wait("the other program leads", lambda: [row.leader for row in cluster.partitions()] == [1, 1], 120)
    cluster.write([b"later"], partitions=2)
    for partition in range(2):
        cluster.holds([*VALUES, b"later"], partition=partition)


def back_to_kafka(cluster: Cluster) -> None:
    go_back(cluster, is_kafka=True)


def back_to_the_earlier_version(cluster: Cluster) -> None:
    go_back(cluster, is_kafka=False)


def restart(cluster: Cluster, node: Node, program: str) -> None:
    cluster.checks.true("the node stops cleanly", node.stop())
    subprocess.run([MILLRACE, "log", "decompress", node.data], check=True)
    node.program = program
    cluster.start(node, *([] if node is cluster.nodes[0] else cluster.nodes[:1]))


def the_earlier_version_leaves_a_compressed_tier_alone(cluster: Cluster) -> None:
    store = Path(cluster.folder, "store")
    store.mkdir()
    url = f"file://{store}"
    cluster.settings = {
        "millrace.tier.url": url,
        "millrace.tier.sweep.delay.ms": 100,
        "remote.log.manager.task.interval.ms": 100,
    }
    leader = cluster.add()
    second = cluster.node()
    second.program = OLD_MILLRACE
    cluster.start(second, leader)
    cluster.topic([leader], remote_storage_enable="true", local_retention_bytes=1, **TOPIC)

    def write_and_offload() -> None:
        cluster.write(VALUES, batch_size=20_000)
        cluster.wait("one local segment is left", lambda: len(list(Path(leader.data).glob("t-0/*.log"))) == 1)

    write_and_offload()
    cluster.checks.equal("compressed objects while versions are mixed", list(store.rglob("*.zstd")), [])
    restart(cluster, second, MILLRACE)
    write_and_offload()
    cluster.checks.true("uploads are compressed after the upgrade", any(store.rglob("*.zstd")))

    cluster.checks.true("the leader stops cleanly", leader.stop())
    before = digests(store, "topics/*/*/0/*")
    restart(cluster, leader, OLD_MILLRACE)
    cluster.wait("the earlier version refuses the manifest", lambda: "has format version 2" in leader.said())
    cluster.write(VALUES, batch_size=20_000)
    consumer = cluster.consumer()
    first = TopicPartition("t", 0, 0)
    cluster.checks.equal("the log's offsets", consumer.get_watermark_offsets(first, 30), (0, 3 * len(VALUES)))
    consumer.assign([first])
    cluster.checks.true("no consumer skips the tier", all(message.error() for message in consumer.consume(1, 3)))
    consumer.close()

    restore = ["restore", "--take-over", "--data-dir", f"{cluster.folder}/restored"]
    for arguments in (["verify"], ["repair", "--execute"], restore):
        done = subprocess.run([OLD_MILLRACE, "tier", *arguments, "--url", url], capture_output=True, check=False)
        cluster.checks.true(f"{arguments} refuses", done.returncode == 1 and b"format version 2" in done.stderr)
    cluster.checks.equal("the objects", digests(store, "topics/*/*/0/*"), before)

    restart(cluster, leader, MILLRACE)
    cluster.holds(VALUES * 3)


EARLIER = [back_to_the_earlier_version, the_earlier_version_leaves_a_compressed_tier_alone]
run(lambda folder: play(EARLIER if OLD_MILLRACE else [back_to_kafka], folder))
