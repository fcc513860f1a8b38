"""What people have met with tuners and consoles of brokers, tried on `millrace tune` and the admin port.

usage: tuned.py [SITUATION...]

Each script has a network and mounts of its own, in which the host's settings can only be read. Needs root.
"""

import json
import os
import re
import subprocess

from confluent_kafka import TopicPartition

from broker import INTEROP, run
from nodes import MILLRACE, numbers, play

APART = """
for it in /sys /proc/sys/vm /proc/sys/kernel /proc/sys/fs; do mount --rbind $it $it; mount -o remount,bind,ro $it; done
disk() { mkdir $1; truncate -s 1500M $1.img; mkfs.ext4 -q $1.img; mount -o loop $1.img $1; }
tune() { $AS "$MILLRACE" tune "$@"; }
"""


def apart(it, script):
    """Its status, and all that it has said."""
    done = subprocess.run(["unshare", "--net", "--mount", "sh", "-ec", APART + script], cwd=it.folder, text=True, timeout=150,
                          env={**os.environ, "MILLRACE": os.path.abspath(MILLRACE)}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return done.returncode, done.stdout


def the_data_moves_to_another_disk(it):
    # https://github.com/redpanda-data/redpanda/issues/6149
    status, said = apart(it, """
        mkdir first; ln -s first data; tune probe --seconds 1 --data-dir data
        disk second; cp first/*.json second; ln -sfn second data; tune probe --seconds 1 --data-dir data
        cp second/millrace-probe.json second.json""")
    it.checks.equal(said, status, 0)
    devices = [json.load(open(f"{it.folder}/{name}"))["device"] for name in ("first/millrace-probe.json", "second.json")]
    it.checks.true(f"each is measured: {devices}", devices[0] != devices[1])


def what_was_probed_cannot_be_read(it):
    # https://github.com/redpanda-data/redpanda/issues/29471
    for spoil in (os.mkdir, lambda path: open(path, "w").write("disks:\n"), lambda path: os.symlink("gone", path)):
        node = it.node()
        os.mkdir(node.data)
        spoil(f"{node.data}/millrace-probe.json")
        it.start(node)


def a_limit_is_too_low_for_the_probe(it):
    # https://github.com/redpanda-data/redpanda/issues/17154
    status, said = apart(it, "mkdir data; AS='prlimit --memlock=65536' tune probe --seconds 1 --data-dir data")
    it.checks.true(said, "panicked" not in said and (status == 0 or "locked memory" in said))
    it.checks.true("nothing is left", set(os.listdir(f"{it.folder}/data")) <= {"millrace-probe.json"})


def nothing_can_be_set(it):
    # https://github.com/redpanda-data/redpanda/issues/5186
    status, said = apart(it, """
        sysctl -qw net.core.somaxconn=128; mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,ro /proc/sys/net
        tune apply --yes --journal journal""")
    it.checks.true(said, status == 1 and "somaxconn: Read-only" in said)


def the_folder_is_none(it):
    # https://github.com/redpanda-data/redpanda/issues/5424
    for command in ("check --data-dir ''", "probe --data-dir file", "search --workload drain --data-dir file"):
        status, said = apart(it, f"touch file; tune {command}")
        it.checks.true(f"{command}: {said}", status != 0 and re.search("--data-dir|file", said))


def what_was_applied_is_found_good(it):
    # https://github.com/redpanda-data/redpanda/issues/8223
    _, said = apart(it, """
        sysctl -qw net.core.somaxconn=128 'net.ipv4.tcp_wmem=4096 16384 65536'; tune check --json >before || true
        tune apply --yes --journal journal || true; tune check --json >after""")
    before, after = (open(f"{it.folder}/{name}").read() for name in ("before", "after"))
    for name in ("connection backlog", "socket buffers"):
        it.checks.true(f"{name}: {said}", name in before and name not in after)


def huge_pages_are_not_forced_on_others(it):
    # https://github.com/redpanda-data/redpanda/issues/9202
    for found, wanted in [("[always] madvise never", ["madvise"]), ("always [madvise] never", []), ("always madvise [never]", [])]:
        _, said = apart(it, f"""
            mount -t tmpfs none /sys/kernel/mm; mkdir /sys/kernel/mm/transparent_hugepage
            echo '{found}' >/sys/kernel/mm/transparent_hugepage/enabled; tune plan --format script""")
        it.checks.equal(said, re.findall(r"(always|madvise|never)\W+/sys/kernel/mm", said), wanted)


def the_disk_has_no_interrupts(it):
    # https://github.com/redpanda-data/redpanda/issues/17869
    _, said = apart(it, "disk data; tune check --all --json --data-dir data")
    it.checks.true(said, '"I/O scheduler"' in said and '"congestion control"' in said)


def the_folder_cannot_be_written(it):
    # https://github.com/redpanda-data/redpanda/issues/12681
    status, said = apart(it, "mkdir data; mount -t tmpfs -o ro none data; tune probe --seconds 1 --data-dir data")
    it.checks.true(said, status != 0 and "data" in said and "Read-only" in said)


def what_was_there_cannot_be_written_down(it):
    # https://github.com/redpanda-data/redpanda/issues/1352
    _, said = apart(it, """
        mkdir etc; mount -t tmpfs -o ro none etc; sysctl -qw net.core.somaxconn=128
        tune apply --yes --journal etc/journal || sysctl net.core.somaxconn""")
    it.checks.true(said, "nothing was changed" in said and said.endswith("= 128\n"))


def lag_is_of_what_is_there(it):
    node = it.start(it.node(**{"offsets.topic.replication.factor": 1}))
    it.topic([node], [node])
    it.write(numbers(0, 10), partitions=2)
    consumer = it.consumer()
    # https://github.com/tchiotludo/akhq/issues/368: the group has no member.
    # https://github.com/provectus/kafka-ui/issues/4143: it has committed more than there is.
    consumer.commit(offsets=[TopicPartition("t", 0, 4), TopicPartition("t", 1, 99)], asynchronous=False)
    consumer.close()
    lags = lambda: sorted(re.findall(r"^millrace_consumer_group_lag\{.* (\S+)$", node.get("/metrics"), re.MULTILINE))
    it.wait("the lags", lambda: lags() == ["0", "6"])
    # https://github.com/HomeAdvisor/Kafdrop/issues/57
    it.wait("the topic is shown", lambda: '"t"' in node.get("/topics"))
    it.do("topic", "delete", "t")
    it.wait("it is gone", lambda: '"t"' not in node.get("/topics") and not lags())


def the_dashboard_fits_any_grafana(it):
    with open(f"{INTEROP}/../../deploy/monitoring/grafana.json") as file:
        text = file.read()
    # https://github.com/confluentinc/jmx-monitoring-stacks/issues/200
    it.checks.equal("ids", set(re.findall(r'"uid": "(.*)"', text)), {"millrace", "${datasource}"})
    # https://github.com/strimzi/strimzi-kafka-operator/issues/9537: "All" would be a list of all in each address.
    variables = [one for one in json.loads(text)["templating"]["list"] if one.get("includeAll")]
    it.checks.equal("what All is", {one.get("allValue") for one in variables}, {".*"})


SITUATIONS = [the_data_moves_to_another_disk, what_was_probed_cannot_be_read, a_limit_is_too_low_for_the_probe,
              nothing_can_be_set, the_folder_is_none, what_was_applied_is_found_good, huge_pages_are_not_forced_on_others,
              the_disk_has_no_interrupts, the_folder_cannot_be_written, what_was_there_cannot_be_written_down,
              lag_is_of_what_is_there, the_dashboard_fits_any_grafana]

run(lambda folder: play(SITUATIONS, folder))
