"""The admin page in Chromium: navigation, warnings, untrusted names, and its cost with many partitions.

usage: page.py [SITUATION...]     PICTURES is a directory for screenshots; PARTITIONS defaults to 10000
"""

import base64
import itertools
import json
import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any, Self

from broker import run
from confluent_kafka import Producer, TopicPartition
from nodes import Cluster, Node, numbers, play

PARTITIONS = int(os.environ.get("PARTITIONS", "10000"))
ODD_NAME = "<b>a</b> &amp; \"c\"/?#%+é"
BROKEN = ("undefined", "NaN", "null", "[object")


class Browser:
    """One tab, driven by the DevTools protocol over a pipe. It can reach only loopback."""

    def __init__(self, cluster: Cluster) -> None:
        flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
                 "--disable-component-update", "--disable-sync", "--no-proxy-server", "--remote-debugging-pipe",
                 "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--hide-scrollbars",
                 f"--user-data-dir={cluster.folder}/browser", *["--no-sandbox"] * (os.geteuid() == 0), "about:blank"]
        self.process = subprocess.Popen(["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 >&2', "sh", *flags],
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.cluster, self.ids, self.session = cluster, itertools.count(1), {}
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)
        self.call("Runtime.enable")
        self.resize(1280)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait()

    def call(self, method: str, **params: object) -> dict[str, Any]:
        request = {"id": next(self.ids), "method": method, "params": params, **self.session}
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        self.process.stdin.flush()
        while True:
            message = json.loads(b"".join(iter(lambda: self.process.stdout.read(1).strip(b"\0"), b"")))
            assert message.get("method") != "Runtime.exceptionThrown", message
            if message.get("id") == request["id"]:
                return message["result"]

    def resize(self, width: int) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=880, deviceScaleFactor=1, mobile=False)

    def value(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def shows(self, *texts: str) -> None:
        try:
            for text in texts:
                self.cluster.wait(text, lambda text=text: text in (self.value("document.body.innerText") or ""))
        except AssertionError as error:
            error.add_note(f"the page shows:\n{self.value('document.body.innerText')}")
            raise

    def click(self, text: str) -> None:
        found = f"[...document.querySelectorAll('a, button')].find(it => it.textContent === {json.dumps(text)})"
        self.cluster.wait(f"a link named {text}", lambda: self.value(f"{found}.click(), true"))

    def follow(self, problem: str) -> None:
        """Clicks the link of a warning."""
        lines = "[...document.querySelectorAll('#problems li')]"
        found = f"{lines}.find(line => line.textContent.includes({json.dumps(problem)}))"
        self.cluster.wait(problem, lambda: self.value(f"{found}.querySelector('a').click(), true"))

    def lists(self, title: str, *names: str) -> None:
        """Waits until the first column of a list has exactly these names."""
        cells = f"[...document.querySelectorAll('[aria-label={json.dumps(title)}] td:first-child')]"
        self.cluster.wait(f"{title}: {names}", lambda: self.value(f"{cells}.map(cell => cell.innerText)") == [*names])

    def picture(self, name: str) -> None:
        text = self.value("document.body.innerText")
        self.cluster.checks.true(text, not any(it in text for it in BROKEN))
        path = Path(os.environ.get("PICTURES", self.cluster.folder), f"{name}.png")
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


def traffic(it: Cluster, done: threading.Event) -> None:
    producer, consumer = Producer(it.config()), it.consumer(group_id="indexer", enable_auto_commit=True)
    consumer.subscribe(["app-logs"])
    while not done.is_set():
        for topic in ["app-logs"] * (10 + int(time.time()) % 17) + ["clicks"] * 6 + ["orders"] * 2:
            producer.produce(topic, bytes(8000))
        producer.poll(0)
        consumer.consume(1000, 0.2)
    producer.flush(10)
    consumer.close()


def commit(it: Cluster, group: str, topic: str) -> None:
    consumer = it.consumer(group_id=group)
    consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    consumer.close()


def tour(it: Cluster, browser: Browser) -> None:
    browser.shows("3 of 3", "controller", "B/s)", "Local time (UTC", "app-logs", "indexer", "billing")
    browser.shows("Survives a node loss\nyes")
    it.wait("the chart has a line", lambda: browser.value("document.querySelector('path').outerHTML").count("L") > 10)
    browser.picture("overview")
    it.topic(it.nodes[:1], name="audit")
    it.write(numbers(0, 10), name="audit")
    commit(it, ODD_NAME, "audit")
    for step, (link, *texts) in enumerate([
        ("Groups", "Coordinator"),
        (ODD_NAME, f"Group {ODD_NAME}", "audit-0\t1\t9"),
        ("audit-0", "Partition 0 of audit", "leader\tin sync\t0\t10\t10"),
        ("audit", "Topic audit", "High watermark", ODD_NAME, "1 d (86400000)"),
        ("1", "Log directories", it.nodes[0].data, "orders-2"),
        ("Topics", "Replication"),
        ("Groups", "Coordinator"),
        ("indexer", "Assignment", "rdkafka", "app-logs: 0, 1, 2"),
        ("Checks", "no (single-replica)"),
        ("Checks", "single-replica\tfailed", "disk-stalled\tpassed", "hanging-transaction\tnot checked"),
        ("single-replica", "--replication-factor", "audit-0"),
        ("Settings", "broker.rack\tr2\tstartup\t2", "1, 2, 3"),
        ("Events", "Logger", "topic=audit"),
        ("This node", "only those of the node", "B/s\nPage cache", "s\nAppend", "Client id"),
    ]):
        browser.click(link)
        browser.shows(*texts)
        body = browser.value("document.body.innerText")
        it.checks.true("only failed checks state a problem", "No connection to the cluster" not in body)
        browser.picture(f"step-{step}")
    browser.click("Overview")
    browser.resize(400)
    browser.shows(ODD_NAME)
    it.checks.equal("the width on a phone", browser.value("document.documentElement.scrollWidth"), 400)
    chart = "document.querySelector('#view svg').parentNode"
    it.checks.equal("the chart's hidden width", browser.value(f"{chart}.scrollWidth - {chart}.clientWidth"), 0)
    browser.picture("phone")
    browser.resize(1280)


def three_nodes(it: Cluster) -> None:
    first, second, third = nodes = it.grow(3)
    for name in ("app-logs", "clicks", "orders"):
        it.topic(*[nodes[at:] + nodes[:at] for at in range(3)], name=name)
    commit(it, "billing", "orders")
    done = threading.Event()
    load = threading.Thread(target=traffic, args=(it, done))
    with Browser(it) as browser:
        browser.call("Page.navigate", url=f"http://127.0.0.1:{third.admin_port}/")
        load.start()
        try:
            tour(it, browser)
        finally:
            done.set()
            load.join()
        hosts = browser.value("performance.getEntriesByType('resource').map(it => new URL(it.name).host)")
        it.checks.equal("the hosts of its requests", set(hosts), {f"127.0.0.1:{third.admin_port}"})
        browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark"}])
        second.kill()
        browser.shows("Node 2 is unreachable", "cannot lose another", "app-logs-0\tunder-replicated")
        first.kill()
        browser.shows("The quorum is lost", "audit-0\toffline")
        browser.picture("quorum-lost")
        browser.follow("No leader is available")
        browser.shows("Affected partitions", "audit-0\toffline")
        browser.click("Events")
        browser.shows("lacks the data of node 1, 2")
        third.send(signal.SIGSTOP)
        browser.shows("this page did not respond")
        third.send(signal.SIGCONT)
        browser.shows("The quorum is lost")
        third.kill()
        browser.shows("this page did not respond")
        browser.picture("node-lost")


def operations(it: Cluster) -> None:
    """Tiered sizes, members, moves and mirrors, seen from a node that has none of their data."""
    store = Path(it.folder, "store")
    it.settings |= {"millrace.tier.url": f"file://{store}", "millrace.tier.upload.interval.ms": 0,
                    "remote.log.manager.task.interval.ms": 200, "millrace.tier.s3.secret.access.key": "PLANTED"}
    first, second, third = it.grow(3)
    it.topic([first], name="archive", remote_storage_enable="true", local_retention_ms=1)
    it.topic([first], name="big")
    for name in ("archive", "big"):
        # Each batch has 1 MB whatever the timing, so the throttled move below copies at least that much.
        it.write([bytes(1_000_000)] * 12, name=name, message_max_bytes=1 << 20)
    consumer = it.consumer(group_protocol="consumer", client_id=ODD_NAME)
    consumer.subscribe(["big"])
    it.wait("the consumer has joined", lambda: consumer.poll(0.1) is not None)
    with Browser(it) as browser:
        browser.call("Page.navigate", url=f"http://127.0.0.1:{third.admin_port}/#topics")
        browser.shows("archive\tin sync\t1\t1\t12 MB\t12 MB\t0 B\tnone")
        browser.click("Topic")
        browser.lists("Topics", "archive", "big", "__consumer_offsets")
        browser.picture("tiered")

        # Only the last of twelve segments stays uncompressed.
        it.topic([first], name="packed", segment_bytes=1 << 20, millrace_segment_compression="zstd",
                 millrace_segment_compression_lag_ms=0)
        it.write([bytes(1_000_000)] * 12, name="packed", message_max_bytes=1 << 20)
        browser.shows("\t91%\t")

        for link, *texts in [
            ("archive", "remote.storage.enable\ttrue\ttopic"),
            ("Groups", "Stable"),
            ("g", ODD_NAME, "big: 0"),
            ("Settings", "secret.access.key\t(hidden)"),
        ]:
            browser.click(link)
            browser.shows(*texts)
            browser.picture(link.lower())
        consumer.close()

        it.do("partition", "move", "big", "--to", second.id, "--throttle", "1kB", "--no-wait", "--execute")
        browser.click("Moves")
        browser.shows("Balancer", "big-0\tNode 1\tNode 2", "MB\t12 MB")
        browser.picture("moves")
        failing_mirror(it, browser)

        store.rename(store.with_name("gone"))
        store.touch()
        it.write(numbers(0, 1), name="archive")
        browser.follow("Node 1 has failing work on the object store")
        browser.shows("Check the endpoint", "archive-0")
        browser.picture("store-failing")


def failing_mirror(it: Cluster, browser: Browser) -> None:
    source = Cluster(it.folder, "source")
    try:
        nodes = source.grow(1)
        for name in ("kept", "orders"):
            source.topic(nodes, name=name)
            source.write(numbers(0, 3), name=name)
        it.do("mirror", "create", "--from", nodes[0].address, "--topics", "kept,orders")
        browser.click("Mirrors")
        browser.shows(f"mirroring\t{nodes[0].address}\tkept,orders\t2\t0\t0")
        source.do("topic", "delete", "orders")
        source.topic(nodes, name="orders")
        browser.shows("recreated the topic")
        browser.picture("mirrors")
        browser.follow("mirrored partitions that have failed")
        browser.lists("Affected partitions", "orders-0")
    finally:
        for node in source.nodes:
            node.kill()


def cpu_share(node: Node, seconds: int = 30) -> float:
    # The clock of another process, as clock_getcpuclockid(3) names it.
    clock = ~node.process.process.pid << 3 | 2
    before = time.clock_gettime(clock)
    time.sleep(seconds)
    return (time.clock_gettime(clock) - before) / seconds


def many_partitions(it: Cluster) -> None:
    node = it.node(**{"millrace.admin.password": "secret"}).launch()
    it.wait("the node is ready", lambda: node.get("/readyz"))
    for number in range(10):
        it.do("topic", "create", f"many{number}", "--partitions", PARTITIONS // 10)
    with Browser(it) as browser:
        browser.call("Page.navigate", url=f"http://user:secret@127.0.0.1:{node.admin_port}/#partitions")
        browser.click("Next")
        browser.shows(f"51–100 of {PARTITIONS:,}")
        browser.value("document.querySelector('input').focus()")
        browser.call("Input.insertText", text="many7")
        browser.shows(f"1–50 of {PARTITIONS // 10:,}", "many7-0", "0 B/s")
        browser.click("Overview")
        time.sleep(10)
        opened = cpu_share(node)
        sizes = browser.value("performance.getEntriesByType('resource').map(it => it.decodedBodySize)")
        it.checks.true(f"the largest response has {max(sizes)} bytes", 0 < max(sizes) < 30_000)
    print(f"CPU with {PARTITIONS:,} partitions: {opened:.2%} while the page is open, else {cpu_share(node):.2%}")


run(lambda folder: play([three_nodes, operations, many_partitions], folder))
