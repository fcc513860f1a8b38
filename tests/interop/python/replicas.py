"""What people who run brokers have met with replicas, each on Millrace nodes of its own.

usage: replicas.py [SITUATION...]
"""

import glob
import json
import os
import re
import signal
import socket
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, ElectionType, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import NewPartitions, NewTopic

from broker import INTEROP, Process, java, run
from nodes import MILLRACE, numbers, play


def a_replica_comes_back_without_its_disk(it):
    # https://github.com/redpanda-data/redpanda/issues/22801
    first, second, third = it.grow(3)
    it.topic([third, first, second], min_insync_replicas=2)
    it.write(numbers(0, 100))
    third.settings["node.id"] = third.id
    third.kill()
    third.wipe()
    third.launch(first)
    it.write(numbers(100, 200))
    it.wait("it is in sync, and its new disk votes", lambda: third.get("/insync"))
    it.await_whole()
    it.checks.true("the first stops", first.stop())
    it.await_leader(third)
    it.holds(numbers(0, 200))


def sequences_go_on_when_leaders_change(it):
    # https://github.com/confluentinc/confluent-kafka-go/issues/830
    nodes = it.grow(3)
    it.topic(*[nodes[at:] + nodes[:at] for at in range(3)], min_insync_replicas=2)
    errors, count, ended = [], 0, threading.Event()
    producer = Producer(it.config(enable_idempotence=True, linger_ms=0))

    def write():
        nonlocal count
        while not ended.wait(0.002):
            for partition in range(3):
                producer.produce("t", b"%d" % count, partition=partition, on_delivery=lambda error, _: errors.append(error))
            count += 1
            producer.poll(0)

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            for node in nodes:
                node.kill()
                it.wait("others lead", lambda: all(part.leader not in (node.id, -1) for part in it.partitions()))
                it.start(node)
                it.await_whole()
                it.do("cluster", "balance", "--execute")
        finally:
            ended.set()
        writing.result()
    producer.flush(60)
    it.checks.equal("what came of the records", errors, [None] * (3 * count))
    for partition in range(3):
        it.holds(numbers(0, count), partition=partition)


def the_latest_offset_never_falls(it):
    # https://github.com/bsm/sarama-cluster/issues/270
    nodes = it.grow(3)
    it.topic(nodes, min_insync_replicas=2)
    asker, ended, told = it.consumer(), threading.Event(), []

    def ask():
        while not ended.wait(0.002):
            try:
                told.append(asker.get_watermark_offsets(TopicPartition("t", 0), 1)[1])
            except (KafkaException, TypeError):
                pass

    with ThreadPoolExecutor() as pool:
        asking = pool.submit(ask)
        try:
            for count in range(10, 50, 10):
                it.write(numbers(count - 10, count))
                it.wait("the end is told", lambda: told[-1:] == [count])
                leader = nodes[it.partitions()[0].leader - 1]
                leader.kill()
                it.start(leader)
                it.await_whole()
        finally:
            ended.set()
        asking.result()
    it.checks.equal("the ends that were told", told, sorted(told))


def a_new_leader_does_not_know_the_end_yet(it):
    # The same for certain: with too few in sync its high watermark stays below where its epoch begins.
    first, second, third = it.grow(3)
    it.topic([first, second, third], min_insync_replicas=3)
    it.checks.true("the third stops", third.stop())
    producer = Producer(it.config(acks=1))
    producer.produce("t", b"not committed")
    producer.flush(30)
    it.wait("the second has it", lambda: first.metric("replica_lag_records_max") == 1 and any(
        os.path.getsize(path) for path in glob.glob(f"{second.data}/t-0/*.log")))
    it.checks.true("the first stops", first.stop())
    it.start(first)
    it.await_leader(second)

    def end():
        return json.loads(it.tool("topic", "describe", "t", "--json")[1])[0]["partitions"][0]["high_watermark"]

    it.checks.equal("the end", end(), None)
    it.start(third)
    it.wait("it is known", lambda: end() == 1)


def all_are_killed_in_a_transaction(it):
    # Who leads as it begins to serve has an old high watermark, and the transaction's state lies above it.
    it.settings["transaction.state.log.num.partitions"] = 1
    nodes = it.grow(3)
    it.topic(nodes, min_insync_replicas=2)
    producer = Producer(it.config(transactional_id="id"))
    producer.init_transactions(30)
    for value in numbers(0, 3):
        producer.begin_transaction()
        producer.produce("t", value)
        producer.flush(30)
        for node in nodes:
            node.kill()
        for node in nodes:
            node.launch()
        producer.commit_transaction(60)
    it.holds(numbers(0, 3))


def written_as_soon_as_it_is_made(it):
    # https://github.com/confluentinc/librdkafka/issues/4904
    it.grow(3)
    admin, errors = it.admin(), []
    producer = Producer(it.config(allow_auto_create_topics=False))
    for name in (f"t{number}" for number in range(40)):
        admin.create_topics([NewTopic(name, 1, 3)])[name].result(30)
        producer.produce(name, b"first", on_delivery=lambda error, _: errors.append(error))
    admin.create_partitions([NewPartitions("t0", 5)])["t0"].result(30)
    it.wait("the producer knows more partitions", lambda: len(producer.list_topics("t0", 3).topics["t0"].partitions) == 5)
    producer.produce("t0", b"later", partition=4, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    it.checks.equal("what came of the records", errors, [None] * 41)


def a_follower_catches_up_with_a_compacted_log(it):
    # https://github.com/redpanda-data/redpanda/pull/28087 ; as with Kafka, `delete.retention.ms` has to outlast its absence.
    first, _, third = it.grow(3)
    it.topic([first, third], cleanup_policy="compact", segment_ms=100, min_cleanable_dirty_ratio=0.001)
    it.write([b"old"], key=b"gone")
    it.checks.true("it stops", third.stop())
    it.write([None], key=b"gone")

    def is_compacted():
        it.write([b"tick"], key=b"tick")
        return b"old" not in [message.value() for message in it.messages()]

    it.wait("the leader has compacted", is_compacted)
    it.start(third)
    it.await_whole()
    first.kill()
    it.await_leader(third)
    it.wait("the key is deleted", lambda: {message.key(): message.value() for message in it.messages()} == {b"gone": None, b"tick": b"tick"})
    it.wait("the follower has compacted", is_compacted)


def a_leader_comes_back_at_another_address(it):
    # https://github.com/confluentinc/librdkafka/issues/343
    first, second, third = it.grow(3)
    it.topic([third, first, second], min_insync_replicas=3)
    it.write(numbers(0, 10))
    it.checks.true("it stops", third.stop())
    third.port += 1
    it.start(third)
    it.await_whole()
    it.do("cluster", "balance", "--execute")
    it.await_leader(third)
    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))
    # Its vote is found there, too.
    first.kill()
    it.topic([second, third], name="later")


def groups_have_fewer_replicas_than_are_to_be_in_sync(it):
    # https://github.com/confluentinc/confluent-kafka-go/issues/115
    it.settings["min.insync.replicas"] = 2
    (first,) = it.grow(1)
    it.topic([first])

    def read_and_commit(value):
        it.write([value])
        consumer = it.consumer(enable_partition_eof=False)
        consumer.subscribe(["t"])
        message = consumer.poll(30)
        it.checks.equal("what the group reads", message and message.value(), value)
        consumer.commit(message, asynchronous=False)
        consumer.close()

    read_and_commit(b"alone")
    it.grow(3)
    read_and_commit(b"among three")


def what_a_dead_node_alone_has_is_counted(it):
    # https://github.com/redpanda-data/redpanda/issues/2125
    first, second, third = it.grow(3)
    it.topic(*[[third]] * 5)
    it.topic([first, second, third], name="wide", min_insync_replicas=2)
    row = it.status()[third.id]
    it.checks.equal("what its stop would do", (row["halt without it"], row["no acks=all without it"]), (5, 5))
    third.kill()
    it.write(numbers(0, 7), name="wide")
    for node in (first, second):
        it.wait("five have no leader", lambda: node.metric("partitions_leaderless") == 5)
    it.wait("it lags", lambda: (first.metric("replica_lag_records_max"), first.metric("partitions_under_replicated")) == (7, 1))
    row = it.status()[second.id]
    it.checks.equal("what another stop would do", (row["halt without it"], row["no acks=all without it"]), (0, 1))
    it.start(third)
    it.wait("all is well", lambda: (first.metric("partitions_leaderless"), first.metric("replica_lag_records_max")) == (0, 0))


def a_compacted_topic_is_deleted_at_work(it):
    # https://github.com/redpanda-data/redpanda/issues/2421
    it.settings["log.segment.delete.delay.ms"] = 100
    nodes = it.grow(3)
    it.topic(*[nodes] * 16, cleanup_policy="compact", segment_ms=50, min_cleanable_dirty_ratio=0.001, file_delete_delay_ms=100)
    producer = Producer(it.config(allow_auto_create_topics=False))
    for number in range(4000):
        producer.produce("t", b"x" * 100, b"%d" % (number % 64))
        time.sleep(0.0005)
    it.do("topic", "delete", "t")
    it.wait("no folder is left", lambda: not glob.glob(f"{it.folder}/node-*/t-*"))
    it.wait("no replica is counted", lambda: all(node.metric("partitions_followed") == 0 for node in nodes))
    producer.purge()


def a_dead_replica_is_drained(it):
    # https://github.com/deviceinsight/kafkactl/issues/256
    first, second, third = it.grow(3)
    it.topic([third, first])
    it.write(numbers(0, 10))
    third.kill()
    it.await_leader(first)
    it.do("cluster", "drain", third.id, "--execute")
    it.wait("it is on the living", lambda: sorted(it.partitions()[0].isrs) == [first.id, second.id])
    it.holds(numbers(0, 10))


def append_times_are_the_same_everywhere(it):
    # https://github.com/redpanda-data/redpanda/issues/29189
    nodes = it.grow(3)
    it.topic(nodes, message_timestamp_type="LogAppendTime", min_insync_replicas=2)
    told = [it.write([value])[0].timestamp() for value in numbers(0, 3)]
    it.checks.true(f"times of the broker: {told}", all(kind == TIMESTAMP_LOG_APPEND_TIME and at > 0 for kind, at in told))
    nodes[0].kill()
    it.holds(numbers(0, 3))
    it.checks.equal("the next leader's times", [message.timestamp() for message in it.messages()], told)
    (found,) = it.consumer().offsets_for_times([TopicPartition("t", 0, told[2][1])], 30)
    it.checks.equal("the offset of the last one", found.offset, [at for _, at in told].index(told[2][1]))


def the_near_replica_is_not_in_sync(it):
    # https://github.com/apache/kafka/pull/12877
    it.settings["replica.selector.class"] = "org.apache.kafka.common.replica.RackAwareReplicaSelector"
    first, second, third = it.grow(3)
    it.topic([first, second, third])
    it.write(numbers(0, 5))
    third.send(signal.SIGSTOP)
    healthy = f"{first.address},{second.address}"
    it.write(numbers(5, 10), bootstrap_servers=healthy)
    it.holds(numbers(0, 10), client_rack="r3", bootstrap_servers=healthy)


def consumers_read_in_their_own_zone(cluster):
    """Follows docs/CLIENTS.md, with the settings that it prints."""
    with open(f"{INTEROP}/../../docs/CLIENTS.md") as page:
        blocks = re.findall(r"(?s)```properties\n(.*?)```", page.read())
    producer_settings, node_settings = (dict(line.split("=") for line in block.split()) for block in blocks)
    cluster.settings.update(node_settings)
    first, second, third = cluster.grow(3)
    cluster.topic([first, second, third], [second, third, first], [third, first, second])
    cluster.write(numbers(0, 1000), partitions=3, **producer_settings)
    cluster.await_whole()

    def sent_bytes():
        return [node.metric('topic_bytes_out_total{topic="t"}') or 0 for node in cluster.nodes]

    def read_all(**settings):
        for partition in range(3):
            cluster.holds(numbers(0, 1000), partition=partition, **settings)

    sizes = [os.path.getsize(f"{node.data}/t-{index}/{0:020}.log") for index, node in enumerate(cluster.nodes)]
    read_all(client_rack="r3")
    cluster.wait("the reads are counted", lambda: sum(sent_bytes()) >= sum(sizes))
    cluster.checks.equal("the bytes from other zones", sent_bytes()[:2], [0, 0])

    read_all()
    cluster.wait("each leader serves a consumer without a rack", lambda: all(sent_bytes()))


def a_batch_is_larger_than_followers_fetch(it):
    # https://github.com/apache/kafka/pull/6321
    it.settings.update({"replica.fetch.max.bytes": 10_000, "replica.fetch.response.max.bytes": 20_000})
    nodes = it.grow(3)
    it.topic(nodes, max_message_bytes=4_000_000, min_insync_replicas=3)
    values = [b"small", bytes(3_000_000), b"small again"]
    it.write(values, message_max_bytes=4_000_000)
    nodes[0].kill()
    it.topic(nodes[1:], name="other")
    it.start(nodes[0])
    it.holds(values)


def a_replica_is_taken_from_a_node_that_is_down(it):
    # Its folder stayed, and what had never been committed in it counted when the replica was given back.
    first, _, third = it.grow(3)
    it.topic([third, first])
    it.write(numbers(0, 10))
    third.kill()
    it.await_leader(first)
    it.do("cluster", "drain", third.id, "--execute")
    it.start(third)
    it.checks.equal("its folders", [path[-6:] for path in glob.glob(f"{third.data}/t-0*")], ["-stray"])


def reassign(it, *replicas):
    """Gives the first partition these nodes, by Kafka's tool."""
    with open(f"{it.folder}/moves.json", "w") as file:
        json.dump({"version": 1, "partitions": [{"topic": "t", "partition": 0, "replicas": [node.id for node in replicas]}]}, file)
    tool = java("org.apache.kafka.tools.reassign.ReassignPartitionsCommand", "--bootstrap-server", replicas[0].address)
    done = subprocess.run([*tool, "--execute", "--reassignment-json-file", file.name], capture_output=True, text=True, timeout=120)
    it.checks.equal(f"the tool's status: {done.stdout}{done.stderr}", done.returncode, 0)
    it.wait("it is reassigned", lambda: it.partitions()[0].replicas == [node.id for node in replicas])


def a_silent_partition_moves_twice(it):
    # https://github.com/apache/kafka/pull/14553
    first, second, third = it.grow(3)
    it.topic([first])
    it.write(numbers(0, 5))
    reassign(it, second)
    reassign(it, third, second, first)
    it.await_whole()
    second.kill()
    it.await_leader(third)
    it.holds(numbers(0, 5))


def a_replica_that_stays_is_dead(it):
    # https://github.com/apache/kafka/pull/21114
    first, second, third = it.grow(3)
    it.topic([first, third])
    it.write(numbers(0, 5))
    third.kill()
    it.wait("it is out of sync", lambda: it.partitions()[0].isrs == [first.id])
    status, said = it.tool("cluster", "drain", first.id, "--execute")
    it.checks.true(f"a drain would lose the majority: {said}", status == 1 and "too few voters" in said)
    # Kafka's tool removes the dead node's vote and leaves its replica.
    directory = next(line.partition("=")[2].strip() for line in open(f"{third.data}/meta.properties") if line.startswith("directory.id="))
    tool = java("org.apache.kafka.tools.MetadataQuorumCommand", "--bootstrap-server", first.address, "remove-controller")
    subprocess.run([*tool, f"--controller-id={third.id}", f"--controller-directory-id={directory}"], check=True, capture_output=True, timeout=120)
    it.do("cluster", "drain", first.id, "--execute")
    it.wait("it has moved", lambda: sorted(it.partitions()[0].replicas) == [second.id, third.id])
    it.holds(numbers(0, 5))


def a_move_is_asked_for_again_while_it_waits(it):
    # Those who come and those who go were all taken for its replicas, and kept.
    it.settings["broker.session.timeout.ms"] = 60_000
    first, second, third = it.grow(3)
    it.topic([third, first])
    it.write(numbers(0, 5))
    second.send(signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        drained = pool.submit(it.tool, "cluster", "drain", third.id, "--execute", at=first)
        try:
            it.wait("it moves", lambda: len(it.partitions(bootstrap_servers=first.address)[0].replicas) == 3)
            planned = it.tool("cluster", "drain", first.id, "--json", at=first)[1]
        finally:
            second.send(signal.SIGCONT)
        it.checks.equal("the first command's status", drained.result()[0], 0)
    it.checks.equal("the second's plan", [(row["replicas"], row["new replicas"]) for row in json.loads(planned)],
                    [([first.id, second.id], [second.id])])


def list_offsets_returns_the_log_end_to_a_follower(it):
    it.settings.update({"broker.session.timeout.ms": 60_000, "replica.lag.time.max.ms": 60_000})
    leader, follower, other = it.grow(3)
    it.topic([leader, follower])
    it.write(numbers(0, 5))

    def latest(replica_id):
        # No client sends a replica id, so this is a raw request of version 1. The response ends with the offset.
        request = struct.pack(">hhihiihsiiq", 2, 1, 0, -1, replica_id, 1, 1, b"t", 1, 0, -1)
        with socket.create_connection(leader.address.split(":"), 30) as link, link.makefile("rb") as response:
            link.sendall(struct.pack(">i", len(request)) + request)
            (size,) = struct.unpack(">i", response.read(4))
            return struct.unpack(">q", response.read(size)[-8:])[0]

    follower.send(signal.SIGSTOP)
    try:
        producer = Producer({"bootstrap.servers": leader.address, "acks": 1})
        producer.produce("t", b"5", partition=0)
        producer.flush(30)
        it.checks.equal("the latest offsets", [latest(sender) for sender in (-1, follower.id, other.id)], [5, 6, 5])
    finally:
        follower.send(signal.SIGCONT)


def only_the_order_of_replicas_changes(it):
    # https://github.com/cruise-control-for-kafka/cruise-control/issues/1871
    first, second, third = it.grow(3)
    it.topic([first, second, third])
    reassign(it, third, first, second)
    admin = it.admin()
    admin.elect_leaders(ElectionType.PREFERRED, [TopicPartition("t", 0)]).result(30)
    it.await_leader(third)
    it.write(numbers(0, 5))


def fewer_replicas_under_load(it):
    # https://github.com/apache/kafka/pull/4696, https://github.com/apache/kafka/pull/2986
    it.settings["log.segment.delete.delay.ms"] = 100
    first, second, third = it.grow(3)
    it.topic([first, second, third], file_delete_delay_ms=100)
    count = 0
    with ThreadPoolExecutor(1) as pool:
        moved = pool.submit(reassign, it, second, third)
        while not moved.done():
            count += len(it.write(numbers(count, count + 5)))
        moved.result()
    it.await_whole()
    it.wait("no folder is left", lambda: not glob.glob(f"{first.data}/t-0*"))
    it.holds(numbers(0, count))


def a_topic_is_made_by_its_first_record(it):
    # https://github.com/wurstmeister/kafka-docker/issues/630
    it.grow(3)
    it.write(numbers(0, 5))
    it.checks.equal("its replicas", len(it.partitions()[0].replicas), 3)
    it.holds(numbers(0, 5))


def the_last_in_sync_goes_too(it):
    # https://github.com/confluentinc/librdkafka/issues/1812
    _, second, third = it.grow(3)
    it.topic([third, second])
    it.checks.true("the follower stops", second.stop())
    it.write(numbers(0, 5))
    third.kill()
    second.launch()
    it.wait("nobody leads", lambda: second.metric("partitions_leaderless") == 1)
    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(it.write, numbers(5, 10))
        it.start(third)
        written.result()
    it.holds(numbers(0, 10))


def a_reader_without_a_group_commits_on(it):
    # https://github.com/confluentinc/librdkafka/issues/2791
    nodes = it.grow(3)
    it.topic(nodes)
    consumer = it.consumer()
    for offset, node in enumerate(nodes, 1):
        it.wait("it commits", lambda: consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)[0].error is None)
        it.checks.true("a node stops", node.stop())
        it.wait("the offset is there", lambda: consumer.committed([TopicPartition("t", 0)], 5)[0].offset == offset)
        it.start(node)


def a_node_dies_as_a_topic_is_deleted(it):
    # https://github.com/linkedin/kafka/pull/337
    first, second, third = it.grow(3)
    it.topic([third, first, second], [third, second, first])
    it.write([b"old"])
    third.send(signal.SIGSTOP)
    it.checks.equal("deleting", it.tool("topic", "delete", "t", at=first)[0], 0)
    third.kill()
    it.topic([first, third])
    it.write([b"new"])
    it.start(third)
    it.await_whole()
    first.kill()
    it.holds([b"new"])


def a_topic_is_given_to_the_dead_alone(it):
    # https://github.com/apache/kafka/pull/5822
    first, _, third = it.grow(3)
    it.checks.true("it stops", third.stop())
    try:
        it.topic([third])
        it.checks.fail("it is made")
    except KafkaException as error:
        it.checks.equal("the error", error.args[0].code(), KafkaError.INVALID_REPLICA_ASSIGNMENT)
    it.topic([third, first])
    it.write(numbers(0, 5))


def a_partition_without_a_leader_is_not_unknown(it):
    # https://github.com/sentry-kubernetes/charts/pull/1606
    first, _, third = it.grow(3)
    it.topic([third], [first])
    it.write(numbers(0, 5), partitions=2)
    third.kill()
    it.wait("nobody leads", lambda: it.partitions()[0].leader == -1)
    it.checks.equal("what is said of it", it.partitions()[0].error.code(), KafkaError.LEADER_NOT_AVAILABLE)
    it.checks.equal("the other's ends", it.consumer().get_watermark_offsets(TopicPartition("t", 1), 30), (0, 5))
    it.start(third)
    it.wait("its ends", lambda: it.consumer().get_watermark_offsets(TopicPartition("t", 0), 5) == (0, 5))


def consume_follow_starts_while_a_partition_has_no_leader(it):
    first, _, third = it.grow(3)
    it.topic([third], [first])
    it.write(numbers(0, 5), partitions=2)
    third.kill()
    it.wait("a partition has no leader", lambda: first.metric("partitions_leaderless") == 1)
    command = [MILLRACE, "consume", "t", "--follow", "--from", "3", "-b", first.address]
    consumer = Process("consume", command, it.folder)
    try:
        it.wait("the consumer reports the partition", consumer.errors)
        it.checks.equal("the records of the other partition", consumer.lines(), ["3", "4"])
        it.start(third)
        it.wait("--from applies to the late partition", lambda: consumer.lines() == ["3", "4"] * 2)
    finally:
        consumer.end(signal.SIGKILL)


SITUATIONS = [a_replica_comes_back_without_its_disk, sequences_go_on_when_leaders_change, the_latest_offset_never_falls,
              written_as_soon_as_it_is_made, a_follower_catches_up_with_a_compacted_log, a_leader_comes_back_at_another_address,
              groups_have_fewer_replicas_than_are_to_be_in_sync, what_a_dead_node_alone_has_is_counted,
              a_compacted_topic_is_deleted_at_work, a_dead_replica_is_drained, append_times_are_the_same_everywhere,
              the_near_replica_is_not_in_sync, a_batch_is_larger_than_followers_fetch, a_replica_is_taken_from_a_node_that_is_down,
              a_new_leader_does_not_know_the_end_yet, all_are_killed_in_a_transaction, a_silent_partition_moves_twice,
              a_replica_that_stays_is_dead, a_move_is_asked_for_again_while_it_waits, only_the_order_of_replicas_changes,
              fewer_replicas_under_load, list_offsets_returns_the_log_end_to_a_follower,
              consume_follow_starts_while_a_partition_has_no_leader, consumers_read_in_their_own_zone,
              a_topic_is_made_by_its_first_record, the_last_in_sync_goes_too, a_reader_without_a_group_commits_on,
              a_node_dies_as_a_topic_is_deleted, a_topic_is_given_to_the_dead_alone, a_partition_without_a_leader_is_not_unknown]

run(lambda folder: play(SITUATIONS, folder))
