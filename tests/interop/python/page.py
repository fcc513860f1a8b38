"""The admin port's page in Chromium: what it shows under load, light and dark, and what it costs the broker.

usage: page.py      (`PICTURES` names a folder for the screenshots)
"""

import base64
import itertools
import json
import os
import subprocess
import time

from broker import Process, run
from nodes import MILLRACE, play

BENCH = os.path.join(os.path.dirname(MILLRACE), "millrace-bench")
# So long the broker's CPU time is watched, s.
SECONDS = 30


class Browser:
    """One tab, by the DevTools protocol over a pipe. It can reach nothing but loopback."""

    def __init__(self, folder):
        command = ('exec chromium --headless --no-sandbox --disable-background-networking --no-proxy-server --user-data-dir="$0" '
                   '--host-resolver-rules="MAP * ~NOTFOUND, EXCLUDE 127.0.0.1" --remote-debugging-pipe 3<&0 4>&1 >&2')
        self.process = subprocess.Popen(["sh", "-c", command, f"{folder}/browser"], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                        stderr=subprocess.DEVNULL)
        self.ids, self.session = itertools.count(1), {}
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)

    def call(self, method, **params):
        number = next(self.ids)
        self.process.stdin.write(json.dumps({"id": number, "method": method, "params": params, **self.session}).encode() + b"\0")
        self.process.stdin.flush()
        while True:
            message = json.loads(b"".join(iter(lambda: self.process.stdout.read(1).strip(b"\0"), b"")))
            if message.get("id") == number:
                return message["result"]

    def value(self, expression):
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def text(self, name):
        return self.value(f"document.getElementById('{name}')?.innerText") or ""


def share_of_a_processor(node):
    before = node.metric("requests_total"), cpu_seconds(node)
    time.sleep(SECONDS)
    assert node.metric("requests_total") == before[0], "somebody else had requests"
    return (cpu_seconds(node) - before[1]) / SECONDS


def cpu_seconds(node):
    # The clock of another process, as clock_getcpuclockid(3) names it.
    return time.clock_gettime(~node.process.process.pid << 3 | 2)


def the_page(it):
    node, browser = it.start(it.node(**{"offsets.topic.replication.factor": 1})), Browser(it.folder)
    it.do("topic", "create", "many", "--partitions", 1000)
    time.sleep(10)
    closed = share_of_a_processor(node)
    browser.call("Emulation.setDeviceMetricsOverride", width=1200, height=1500, deviceScaleFactor=1, mobile=False)
    browser.call("Page.navigate", url=f"http://127.0.0.1:{node.admin_port}/")
    it.wait("the topic is shown", lambda: "many" in browser.text("topics"))
    print(f"of a processor, with 1,000 partitions: {share_of_a_processor(node):.2%} while it is open, else {closed:.2%}")

    it.topic([node], name="orders")
    it.write([b"a", b"b", b"c"], name="orders")
    consumer = it.consumer(group_id="<b>billing</b>")
    consumer.commit(it.messages(name="orders")[0], asynchronous=False)
    consumer.close()
    Process("load", [BENCH, "run", "--bootstrap", node.address, "--rate", "20000", "--duration", "60"], it.folder)
    it.wait("a group's name is text", lambda: "<b>billing</b>" in browser.text("groups"))
    it.wait("requests have stages", lambda: "µs" in browser.text("stages"))
    time.sleep(10)
    backgrounds = set()
    for scheme in ("light", "dark"):
        browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        backgrounds.add(browser.value("getComputedStyle(document.body).backgroundColor"))
        with open(os.path.join(os.environ.get("PICTURES", it.folder), f"page-{scheme}.png"), "wb") as file:
            file.write(base64.b64decode(browser.call("Page.captureScreenshot")["data"]))
    it.checks.equal("backgrounds", len(backgrounds), 2)
    hosts = browser.value("performance.getEntriesByType('resource').map(it => new URL(it.name).host)")
    it.checks.equal("what it has asked", set(hosts), {f"127.0.0.1:{node.admin_port}"})
    it.checks.equal("what it misses", browser.text("lost"), "")
    node.kill()
    it.wait("it says that the broker is gone", lambda: "did not respond" in browser.text("lost"))
    Process.end_all()


run(lambda folder: play([the_page], folder))
