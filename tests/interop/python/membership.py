"""Voters, replaced disks and elections, mostly from public bug reports. Each situation has a cluster of its own.

usage: membership.py [SITUATION...]
"""

import glob
import os
import select
import shutil
import signal
import socket
import subprocess
import time

from broker import run
from nodes import numbers, play
from ports import free_port


def await_safe(it):
    running = [node for node in it.nodes if node.process.is_up()]
    it.wait("the cluster can spare a node", lambda: all(node.get("/insync") for node in running))


def two_replicas_beside_the_quorum(it):
    """Returns two nodes that hold the topic and can both stop without the loss of the majority."""
    nodes = it.grow(4)
    await_safe(it)
    voters, controller = it.voters(), it.controller()
    leader = next(node for node in nodes if node.id not in voters)
    follower = next(node for node in nodes if node.id in voters and node is not controller)
    it.topic([leader, follower], min_insync_replicas=2)
    it.write(numbers(0, 10))
    return leader, follower


def a_removed_voter_does_not_join_again(it):
    # https://github.com/apache/kafka/pull/20859 (KAFKA-19850), https://github.com/apache/kafka/pull/21025
    nodes = it.grow(4)
    removed = next(node for node in nodes[1:] if node.id in it.voters())
    it.do("cluster", "drain", removed.id, "--execute")
    others = {node.id for node in nodes} - {removed.id}
    it.wait("the other nodes vote", lambda: it.voters() == others)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.launch()
    await_safe(it)
    time.sleep(3)
    it.checks.equal("the voters after a restart of all nodes", it.voters(), others)


def the_active_controller_loses_its_vote(it):
    # https://github.com/apache/kafka/pull/17146 (KAFKA-17608)
    nodes = it.grow(4)
    controller = it.controller()
    it.do("cluster", "drain", controller.id, "--execute")
    it.wait("another node is the controller", lambda: it.controller() is not controller)
    it.topic([node for node in nodes if node is not controller])
    it.write(numbers(0, 10))
    it.checks.true("the former controller still serves", controller.get("/readyz"))


def the_metadata_log_is_deleted(it):
    # https://github.com/redpanda-data/redpanda/issues/4950
    _, second, third = nodes = it.grow(3)
    it.topic([third, *nodes[:2]], min_insync_replicas=2)
    it.write(numbers(0, 10))
    shutil.rmtree(f"{third.data}/__cluster_metadata-0")
    for node in (second, third):
        node.kill()
    for node in (third, second):
        node.launch(*nodes)
    await_safe(it)
    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))


def a_wiped_voter_and_a_lagging_one_elect_no_controller(it):
    # https://github.com/apache/kafka/pull/12597 (KAFKA-14205)
    first, lagging, wiped = nodes = it.grow(3)
    await_safe(it)
    lagging.kill()
    it.topic([first, wiped])
    it.write(numbers(0, 10))
    for node in (first, wiped):
        node.kill()
    wiped.wipe()
    for node in (lagging, wiped):
        node.launch(*nodes)
    time.sleep(6)
    it.checks.true("there is no controller", not any(node.metric("active_controller") for node in (lagging, wiped)))
    first.launch(*nodes)
    await_safe(it)
    it.holds(numbers(0, 10))


def all_nodes_crash_and_one_is_wiped(it):
    *others, wiped = nodes = it.grow(3)
    await_safe(it)
    it.topic([wiped, *others], [*others, wiped], min_insync_replicas=2)
    it.write(numbers(0, 10), partitions=2)
    for node in nodes:
        node.kill()
    wiped.wipe()
    for node in nodes:
        node.launch(*nodes)
    await_safe(it)
    for partition in range(2):
        it.holds(numbers(0, 10), partition=partition)


def every_disk_is_replaced_in_turn(it):
    # https://github.com/strimzi/proposals/pull/203
    nodes = it.grow(3)
    it.topic(nodes, min_insync_replicas=2)
    it.write(numbers(0, 10))
    for node in nodes:
        node.kill()
        node.wipe()
        node.launch(*nodes)
        await_safe(it)
    it.checks.equal("the voters", it.voters(), {1, 2, 3})
    it.holds(numbers(0, 10))


def a_leader_returns_at_once_without_its_tail(it):
    # https://github.com/apache/kafka/pull/18045 (KAFKA-18106)
    *others, leader = it.grow(3)
    it.topic([leader, *others], min_insync_replicas=2)
    it.write(numbers(0, 10))
    (segment,) = glob.glob(f"{leader.data}/t-0/*.log")
    size = os.path.getsize(segment)
    it.write(numbers(10, 20))
    leader.kill()
    os.truncate(segment, size)
    leader.launch()
    it.write(numbers(20, 30))
    await_safe(it)
    it.holds(numbers(0, 30))


def an_eligible_replica_is_a_clean_leader(it):
    # https://github.com/apache/kafka/pull/19590 (KAFKA-19212)
    leader, follower = two_replicas_beside_the_quorum(it)
    it.checks.true("the follower stops cleanly", follower.stop())
    leader.kill()
    follower.launch()
    it.await_leader(follower)
    counts = [node.metric("unclean_leader_elections_total") for node in it.nodes if node is not leader]
    it.checks.equal("the unclean elections", counts, [0] * 3)
    # As in Kafka, the high watermark advances only with min.insync.replicas members in the ISR.
    leader.launch()
    it.holds(numbers(0, 10))


def the_last_replica_stops(it):
    # https://github.com/apache/kafka/pull/765 (KAFKA-3096)
    leader, follower = two_replicas_beside_the_quorum(it)
    for node in (follower, leader):
        it.checks.true("the node stops cleanly", node.stop())
    it.wait("the partition has no leader", lambda: it.partitions()[0].leader == -1)
    leader.launch()
    it.holds(numbers(0, 10))


def the_last_leader_returns_on_another_disk(it):
    # https://github.com/apache/kafka/pull/19240 (KAFKA-18845)
    leader, follower = two_replicas_beside_the_quorum(it)
    it.checks.true("the follower stops cleanly", follower.stop())
    leader.kill()
    leader.wipe()
    leader.launch(*it.nodes)
    it.wait("the wiped node serves", lambda: leader.get("/readyz"))
    time.sleep(2)
    it.checks.equal("the leader while the complete replica is down", it.partitions()[0].leader, -1)
    follower.launch()
    it.await_whole()
    it.holds(numbers(0, 10))


def a_node_is_killed_during_its_controlled_shutdown(it):
    # https://github.com/apache/kafka/pull/18277 (KAFKA-18635)
    *others, node = it.grow(3)
    it.topic([node, *others], min_insync_replicas=2)
    node.send(signal.SIGTERM)
    it.wait("another node leads", lambda: it.partitions()[0].leader != node.id)
    node.kill()
    it.start(node)
    it.wait("it serves", lambda: it.status()[node.id]["state"] == "serving")
    it.topic([node], name="later")
    it.write(numbers(0, 10), name="later")


def a_copy_of_a_running_node_exits(it):
    nodes = list(it.grow(3))
    await_safe(it)
    original, copy = it.controller(), it.node()
    original.send(signal.SIGSTOP)
    shutil.copytree(original.data, copy.data)
    original.send(signal.SIGCONT)
    copy.launch(*nodes)
    it.wait("the copy exits", lambda: not copy.process.is_up())
    it.checks.true(f"it names the original: {copy.said()}", f"already running at {original.address}" in copy.said())
    it.topic(nodes)


def a_missing_replica_blocks_the_next_restart(it):
    leader, follower = two_replicas_beside_the_quorum(it)
    others = [node for node in it.nodes if node not in (leader, follower)]
    leader.kill()
    it.wait("/insync is 503 on nodes without a replica", lambda: not any(node.get("/insync") for node in others))
    leader.launch()
    await_safe(it)


def a_disconnected_broker_has_its_grace_period(it):
    it.settings |= {"broker.session.timeout.ms": 60_000, "millrace.broker.reconnect.grace.ms": 60_000}
    nodes = it.grow(3)
    await_safe(it)
    controller = it.controller()
    broker = next(node for node in nodes if node is not controller)
    broker.kill()
    time.sleep(3)
    it.checks.equal("its state", it.status(controller)[broker.id]["state"], "serving")


def start_together(it, nodes):
    for node in nodes:
        node.launch(*nodes)
    it.wait("the nodes are in sync", lambda: all(node.get("/insync") for node in nodes))


def back_up(it, count):
    """Returns the stopped nodes of a cluster with ten tiered records, and a copy of each."""
    it.settings |= {"millrace.tier.url": f"file://{it.folder}/store", "millrace.tier.upload.interval.ms": 100}
    originals = list(it.grow(count))
    it.topic(originals, remote_storage_enable="true")
    it.write(numbers(0, 10))
    it.wait("the partition is in the store", lambda: any("manifest" in path for path in stored_objects(it)))

    copies = [it.node() for _ in originals]
    for original, copy in zip(originals, copies, strict=True):
        original.stop()
        shutil.copytree(original.data, copy.data)
    return originals, copies


def stored_objects(it):
    return glob.glob(f"{it.folder}/store/**", recursive=True)


def await_idle(it, copy):
    it.wait("the copy stays idle", lambda: "this node is a copy and stays idle" in copy.said())
    command = [copy.program, "health", "insync", "--admin", f"127.0.0.1:{copy.admin_port}"]
    it.wait("/insync says why",
            lambda: "is a copy" in subprocess.run(command, capture_output=True, text=True, check=False).stderr)


def copies_with_their_own_list_replace_no_original(it):
    originals, copies = back_up(it, 3)
    start_together(it, originals)
    # The third copy can recognize itself only by the other two.
    originals[2].stop()
    for copy in copies:
        await_idle(it, copy.launch(*copies))

    it.start(originals[2])
    _, status = it.tool("cluster", "status", at=originals[0])
    it.checks.true(f"the originals are the members: {status}", all(node.address in status for node in originals))
    are_idle = all(copy.process.is_up() and not copy.get("/readyz") for copy in copies)
    it.checks.true("the copies neither exit nor serve", are_idle)


def a_copy_of_a_tiered_single_node_starts_only_without_its_original(it):
    [original], [copy] = back_up(it, 1)
    it.start(original)
    await_idle(it, copy.launch())

    for node in (copy, original):
        it.checks.true("the node stops cleanly", node.stop())
    it.start(copy)
    it.holds(numbers(0, 10))


def a_drill_touches_neither_the_old_addresses_nor_the_store(it):
    originals, copies = back_up(it, 3)
    listeners = [socket.create_server(("127.0.0.1", node.port)) for node in originals]
    before = {path: os.stat(path).st_mtime_ns for path in stored_objects(it)}
    for copy in copies:
        copy.settings["millrace.drill.nodes"] = ",".join(node.address for node in copies)

    copies[0].launch(*originals)
    it.wait("the original's list is refused", lambda: "also in millrace.drill.nodes" in copies[0].said())

    # The metadata keeps the old address of the first node while its copy is down.
    for copy in copies[1:]:
        copy.launch(*copies)
    it.wait("two copies serve", lambda: all(copy.get("/readyz") for copy in copies[1:]))
    it.wait("the page skips the original", lambda: "not in millrace.drill.nodes" in copies[1].get("/cluster"))
    it.start(copies[0], *copies)
    it.checks.true("the drill is logged", "this node is in a restore drill" in copies[0].said())
    it.checks.equal("the old addresses with a connection", select.select(listeners, [], [], 0)[0], [])

    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))
    admin = it.admin()
    admin.delete_topics(["t"])["t"].result(30)
    for copy in copies:
        copy.stop()
        del copy.settings["millrace.drill.nodes"]
        copy.launch(*copies)
        it.checks.equal("the status without the setting", copy.process.process.wait(60), os.EX_CONFIG)
        it.checks.true("the error names the marker", f"delete {copy.data}/millrace.drill" in copy.said())
    it.checks.equal("the old addresses with a connection", select.select(listeners, [], [], 0)[0], [])
    it.checks.equal("the store", {path: os.stat(path).st_mtime_ns for path in stored_objects(it)}, before)

    for copy, listener in zip(copies, listeners, strict=True):
        listener.close()
        os.remove(f"{copy.data}/millrace.drill")
    start_together(it, copies)


def nodes_move_one_at_a_time_with_only_the_new_addresses(it):
    originals = list(it.grow(3))
    it.topic(originals)
    it.write(numbers(0, 10))

    successors = [it.node() for _ in originals]
    for original, successor in zip(originals, successors, strict=True):
        original.stop()
        os.rename(original.data, successor.data)
        it.start(successor, *successors)
    it.holds(numbers(0, 10))


def routine_restarts_log_no_error(it):
    nodes = it.grow(3)
    it.topic(nodes)
    for node in nodes:
        it.write(numbers(0, 10))
        node.stop()
        it.write(numbers(0, 10))
        it.start(node, *nodes)

    for node in nodes:
        node.stop()
    start_together(it, nodes)
    for path in glob.glob(f"{it.folder}/*.err"):
        with open(path) as log:
            it.checks.equal("the errors", [line for line in log if " ERROR " in line], [])


def an_address_that_has_never_worked_is_a_warning_at_first(it):
    it.settings["millrace.stall.timeout.ms"] = 1500
    first = it.add()
    node = it.node(**{"advertised.listeners": f"PLAINTEXT://127.0.0.1:{free_port()}"}).launch(first)

    def levels():
        return [line.split()[1] for line in node.said().splitlines() if "cannot reach listener" in line]
    it.wait("the warning becomes an error", lambda: levels() == ["WARN", "ERROR"])


SITUATIONS = [
    copies_with_their_own_list_replace_no_original,
    a_copy_of_a_tiered_single_node_starts_only_without_its_original,
    a_drill_touches_neither_the_old_addresses_nor_the_store,
    nodes_move_one_at_a_time_with_only_the_new_addresses,
    routine_restarts_log_no_error,
    an_address_that_has_never_worked_is_a_warning_at_first,
    a_copy_of_a_running_node_exits,
    a_missing_replica_blocks_the_next_restart,
    a_disconnected_broker_has_its_grace_period,
    a_removed_voter_does_not_join_again,
    the_active_controller_loses_its_vote,
    the_metadata_log_is_deleted,
    a_wiped_voter_and_a_lagging_one_elect_no_controller,
    all_nodes_crash_and_one_is_wiped,
    every_disk_is_replaced_in_turn,
    a_leader_returns_at_once_without_its_tail,
    an_eligible_replica_is_a_clean_leader,
    the_last_replica_stops,
    the_last_leader_returns_on_another_disk,
    a_node_is_killed_during_its_controlled_shutdown,
]

run(lambda folder: play(SITUATIONS, folder))
