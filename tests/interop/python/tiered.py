"""Tiered storage against MinIO, on one node and on three. Needs root.

usage: tiered.py [SITUATION...]     KILLS is the number of leaders to kill in each cluster (default 4)
"""

import hashlib
import itertools
import json
import os
import random
import signal
import subprocess
import threading
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Self

from broker import INTEROP, START_SECONDS, Process, java, run
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import ConfigResource
from nodes import MILLRACE, Cluster, Node, numbers, play
from ports import free_port

KILLS = int(os.environ.get("KILLS", "4"))
SECRET = "not-a-real-secret"
MIB = 1 << 20
TIERED = {"remote_storage_enable": "true", "segment_bytes": MIB, "local_retention_bytes": MIB}
RECORD_BYTES = 8192
# This many records are more than ten times the local retention.
BACKLOG = 11 * MIB // RECORD_BYTES
SETTINGS = {
    "millrace.shards": 2,
    "millrace.tier.upload.interval.ms": 300,
    "millrace.tier.sweep.delay.ms": 1000,
    "millrace.tier.cache.bytes": 8 * MIB,
    "remote.log.manager.task.interval.ms": 200,
    "remote.log.manager.task.retry.backoff.ms": 100,
    "remote.log.manager.task.retry.backoff.max.ms": 500,
    "log.segment.delete.delay.ms": 0,
}


class Minio:
    """A server that the cluster's later nodes use as their store."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.port = cluster, free_port()
        self.root = Path(cluster.folder, "minio")
        self.objects = self.root / "data/bucket/some/prefix"
        self.endpoint = f"http://127.0.0.1:{self.port}"
        cluster.settings |= SETTINGS | {
            "millrace.tier.url": "s3://bucket/some/prefix",
            "millrace.tier.s3.endpoint": self.endpoint,
            "millrace.tier.s3.access.key.id": "millrace",
            "millrace.tier.s3.secret.access.key": SECRET,
        }

    def start(self) -> None:
        self.process = Process("minio", [f"{INTEROP}/minio.sh", str(self.port), self.root], self.cluster.folder)
        self.cluster.wait("MinIO is ready", self.is_ready, 300)

    def is_ready(self) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            return opener.open(f"{self.endpoint}/minio/health/cluster", timeout=2).status == 200
        except OSError:
            return False

    def kill(self) -> None:
        self.process.end(signal.SIGKILL)

    def count(self, suffix: str) -> int:
        """Counts objects in MinIO's own files, so that the count does not depend on Millrace's listing."""
        return sum("xl.meta" in files and path.endswith(suffix) for path, _, files in os.walk(self.objects / "topics"))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


def value(partition: int, offset: int) -> bytes:
    return hashlib.shake_128(b"%d %d" % (partition, offset)).digest(32) * (RECORD_BYTES // 32)


def values(end: int) -> list[bytes]:
    return [value(0, offset) for offset in range(end)]


def command(cluster: Cluster, *arguments: str, wrapper: Sequence[str] = ()) -> subprocess.CompletedProcess[str]:
    """Runs `millrace tier` with the nodes' configuration."""
    config = Path(cluster.folder, "server.properties")
    config.write_text("".join(f"{name}={it}\n" for name, it in cluster.settings.items()))
    line = [*wrapper, MILLRACE, "tier", *arguments, "--config", str(config), "--json"]
    return subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)


def tier(cluster: Cluster, *arguments: str) -> dict[str, Any]:
    done = command(cluster, *arguments)
    cluster.checks.equal(f"the status of {arguments}: {done.stderr}", done.returncode, 0)
    return json.loads(done.stdout)


def fails(cluster: Cluster, cause: str, *arguments: str) -> None:
    done = command(cluster, *arguments)
    cluster.checks.true(f"{arguments} fails with '{cause}': {done.stderr}", done.returncode and cause in done.stderr)


def ends(report: dict[str, Any], topic: str = "t") -> list[int]:
    return [it["end_offset"] for it in report["partitions"] if it["topic"] == topic]


def await_upload(cluster: Cluster, expected: list[int], topic: str = "t") -> None:
    def is_uploaded() -> bool:
        done = command(cluster, "status")
        return done.returncode == 0 and ends(json.loads(done.stdout), topic) == expected

    cluster.wait(f"{topic} is uploaded up to {expected}", is_uploaded)


def local_start(node: Node, partition: int = 0) -> int:
    return min((int(it.stem) for it in Path(node.data, f"t-{partition}").glob("*.log")), default=0)


def await_offload(cluster: Cluster, end: int) -> None:
    least = end - 3 * MIB // RECORD_BYTES
    cluster.wait("local retention holds", lambda: all(local_start(it) >= least for it in cluster.nodes))


def check_secrecy(cluster: Cluster, store: Minio, *more: str) -> None:
    # The nodes delete objects meanwhile. Unlike `rglob`, `os.walk` skips a directory that has disappeared.
    objects = [Path(directory, name) for directory, _, names in os.walk(store.objects) for name in names]
    for path in [*Path(cluster.folder).glob("node-*.out*"), *objects]:
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            continue
        if any(it.encode() in content for it in (SECRET, "X-Amz-Signature", "AWS4-HMAC-SHA256", *more)):
            cluster.checks.fail(f"{path} contains a secret")


def describe_log(cluster: Cluster, partition: int, count: int) -> str:
    """Lists the runs of consecutive records in a partition, which shows what is repeated or missing."""
    number_of = {value(partition, number): number for number in range(count)}
    try:
        stored = [(it.offset(), number_of.get(it.value(), -1)) for it in cluster.messages(partition=partition)]
    except KafkaException as error:
        return f"the log cannot be read: {error}"

    runs = [list(run) for _, run in itertools.groupby(stored, lambda it: it[0] - it[1])]
    return "the log has " + ", ".join(f"records {run[0][1]}-{run[-1][1]} from offset {run[0][0]}" for run in runs)


def produce(cluster: Cluster, partitions: int, stop: threading.Event) -> int:
    """Writes the backlog, and then slowly until `stop`. Returns the number of records in each partition."""
    wrong_reports = defaultdict(list)
    epochs = set()

    def record_epoch(statistics: str) -> None:
        epochs.add(json.loads(statistics)["eos"]["producer_epoch"])

    def report(number: int, error: KafkaError | None, message: Any) -> None:
        # The offset of a batch that was sent twice may be unknown.
        if error or message.offset() not in (None, number):
            wrong_reports[message.partition()].append(f"offset {message.offset()} for record {number} (error: {error})")

    config = cluster.config(enable_idempotence=True, statistics_interval_ms=200)
    producer = Producer(config, stats_cb=record_epoch)
    count = 0
    while count < BACKLOG or not stop.wait(0.02):
        for partition in range(partitions):
            producer.produce("t", value(partition, count), partition=partition, on_delivery=partial(report, count))
        producer.poll(0)
        count += 1
    unsent = producer.flush(60)

    problems = [
        f"t-{partition} has {len(reports)} wrong reports, first {reports[0]}; {describe_log(cluster, partition, count)}"
        for partition, reports in wrong_reports.items()
    ]
    summary = f"{count} records per partition, {unsent} unsent, producer epochs {sorted(epochs)}"
    cluster.checks.true("\n".join([summary, *problems]), not unsent and not problems)
    return count


def reread(cluster: Cluster, partition: int, is_cancelled: Callable[[], bool]) -> int:
    """Compares a partition from offset 0 with librdkafka. Returns the offset that it has reached."""
    consumer, offset = cluster.consumer(auto_offset_reset="error", check_crcs=True), 0
    consumer.assign([TopicPartition("t", partition, 0)])
    while not is_cancelled():
        if (message := consumer.poll(0.2)) is None:
            continue
        if message.error() and message.error().code() == KafkaError._PARTITION_EOF:
            break
        if (message.offset(), message.value()) != (offset, value(partition, offset)):
            cluster.checks.fail(f"t-{partition} has offset {message.offset()} for {offset}: {message.error()}")
        offset += 1
    consumer.close()
    return offset


def check_java(cluster: Cluster, reader: Process, partitions: int, end: int) -> None:
    def has_read_all() -> bool:
        cluster.checks.true(f"the Java client runs: {reader.errors()}", reader.is_up())
        return len({it for it in reader.lines() if it.split()[1] == str(end)}) >= partitions

    cluster.wait("the Java client has read everything", has_read_all)
    prefixes = set()
    for partition in range(partitions):
        digest = hashlib.sha256()
        for offset in range(end + 1):
            prefixes.add(f"{partition} {offset} {digest.hexdigest()}")
            digest.update(offset.to_bytes(8, "big") + value(partition, offset))
    cluster.checks.equal("the Java client's wrong passes", set(reader.lines()) - prefixes, set())


def kill_leaders(cluster: Cluster, store: Minio) -> None:
    """Every fourth kill happens while the store is down."""
    for number in range(KILLS):
        time.sleep(random.uniform(0.2, 1))
        leader = random.choice(cluster.partitions()).leader
        node = next((it for it in cluster.nodes if it.id == leader), cluster.nodes[0])
        if number % 4 == 1:
            store.kill()
        node.kill()
        node.launch()
        cluster.wait("the node serves", lambda node=node: node.get("/readyz"))
        if number % 4 == 1:
            store.start()
        cluster.await_whole()


def survive_kills(cluster: Cluster, size: int) -> None:
    """Both clients read from the start over and over, while records arrive and leaders and the store are killed."""
    stop = threading.Event()

    def read_until_stopped() -> None:
        partitions = itertools.cycle(range(size))
        while not stop.wait(0.3):
            reread(cluster, next(partitions), stop.is_set)

    with Minio(cluster) as store, ThreadPoolExecutor() as pool:
        nodes = cluster.grow(size)
        cluster.topic(*(nodes[it:] + nodes[:it] for it in range(size)), min_insync_replicas=min(size, 2), **TIERED)
        # A client that is created while nodes are down still needs their addresses.
        config = cluster.config()
        cluster.config = lambda **more: config | {name.replace("_", "."): it for name, it in more.items()}
        program = java(f"{INTEROP}/java/Rereader.java", config["bootstrap.servers"], "t")
        reader = Process("java", program, cluster.folder)
        try:
            # The load would delay the JVM's start, and the log that the client must read would grow meanwhile.
            cluster.wait("the Java client reads", reader.lines, START_SECONDS)
            produced, read = pool.submit(produce, cluster, size, stop), pool.submit(read_until_stopped)
            await_offload(cluster, BACKLOG)
            kill_leaders(cluster, store)
            stop.set()
            end = produced.result()
            read.result()
            await_upload(cluster, [end] * size)
            await_offload(cluster, end)
            check_java(cluster, reader, size, end)
        finally:
            stop.set()
            reader.end(signal.SIGKILL)
        deadline = time.time() + 120
        reached = [reread(cluster, it, lambda: time.time() > deadline) for it in range(size)]
        cluster.checks.equal("the ends that librdkafka reaches", reached, [end] * size)

        def has_no_orphan() -> bool:
            segments = sum(it["segments"] for it in tier(cluster, "status")["partitions"])
            return store.count(".log") + store.count(".log.aux") == store.count(".aux") == segments

        cluster.wait("no orphan stays", has_no_orphan)
        cluster.checks.equal("the orphans", tier(cluster, "verify")["orphans"], [])
        check_secrecy(cluster, store)
        cluster.do("topic", "delete", "t")
        cluster.wait("the deleted topic leaves no object", lambda: store.count("") == 0)


def kills_on_one_node(cluster: Cluster) -> None:
    survive_kills(cluster, 1)


def kills_on_three_nodes(cluster: Cluster) -> None:
    survive_kills(cluster, 3)


def commit(cluster: Cluster, group: str, offset: int) -> None:
    consumer = cluster.consumer(group_id=group)
    offsets = [TopicPartition("t", 0, offset)]
    cluster.wait(f"{group} commits", lambda: consumer.commit(offsets=offsets, asynchronous=False))
    consumer.close()


def resumes_at(cluster: Cluster, group: str) -> int:
    consumer = cluster.consumer(group_id=group, auto_offset_reset="latest", enable_partition_eof=False)
    consumer.subscribe(["t"])
    offset = consumer.poll(60).offset()
    consumer.close()
    return offset


def restore_after_losing_all_disks(cluster: Cluster) -> None:
    cluster.settings |= {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    with Minio(cluster) as store:
        nodes = cluster.grow(3)
        cluster.do("acl", "allow", "alice", "--consume", "t", "--group", "g")
        cluster.topic(nodes, name="plain", retention_ms=123456789)
        cluster.topic(nodes, name="table", cleanup_policy="compact")
        cluster.topic(nodes, nodes[::-1], **TIERED)
        cluster.write(values(BACKLOG), partitions=2)
        cluster.write(numbers(0, 10), name="table", key=b"key")
        commit(cluster, "g", 700)
        commit(cluster, "ahead", BACKLOG + 50)
        await_upload(cluster, [BACKLOG] * 2)
        await_upload(cluster, [10], "table")
        cluster.wait("the commits are uploaded", lambda: sum(ends(tier(cluster, "status"), "__consumer_offsets")) >= 2)
        acls = cluster.tool("acl", "list", "--json")

        store.kill()
        cluster.write(numbers(0, 50))
        cluster.wait("the lag shows", lambda: any(it.metric("tier_upload_lag_seconds") for it in nodes))
        for node in nodes:
            node.kill()
            node.wipe()
        store.start()

        cluster.nodes = []
        first = cluster.node()
        fails(cluster, "--take-over", "restore", "--data-dir", first.data)
        report = tier(cluster, "restore", "--data-dir", first.data, "--take-over")
        cluster.checks.equal("the report", (ends(report), report["group_offsets_moved_back"]), ([BACKLOG] * 2, 1))
        fails(cluster, "is not empty", "restore", "--data-dir", first.data, "--take-over")
        cluster.start(first)
        cluster.grow(3)
        cluster.await_whole()
        cluster.checks.equal("the new replicas' starts", [local_start(it) for it in cluster.nodes], [BACKLOG] * 3)
        cluster.checks.equal("the ACLs", cluster.tool("acl", "list", "--json"), acls)
        cluster.checks.true("the settings are back", "123456789" in cluster.tool("topic", "describe", "plain")[1])
        cluster.holds(numbers(0, 10), name="table")
        cluster.holds(values(BACKLOG), partition=1)
        cluster.write([b"new"])
        cluster.checks.equal("where groups resume", [resumes_at(cluster, it) for it in ("g", "ahead")], [700, BACKLOG])
        first.stop()
        cluster.holds([*values(BACKLOG), b"new"])
        await_upload(cluster, [BACKLOG + 1, BACKLOG])


def restore_of_a_share_group(cluster: Cluster) -> None:
    """The group reads from the tier, and its coordinator prunes the state's log before the disk is lost."""
    cluster.settings |= SETTINGS | {
        "millrace.tier.url": Path(cluster.folder, "store").as_uri(),
        "share.coordinator.state.topic.num.partitions": 1,
        "share.coordinator.state.topic.prune.interval.ms": 500,
    }

    def work() -> list[bytes]:
        return cluster.tool("consume", "t", "--share", "workers", "--max", 5)[1].encode().split()

    def backup() -> tuple[int, int]:
        state = tier(cluster, "status", "__share_group_state")["partitions"]
        return (state[0]["start_offset"], state[0]["end_offset"]) if state else (0, 0)

    node = cluster.add()
    cluster.topic([node], remote_storage_enable="true", local_retention_ms=1)
    cluster.do("group", "reset", "workers", "--share", "--topic", "t", "--to-earliest", "--execute")
    cluster.write(numbers(0, 10))
    cluster.wait("everything leaves the disk", lambda: local_start(node) == 10)
    cluster.checks.equal("the first records", work(), numbers(0, 5))
    consumer = cluster.consumer()
    _, end = consumer.get_watermark_offsets(TopicPartition("__share_group_state", 0), 30)
    consumer.close()
    cluster.wait("the pruned state is uploaded", lambda: (it := backup())[0] > 0 and it[1] >= end)
    node.kill()
    node.wipe()
    tier(cluster, "restore", "--data-dir", node.data, "--take-over")
    cluster.start(node)
    cluster.checks.equal("the other records", work(), numbers(5, 10))


def virtual_host_addressing(cluster: Cluster) -> None:
    """A restore lists, reads and writes objects. It runs with its own /etc/hosts, which has only the bucket's name."""
    with Minio(cluster) as store:
        node = cluster.add()
        cluster.topic([node], **TIERED)
        cluster.write(numbers(0, 10))
        await_upload(cluster, [10])
        node.kill()
        node.wipe()
        hosts = Path(cluster.folder, "hosts")
        hosts.write_text("127.0.0.1 bucket.localhost\n")
        cluster.settings |= {
            "millrace.tier.s3.endpoint": f"http://localhost:{store.port}",
            "millrace.tier.s3.addressing": "virtual",
        }
        wrapper = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]
        done = command(cluster, "restore", "--data-dir", node.data, "--take-over", wrapper=wrapper)
        cluster.checks.equal(f"the status of the restore: {done.stderr}", done.returncode, 0)
        cluster.start(node)
        cluster.holds(numbers(0, 10))


def wrong_stores(cluster: Cluster) -> None:
    """Each mistake is named and loses nothing. The segment is large enough for a multipart upload."""
    with Minio(cluster) as store:
        node = cluster.add()
        cluster.topic([node], remote_storage_enable="true", local_retention_ms=1)
        written = [b"first"]
        cluster.write(written)
        await_upload(cluster, [1])
        for name, wrong, cause in [
            ("millrace.tier.url", "s3://missing/some/prefix", "the bucket missing does not exist"),
            ("millrace.tier.url", "s3://bucket/another", "check the bucket and the prefix"),
            ("millrace.tier.s3.secret.access.key", "a-wrong-secret", "are invalid or lack a permission"),
        ]:
            fails(cluster, cause, "status", "--set", f"{name}={wrong}")
            node.stop()
            node.settings[name] = wrong
            cluster.start(node)
            written += [it.value() for it in cluster.write(values(BACKLOG // 2))]
            cluster.wait(f"the log has '{cause}'", lambda cause=cause: cause in node.said())
            cluster.wait("the failure shows", lambda: node.metric("tier_failing"))
            node.settings[name] = cluster.settings[name]
        node.stop()
        stranger = cluster.start(cluster.node())
        cluster.wait("another cluster is rejected", lambda: "the store belongs to cluster" in stranger.said())
        stranger.stop()
        cluster.start(node)
        cluster.wait("everything leaves the disk", lambda: local_start(node) == len(written))
        cluster.holds(written)
        check_secrecy(cluster, store, "a-wrong-secret")


def corruption_and_download(cluster: Cluster) -> None:
    """Uses the directory store, whose objects are plain files."""
    objects = Path(cluster.folder, "store")
    objects.mkdir()
    cluster.settings |= SETTINGS | {"millrace.tier.url": objects.as_uri()}
    node = cluster.add()
    cluster.topic([node], **TIERED)
    cluster.write(values(BACKLOG))
    await_upload(cluster, [BACKLOG])
    await_offload(cluster, BACKLOG)

    first = min(objects.rglob("*.log"))
    content = first.read_bytes()
    first.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    fails(cluster, first.name, "verify")
    deadline = time.time() + 60
    reached = reread(cluster, 0, lambda: first.name in node.said() or time.time() > deadline)
    cluster.checks.equal("what is read, and whether it is logged", (reached, first.name in node.said()), (0, True))
    (plan,) = tier(cluster, "repair")["partitions"]
    cluster.checks.equal("where the listed losses start", [it["start_offset"] for it in plan["losses"]], [0])
    first.write_bytes(content)
    cluster_id = tier(cluster, "status")["cluster_id"]
    (objects / "cluster").unlink()
    recreate = ["tier", "repair", f"--url={objects.as_uri()}", f"--cluster-id={cluster_id}", "--execute"]
    subprocess.run([MILLRACE, *recreate], check=True, capture_output=True)
    first.with_suffix(".aux").unlink()
    (plan,) = tier(cluster, "repair", "t", "--execute")["partitions"]
    cluster.checks.equal("what a missing index loses", plan["losses"], [])
    cluster.holds(values(BACKLOG))

    # AlterConfigs removes every setting that it does not name, but must keep the topic's hidden tier id.
    admin, settings = cluster.admin(), {name.replace("_", "."): str(it) for name, it in TIERED.items()}
    for result in admin.alter_configs([ConfigResource("topic", "t", settings)]).values():
        result.result(30)

    fails(cluster, "stop it first", "download", "--data-dir", node.data)
    backups = set(objects.glob("metadata/*.checkpoint"))
    cluster.do("topic", "alter", "t", "--set", "remote.log.copy.disable=true", "--unset", "local.retention.bytes")
    cluster.wait("the change is in the store", lambda: set(objects.glob("metadata/*.checkpoint")) - backups)
    node.stop()
    tier(cluster, "download", "--data-dir", node.data)
    cluster.start(node)
    cluster.do("topic", "alter", "t", "-s", "remote.storage.enable=false", "-s", "remote.log.delete.on.disable=true")
    cluster.wait("the tier is deleted", lambda: not any(files for *_, files in os.walk(objects / "topics")))
    node.stop()
    del node.settings["millrace.tier.url"]
    cluster.start(node)
    cluster.holds(values(BACKLOG))
    node.stop()

    kafka = [f"{INTEROP}/kafka/start.sh", str(node.port), f"{cluster.folder}/kafka", f"log.dirs={node.data}"]
    node.process = Process("kafka", kafka, cluster.folder)
    cluster.wait("Kafka serves", cluster.partitions, START_SECONDS)
    cluster.holds(values(BACKLOG))


SITUATIONS = [
    kills_on_three_nodes, restore_after_losing_all_disks, corruption_and_download, kills_on_one_node, wrong_stores,
    restore_of_a_share_group, virtual_host_addressing,
]

if __name__ == "__main__":
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    subprocess.run([f"{INTEROP}/../../.ci/tool", "minio"], check=True, stdout=subprocess.DEVNULL)
    run(lambda folder: play(SITUATIONS, folder))
