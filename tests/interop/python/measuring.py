"""What people have met with programs that measure brokers, tried on the `millrace-bench` that lies beside the broker.

usage: measuring.py [SITUATION...]
"""

import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Producer, TopicPartition

from broker import Process, run
from nodes import MILLRACE, play

BENCH = os.path.join(os.path.dirname(MILLRACE), "millrace-bench")


def bench(*words, limit=()):
    """Its status, and all that it has said."""
    done = subprocess.run([*limit, BENCH, *map(str, words)], capture_output=True, text=True, timeout=150)
    return done.returncode, done.stdout + done.stderr


def begin(it):
    return it.nodes[0] if it.nodes else it.start(it.node(**{"millrace.durability": "page-cache"}))


def measure(it, flags, expected_status=0):
    """What a run without a warm-up finds."""
    path = f"{it.folder}/found.json"
    status, said = bench("run", "--bootstrap", begin(it).address, "--warmup", 0, "--json", path, *flags.split())
    it.checks.equal(f"the status: {said}", status, expected_status)
    with open(path) as file:
        return json.load(file)[0]


def made(found):
    return sum(second["counts"]["made"] for second in found["seconds"])


def a_rate_of_nothing_is_refused(it):
    # https://github.com/openmessaging/benchmark/issues/163
    status, said = bench("run", "--bootstrap", begin(it).address, "--rate", 0)
    it.checks.true(f"it is told what means no limit: {said}", status != 0 and "`max`" in said)


def a_pause_is_not_made_up_for(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/issues/386
    it.checks.equal("records", made(measure(it, "--steps 50:1,0:1,50:1")), 100)


def steps_bring_as_many_as_a_rate(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/issues/385
    for flags in ["--rate 50 --duration 2", "--steps 50:1,50:1"]:
        it.checks.equal(flags, made(measure(it, f"--producers 5 {flags}")), 100)


def less_than_a_record_a_second(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/pull/82, KAFKA-16724
    it.checks.equal("records", made(measure(it, "--rate 0.5 --duration 3")), 2)
    status, said = bench("producer-perf", "--bootstrap-server", begin(it).address, "--topic", "t", "--num-records", 2,
                         "--throughput", 0.5, "--payload-monotonic")
    it.checks.true(said, status == 0 and "2 records sent" in said)


def many_producers_send_little_each(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/issues/289
    found = measure(it, "--producers 500 --rate 500 --duration 3")
    it.checks.equal("acknowledged", found["totals"]["acknowledged"], 1500)


def what_many_read_is_written_once(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/issues/55, https://github.com/apache/pulsar/issues/10324
    totals = measure(it, "--producers 10 --groups 10 --rate 100 --duration 2 --record-size 1024")["totals"]
    counts = [totals[name] for name in ["acknowledged", "acknowledged_bytes", "received"]]
    it.checks.equal("written, bytes, read", counts, [200, 200 * 1024, 2000])


def a_topic_is_used_again(it):
    # https://github.com/akka/alpakka-kafka/pull/917
    for _ in range(2):
        found = measure(it, "--topic t --rate 100 --duration 1 --headers 3")
        it.checks.equal("read", (found["totals"]["received"], found["integrity"]["changed"]), (100, 0))


def two_write_in_transactions_at_once(it):
    # KAFKA-16900
    address = begin(it).address
    it.topic([it.nodes[0]])
    words = ["producer-perf", "--bootstrap-server", address, "--topic", "t", "--num-records", 200, "--throughput", 100,
             "--record-size", 10, "--transaction-duration-ms", 100]
    with ThreadPoolExecutor(2) as pool:
        for status, said in pool.map(lambda _: bench(*words), range(2)):
            it.checks.true(said, status == 0 and "200 records sent" in said)
    it.wait("all are committed", lambda: len(it.messages()) == 400)


def no_rate_is_low_enough(it):
    # https://github.com/openmessaging/benchmark/issues/84
    status, said = bench("max", "--bootstrap", begin(it).address, "--p99", 0.001, "--rate", 50, "--duration", 1, "--warmup", 0)
    it.checks.true(f"it ends, and says so: {said}", "no rate" in said.lower())


def gone_for_good(it, flags):
    """A run whose broker is killed in its middle has to end, and to say that it failed."""
    node = begin(it)
    words = ["run", "--bootstrap", node.address, "--warmup", "0", "--rate", "10", "--duration", "6", "--topic", "t"]
    it.topic([node])
    process = Process("bench", [BENCH, *words, *flags], it.folder)
    it.wait("records come", lambda: it.messages())
    node.kill()
    process.process.wait(120)
    it.checks.true(f"what failed stands first: {process.lines()}", process.lines()[0].startswith("FAILED"))


def the_broker_goes_while_only_producers_run(it):
    # https://github.com/rabbitmq/rabbitmq-perf-test/issues/94
    gone_for_good(it, ["--consumers", "0"])


def a_backlog_never_drains(it):
    # https://github.com/openmessaging/benchmark/issues/334
    gone_for_good(it, ["--late", "0.9"])


def meanwhile(it, flags, do):
    """What a run on the topic `t` finds, if `do` is called as soon as its records come."""
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(measure, it, f"--topic t {flags}")
        consumer = it.consumer()
        it.wait("records come", lambda: consumer.get_watermark_offsets(TopicPartition("t", 0), 5)[1] > 0)
        do()
        return found.result()


def goes_on(it, found):
    last = [second["counts"] for second in found["seconds"] if second["counts"]["made"]][-2]
    it.checks.true("it has noticed", found["errors"])
    it.checks.true(f"it writes and reads in the end: {last}", last["acknowledged"] > 0 and last["received"] > 0)
    spoiled = {kind: found["integrity"][kind] for kind in ["lost", "doubled", "reordered", "changed", "unread"]}
    it.checks.equal(f"records that are spoiled: {spoiled}", sum(spoiled.values()), 0)


def the_leader_that_was_named_is_killed(it):
    # https://github.com/redpanda-data/redpanda/issues/1711
    first, second, third = it.grow(3)
    it.topic([first, second, third], [first, third, second])
    goes_on(it, meanwhile(it, "--rate 200 --duration 12 --groups 2", first.kill))


def leaders_move_while_all_are_up(it):
    # https://github.com/confluentinc/librdkafka/issues/1389
    first, second, _ = it.grow(3)
    it.topic([second, first], [second, first])
    goes_on(it, meanwhile(it, "--rate 200 --duration 12", lambda: it.do("cluster", "drain", second.id, "--execute")))


def more_read_than_there_are_partitions(it):
    # https://github.com/openmessaging/benchmark/issues/270, https://github.com/Point72/csp/pull/654
    found = measure(it, "--partitions 2 --producers 1 --groups 3 --consumers 10 --threads 4 --rate 100 --duration 2")
    it.checks.equal("written, read", (found["totals"]["acknowledged"], found["totals"]["received"]), (200, 600))


def more_partitions_than_a_request_makes(it):
    # https://github.com/streamnative/kop/issues/357
    found = measure(it, "--partitions 10000 --topic t --topic-config retention.ms=600000 --rate 100 --duration 1")
    it.checks.equal("partitions, read", (len(it.partitions()), found["totals"]["received"]), (10_000, 100))


def consume(it, count):
    status, said = bench("consumer-perf", "--bootstrap-server", begin(it).address, "--topic", "t", "--num-records", count)
    it.checks.equal(f"the status, and the records: {said}", (status, said.splitlines()[-1].split(", ")[4]), (0, str(count)))


def records_lie_in_many_partitions(it):
    # https://github.com/akka/alpakka-kafka/issues/773
    it.topic(*[[begin(it)]] * 8)
    it.write([b"x"] * 25, partitions=8)
    consume(it, 200)


def records_are_of_last_month(it):
    # https://github.com/apache/pulsar/pull/17160
    it.topic([begin(it)], retention_ms=-1)
    producer = Producer(it.config())
    for _ in range(10):
        producer.produce("t", b"old", timestamp=int(time.time() - 30 * 86_400) * 1000)
    producer.flush(30)
    consume(it, 10)


def a_long_halt_is_told_whole(it):
    # https://github.com/apache/kafka/pull/8627, https://github.com/satori-com/tcpkali/issues/27
    def halt():
        it.nodes[0].send(signal.SIGSTOP)
        time.sleep(11)
        it.nodes[0].send(signal.SIGCONT)

    it.topic([begin(it)])
    found = meanwhile(it, "--rate 100 --duration 12", halt)
    it.checks.true(f"more than 10 s: {found['publish']['max']} us", found["publish"]["max"] > 10e6)


def payloads_are_the_lines_of_a_file(it):
    # https://github.com/apache/pulsar/issues/4478
    it.topic([begin(it)])
    with open(f"{it.folder}/lines", "wb") as file:
        file.write("\ufeffone\r\nzw\u00f6\r\n\r\nthree".encode())
    status, said = bench("producer-perf", "--bootstrap-server", begin(it).address, "--topic", "t", "--num-records", 100,
                         "--throughput", -1, "--payload-file", file.name)
    it.checks.equal(f"what is written: {said}", (status, {one.value().decode() for one in it.messages()}), (0, {"one", "zw\u00f6", "three"}))


def records_are_too_large(it):
    # https://github.com/mostafa/xk6-kafka/issues/181
    found = measure(it, "--record-size 1450000 --rate 5 --duration 1", expected_status=1)
    it.checks.equal("refused, acknowledged", (found["errors"], found["totals"]["acknowledged"]), ({"MESSAGE_TOO_LARGE": 5}, 0))


def the_rate_is_far_too_high(it):
    # https://github.com/redpanda-data/openmessaging-benchmark/issues/16
    found = measure(it, "--partitions 1 --record-size 100 --rate 30000000 --duration 1")
    it.checks.true(f"it ends, and says so: {found['verdicts']}", any(
        (one["about"], one["state"]) == ("rate", "Failed") for one in found["verdicts"]))


def a_run_that_cannot_begin_leaves_no_topic(it):
    # Each attempt left one behind.
    for flags in [["--content", "@missing"], ["--producers", 100_000]]:
        status, said = bench("run", "--bootstrap", begin(it).address, *flags, limit=["prlimit", "--nofile=100"])
        it.checks.true(f"it fails: {said}", status != 0)
    it.checks.equal("topics", list(it.admin().list_topics(timeout=10).topics), [])


SITUATIONS = [a_backlog_never_drains, the_broker_goes_while_only_producers_run, a_rate_of_nothing_is_refused,
              a_pause_is_not_made_up_for, steps_bring_as_many_as_a_rate, less_than_a_record_a_second,
              many_producers_send_little_each, what_many_read_is_written_once, a_topic_is_used_again,
              two_write_in_transactions_at_once, no_rate_is_low_enough, the_leader_that_was_named_is_killed,
              leaders_move_while_all_are_up, more_read_than_there_are_partitions, more_partitions_than_a_request_makes,
              records_lie_in_many_partitions, records_are_of_last_month, a_long_halt_is_told_whole,
              payloads_are_the_lines_of_a_file, records_are_too_large, the_rate_is_far_too_high,
              a_run_that_cannot_begin_leaves_no_topic]

run(lambda folder: play(SITUATIONS, folder))
