"""What people have met with programs that measure brokers, tried on the `millrace-bench` that lies beside the broker.

usage: measuring.py [SITUATION...]
"""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from broker import Process, run
from nodes import MILLRACE, play

BENCH = os.path.join(os.path.dirname(MILLRACE), "millrace-bench")


def bench(*words):
    """Its status, and all that it has said."""
    done = subprocess.run([BENCH, *map(str, words)], capture_output=True, text=True, timeout=150)
    return done.returncode, done.stdout + done.stderr


def begin(it):
    return it.nodes[0] if it.nodes else it.start(it.node())


def measure(it, flags):
    """What a run without a warm-up finds."""
    path = f"{it.folder}/found.json"
    status, said = bench("run", "--bootstrap", begin(it).address, "--warmup", 0, "--json", path, *flags.split())
    it.checks.equal(f"the status: {said}", status, 0)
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


SITUATIONS = [a_backlog_never_drains, the_broker_goes_while_only_producers_run, a_rate_of_nothing_is_refused,
              a_pause_is_not_made_up_for, steps_bring_as_many_as_a_rate, less_than_a_record_a_second,
              many_producers_send_little_each, what_many_read_is_written_once, a_topic_is_used_again,
              two_write_in_transactions_at_once, no_rate_is_low_enough]

run(lambda folder: play(SITUATIONS, folder))
