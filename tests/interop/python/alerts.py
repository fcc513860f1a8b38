"""Real failures fire the alerts in a real Prometheus. Only the threshold of the upload lag is lowered.

usage: alerts.py [SITUATION...]
"""

import json
import os
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any, Self

from broker import INTEROP, Process, run, wait
from monitoring import PROMETHEUS, certificates, serve
from nodes import Cluster, numbers, play
from ports import free_port
from tiered import TIERED, Minio

ROOT = Path(INTEROP).parent.parent


class Prometheus:
    """A server that scrapes the nodes of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.address = cluster, f"127.0.0.1:{free_port()}"
        rules = (ROOT / "deploy/monitoring/alerts.yml").read_text()
        Path(cluster.folder, "alerts.yml").write_text(rules.replace("lag_seconds > 900", "lag_seconds > 10"))
        targets = [f"127.0.0.1:{node.admin_port}" for node in cluster.nodes]
        Path(cluster.folder, "prometheus.yml").write_text(json.dumps({
            "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "logs", "static_configs": [{"targets": targets}]}],
        }))

    def __enter__(self) -> Self:
        command = [PROMETHEUS, f"--web.listen-address={self.address}", "--config.file=prometheus.yml",
                   "--storage.tsdb.path=tsdb"]
        self.process = Process("prometheus", command, self.cluster.folder, cwd=self.cluster.folder)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.end()

    def query(self, expression: str) -> list[dict[str, Any]] | None:
        url = f"http://{self.address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30)
            return json.load(response)["data"]["result"]
        except OSError:
            return None

    def await_scrapes(self) -> None:
        self.cluster.wait("all nodes are scraped", lambda: self.query(f"sum(up) == {len(self.cluster.nodes)}"))

    def expect(self, **counts: int) -> None:
        """Waits until exactly these alerts fire. Those about the test machine's own disk are ignored."""
        def is_reached() -> bool:
            rows = self.query('count by (alertname) (ALERTS{alertstate="firing",alertname!~"MillraceDisk.*"})')
            found = {it["metric"]["alertname"].removeprefix("Millrace"): int(it["value"][1]) for it in rows or []}
            return rows is not None and found == counts

        wait(self.cluster.checks, f"the alerts are {counts}", is_reached, 120)


def two_nodes_die_and_then_the_third(it: Cluster) -> None:
    first, second, third = it.grow(3)
    with Prometheus(it) as prometheus:
        prometheus.await_scrapes()
        prometheus.expect()
        first.kill()
        second.kill()
        prometheus.expect(NodeDown=2, NoActiveController=1)
        third.kill()
        prometheus.expect(NodeDown=3, ClusterDown=1)
        for node in it.nodes:
            node.launch()
        prometheus.expect()
        it.topic(it.nodes)
        it.wait("the topic has a rate", lambda: prometheus.query("rate(millrace_topic_bytes_in_total[1m])"))
        check_dashboard(it, prometheus)


def check_dashboard(it: Cluster, prometheus: Prometheus) -> None:
    """Every query is valid, and returns data unless it needs groups, quotas, TLS or rejections."""
    text = (ROOT / "deploy/monitoring/grafana.json").read_text()
    for name, value in {"$job": "logs", "$namespace": ".*", "$instance": ".*", "$__rate_interval": "5m"}.items():
        text = text.replace(name, value)
    for query in (target["expr"] for panel in json.loads(text)["panels"] for target in panel.get("targets", [])):
        rows = prometheus.query(query)
        may_be_empty = any(word in query for word in ("_group_", "_quota_", "_cert", "_by_client_"))
        it.checks.true(query, rows or rows == [] and may_be_empty)


def the_store_is_unavailable(it: Cluster) -> None:
    with Minio(it) as store:
        node = it.add()
        it.topic([node], **TIERED)
        it.write(numbers(0, 10))
        it.wait("a segment is uploaded", lambda: node.metric("tier_segments"))
        with Prometheus(it) as prometheus:
            prometheus.await_scrapes()
            prometheus.expect()
            store.kill()
            it.write(numbers(10, 20))
            prometheus.expect(UploadLag=1)
            store.start()
            prometheus.expect()


def a_certificate_is_about_to_expire(it: Cluster) -> None:
    old, new = certificates(it, 3), certificates(it, 365)
    serve(it.node(listeners=f"SSL://127.0.0.1:{free_port()}", **old))
    with Prometheus(it) as prometheus:
        prometheus.expect(CertificateExpiring=1)
        for name in ("ssl.truststore.location", "ssl.keystore.location"):
            os.replace(new[name], old[name])
        prometheus.expect()


SITUATIONS = [two_nodes_die_and_then_the_third, the_store_is_unavailable, a_certificate_is_about_to_expire]
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
subprocess.run([ROOT / ".ci/tool", "minio"], check=True, stdout=subprocess.DEVNULL)
run(lambda folder: play(SITUATIONS, folder))
