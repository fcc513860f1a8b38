"""What people have met when they formed a cluster, or lost a part of its quorum; each on Millrace nodes of its own.

usage: quorums.py [SITUATION...]
"""

import os
import shutil
import signal
import subprocess
import time

from broker import run
from nodes import MILLRACE, numbers, play
from ports import free_port


def ends(it, node, words):
    it.wait(f"{node.address} gives up", lambda: not node.process.is_up())
    it.checks.true(f"it says why: {node.said()}", words in node.said() and node.process.process.returncode != 0)


def a_twin_has_the_same_id(it):
    # https://github.com/AutoMQ/automq/issues/718
    first, second, third = it.grow(3)
    it.topic([third, first, second], min_insync_replicas=2)
    it.topic([first, third], name="followed")
    it.write(numbers(0, 10))
    it.write(numbers(0, 10), name="followed")
    twin = it.node(**{"node.id": third.id}).launch(first)
    it.wait("the twin is told", lambda: f"another process with node.id {third.id}" in twin.said())
    time.sleep(2)
    it.checks.true("it does not serve", not twin.get("/readyz"))
    twin.kill()
    it.checks.true("it has fetched nothing in the other's name", not os.path.exists(f"{twin.data}/followed-0"))
    it.write(numbers(10, 20))
    it.checks.equal("the leader", it.partitions()[0].leader, third.id)
    # The original has kept its vote.
    first.kill()
    it.topic([second, third], name="later")
    it.start(first)
    # Once the original is silent the twin is let in, and then there is no place for the original.
    third.send(signal.SIGSTOP)
    it.start(twin, first)
    third.send(signal.SIGCONT)
    ends(it, third, "another process has taken")
    it.holds(numbers(0, 20))


def all_are_told_to_join_all(it):
    # https://github.com/redpanda-data/redpanda/issues/333
    nodes = [it.node() for _ in range(3)]
    for node in nodes:
        node.launch(*nodes)
    it.wait("all serve", lambda: all(node.get("/readyz") for node in nodes))
    it.wait("all know each other", lambda: all(len(it.status(node)) == 3 for node in nodes))
    it.wait("the next node may go", lambda: all(node.get("/insync") for node in nodes))
    it.checks.equal("the voters when /insync first agrees", len(it.voters()), 3)
    founder = min(nodes, key=lambda node: node.port)
    it.topic(nodes, min_insync_replicas=2)
    it.write(numbers(0, 10))
    it.checks.true("it stops", founder.stop())
    it.start(founder, *nodes)
    # On an empty disk the founder takes its old place, with its usual command line and without --join.
    for joins in (nodes, []):
        founder.kill()
        founder.wipe()
        it.start(founder, *joins)
        it.checks.equal("its id", founder.id, 1)
        it.wait("the next node may go", lambda: all(node.get("/insync") for node in nodes))
        it.checks.equal("its brokers", sorted(it.status(founder)), [1, 2, 3])
    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))


def a_cluster_of_its_own_is_told_to_join(it):
    # https://github.com/redpanda-data/redpanda/issues/24985 , https://github.com/apache/kafka/pull/11593
    first, _ = it.grow(2)
    stranger = it.start(it.node())
    it.checks.equal("its topic", it.tool("topic", "create", "own", at=stranger)[0], 0)
    it.checks.true("it stops", stranger.stop())
    ends(it, stranger.launch(first), "another cluster")
    it.checks.equal("the brokers", sorted(it.status(first)), [1, 2])
    it.start(stranger)
    it.checks.true("it has its topic", "own" in it.tool("topic", "list", at=stranger)[1])


def a_newcomer_has_a_dead_ones_address(it):
    # https://github.com/redpanda-data/redpanda/issues/9602
    first, second, third = it.grow(3)
    it.topic([third, first, second], min_insync_replicas=2)
    it.write(numbers(0, 10))
    third.kill()
    newcomer = it.node()
    newcomer.port = third.port
    it.start(newcomer, first)
    it.write(numbers(10, 20))
    it.checks.equal("it takes the id that is registered at its address", newcomer.id, 3)
    it.await_whole()
    it.wait("the next node may go", lambda: all(node.get("/insync") for node in (first, second, newcomer)))
    first.kill()
    it.write(numbers(20, 30))
    it.holds(numbers(0, 30))


def the_controller_stands_still(it):
    # https://github.com/redpanda-data/redpanda/issues/3432
    nodes = it.grow(3)
    halted = it.controller()
    other = next(node for node in nodes if node is not halted)
    halted.send(signal.SIGSTOP)
    it.wait("it counts as dead", lambda: it.status(other)[halted.id]["state"] == "fenced")
    for command in (["topic", "create", "t", "--replication-factor", "2"], ["group", "list"]):
        it.checks.equal(f"the status of {command}", it.tool(*command, at=other)[0], 0)
    halted.send(signal.SIGCONT)
    it.wait("it serves again", lambda: it.status(halted)[halted.id]["state"] == "serving")
    it.checks.true("another one controls", it.controller() is not halted)


def the_majority_is_lost(it):
    # https://github.com/redpanda-data/redpanda/issues/16265
    first, second, third = it.grow(3)
    third.kill()
    it.wait("the next stop is warned of", lambda: "no majority without it" in (it.status()[2]["quorum"] or ""))
    second.kill()
    it.wait("nobody controls", lambda: first.metric("active_controller") == 0)
    status, said = it.tool("cluster", "status")
    it.checks.true(f"the status says so: {said}", status == 1 and "the cluster has no active controller" in said)
    it.start(third)
    it.topic([first, third])


def a_node_dies_while_it_is_drained_and_returns_after_it_has_left(it):
    # https://github.com/redpanda-data/redpanda/issues/7355 , https://github.com/redpanda-data/redpanda/pull/8547
    first, second, third, fourth = it.grow(4)
    leaving = next(node for node in (second, third) if node.id in it.voters())
    it.topic([leaving, first])
    it.write(numbers(0, 10))
    leaving.kill()
    for _ in range(2):
        it.do("cluster", "drain", leaving.id, "--execute")
    it.wait("it has left", lambda: it.tool("cluster", "leave", leaving.id)[0] == 0)
    voters = {first.id, second.id, third.id, fourth.id} - {leaving.id}
    it.wait("the others vote", lambda: it.voters() == voters)
    it.start(leaving)
    it.checks.equal("the voters", it.voters(), voters)
    it.checks.equal("its replicas", it.status()[leaving.id]["replicas"], 0)
    it.holds(numbers(0, 10))


def two_join_while_the_first_restarts(it):
    # https://github.com/bitnami/charts/issues/30064
    (first,) = it.grow(1)
    it.topic([first])
    it.write(numbers(0, 10))
    it.checks.true("it stops", first.stop())
    for _ in range(2):
        it.node().launch(first)
    it.start(first)
    it.wait("three vote", lambda: it.voters() == {1, 2, 3})
    for node in it.nodes:
        node.kill()
    for node in it.nodes:
        node.launch()
    it.holds(numbers(0, 10))


def nodes_start_in_any_order(it):
    # https://github.com/redpanda-data/redpanda/issues/8152 , https://github.com/strimzi/strimzi-kafka-operator/issues/12760
    for order in ([1, 2, 0], [1, 0, 2], [0, 1, 2]):
        it.nodes.clear()
        nodes = [it.node() for _ in range(3)]
        for at in order:
            if at == 0:
                it.checks.true("nobody is ready without a cluster", not any(node.get("/readyz") for node in nodes))
            nodes[at].launch(*nodes[:min(at, 1)])
        it.wait("three vote", lambda: it.voters() == {1, 2, 3})
        it.controller()
        for node in nodes:
            node.kill()


def two_nodes_depend_on_the_first(it):
    # https://forum.confluent.io/t/apache-kafka-3-0-and-kraft-quorum/2867
    first, second = it.grow(2)
    it.checks.equal("their parts", [row["quorum"] for row in it.status().values()], ["controls, no majority without it", None])
    it.topic([second, first])
    second.kill()
    it.write(numbers(0, 10))
    it.start(second)
    first.kill()
    it.start(first)
    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))


def all_stop_and_the_voters_first(it):
    # https://github.com/stackabletech/kafka-operator/pull/956 , https://github.com/apache/kafka/pull/12292
    nodes = it.grow(4)
    voters = it.voters()
    nodes.sort(key=lambda node: node.id not in voters)
    it.topic(nodes[1:], min_insync_replicas=2)
    it.write(numbers(0, 10))
    for node in nodes:
        it.checks.true(f"{node.id} stops", node.stop())
    for node in reversed(nodes):
        node.launch()
    it.holds(numbers(0, 10))


def groups_outlive_the_node_that_was_alone(it):
    # https://github.com/confluentinc/librdkafka/issues/2136
    (first,) = it.grow(1)
    it.topic([first])
    it.write(numbers(0, 2))
    consumer = it.consumer()
    consumer.commit(it.messages()[0], asynchronous=False)
    consumer.close()
    it.grow(3)
    it.wait("the offsets topic has grown by itself", lambda: it.status()[1]["halt without it"] == 1)
    it.checks.true("the status warns of the single copy", "a single replica: t;" in it.tool("cluster", "status")[1])
    it.do("cluster", "balance", "--replicas", 3, "--execute")
    first.kill()
    shutil.rmtree(first.data)
    consumer = it.consumer(enable_partition_eof=False)
    consumer.subscribe(["t"])
    message = consumer.poll(60)
    it.checks.equal("where the group goes on", message and message.value(), b"1")
    consumer.close()


def all_addresses_change(it):
    nodes = it.grow(3)
    it.topic(nodes, min_insync_replicas=2)
    it.write(numbers(0, 10))
    for node in nodes:
        node.kill()
        node.port = free_port()
    for node in nodes:
        node.launch(*nodes)
    it.holds(numbers(0, 10))
    it.write(numbers(10, 20))


def a_survivor_is_recovered_and_the_old_majority_returns(it):
    first, second, third = it.grow(3)
    # The survivor takes records before the others return.
    it.topic([first, second, third], min_insync_replicas=1)
    it.write(numbers(0, 10))
    for node in (second, third):
        node.kill()
    recover = [MILLRACE, "cluster", "recover", "--data-dir", first.data, "--execute"]
    it.checks.equal("the status while it runs", subprocess.run(recover, capture_output=True).returncode, 1)
    first.kill()
    it.checks.equal("the status once it is stopped", subprocess.run(recover, capture_output=True).returncode, 0)
    it.start(first)
    it.write(numbers(10, 20))
    for node in (second, third):
        node.launch()
    it.await_whole()
    it.wait("all vote again", lambda: it.voters() == {1, 2, 3})
    first.kill()
    it.holds(numbers(0, 20))


def three_nodes_shrink_to_one(it):
    first, second, third = it.grow(3)
    it.topic([first, second, third])
    it.write(numbers(0, 10))
    consumer = it.consumer()
    consumer.commit(it.messages()[0], asynchronous=False)
    consumer.close()
    for node in (third, first):
        it.do("cluster", "drain", node.id, "--execute")
        it.wait("it no longer votes", lambda: node.id not in it.voters())
        time.sleep(2)
        it.checks.equal("replicas that the controller has put back", it.status()[node.id]["replicas"], 0)
        it.checks.true("it stops", node.stop())
        it.wait("it has left", lambda: it.tool("cluster", "leave", node.id)[0] == 0)
    it.checks.true("the last one stops", second.stop())
    it.start(second)
    it.write(numbers(10, 20))
    it.holds(numbers(0, 20))


def the_first_of_two_is_drained(it):
    first, second = it.grow(2)
    it.topic([first])
    it.write(numbers(0, 10))
    it.do("cluster", "drain", first.id, "--execute")
    it.checks.true("it stops", first.stop())
    it.topic([second], name="later")
    it.holds(numbers(0, 10))


SITUATIONS = [all_addresses_change, a_survivor_is_recovered_and_the_old_majority_returns, three_nodes_shrink_to_one,
              the_first_of_two_is_drained,
              a_twin_has_the_same_id, all_are_told_to_join_all, a_cluster_of_its_own_is_told_to_join,
              a_newcomer_has_a_dead_ones_address, the_controller_stands_still, the_majority_is_lost,
              a_node_dies_while_it_is_drained_and_returns_after_it_has_left, two_join_while_the_first_restarts,
              nodes_start_in_any_order, two_nodes_depend_on_the_first, all_stop_and_the_voters_first,
              groups_outlive_the_node_that_was_alone]

run(lambda folder: play(SITUATIONS, folder))
