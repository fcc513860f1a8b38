"""The Java client and librdkafka push the metrics that kafka-client-metrics.sh has subscribed to."""

import subprocess
from http.client import HTTPConnection

from broker import INTEROP, Broker, Steps, run, wait
from confluent_kafka import Consumer, Producer
from ports import free_port

RECORDS = 300


def tool(broker: Broker, name: str, *arguments: str) -> str:
    command = [f"{INTEROP}/kafka/tool.sh", name, "--bootstrap-server", broker.bootstrap, *arguments]
    return subprocess.check_output(command, text=True)


def main(folder: str) -> None:
    checks, admin = Steps("telemetry"), f"127.0.0.1:{free_port()}"
    broker = Broker(folder, {"millrace.admin.listener": admin}).start()

    def values(*parts: str) -> list[float]:
        connection = HTTPConnection(admin)
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
        return [float(it.split()[-1]) for it in lines if it[0] != "#" and all(part in it for part in parts)]

    tool(broker, "kafka-client-metrics", "--alter", "--name", "apps", "--interval", "500",
         "--metrics", "org.apache.kafka.producer.,org.apache.kafka.consumer.", "--match", "client_id=app-.*")
    common = {"bootstrap.servers": broker.bootstrap}
    producers = [Producer({**common, "client.id": name}) for name in ("app-c", "other")]
    for producer in producers:
        producer.produce("t", b"value")
        producer.flush(30)
    consumer = Consumer({**common, "client.id": "app-reader", "group.id": "readers"})
    consumer.subscribe(["t"])
    tool(broker, "kafka-producer-perf-test", "--topic", "t", "--num-records", str(RECORDS), "--throughput", "60",
         "--record-size", "10", "--command-property", "client.id=app-java")

    sent = values("kafka_client_org_apache_kafka_producer_record_send_total{", "app-java", "apache-kafka-java")
    checks.true(f"the Java producer's deltas add up: {sent}", len(sent) == 1 and RECORDS / 2 < sent[0] <= RECORDS)
    wait(checks, "librdkafka's producer pushes", lambda: values("producer_node_request_latency_avg{", "app-c"))
    wait(checks, "its consumer names the group", lambda: values("app-reader", 'group_id="readers"'))
    checks.true("a client that does not match pushes nothing", not values('client_id="other"'))
    checks.true("no data point is dropped", values("millrace_telemetry_points_dropped_total") == [0])
    checks.true("no push is rejected", values("millrace_telemetry_pushes_rejected_total") == [0])
    tool(broker, "kafka-client-metrics", "--delete", "--name", "apps")
    wait(checks, "the series end with the subscription", lambda: not values('client_id="app-c"'))
    consumer.close()
    checks.done()


run(main)
