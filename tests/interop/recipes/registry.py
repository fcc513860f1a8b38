"""The schema registry recipe: schemas keep their IDs when the registry and every broker are killed.

Reports that it covers:
- https://github.com/Apicurio/apicurio-registry/issues/3145: a restart loses the schemas.
- https://github.com/Apicurio/apicurio-registry/issues/7478: the registry rejects the settings of its own topic.
"""

import json

import requests
from confluent_kafka.admin import ConfigResource
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from recipe import PROGRAMS, TIMEOUT, Recipe, verify

URL = "http://127.0.0.1:8080/apis/ccompat/v7"
VERSIONS = f"{URL}/subjects/orders-value/versions"
http = requests.Session()
http.trust_env = False


def register(**field: str) -> requests.Response:
    """Registers the recipe's schema with one more field."""
    fields = [{"name": "item", "type": "string"}, {"type": "string", **field}]
    return http.post(VERSIONS, json={"schema": json.dumps({"type": "record", "name": "Order", "fields": fields})})


def versions() -> list[dict]:
    return [http.get(f"{VERSIONS}/{it}").json() for it in http.get(VERSIONS).json()]


def is_ready() -> bool:
    return http.get("http://127.0.0.1:9000/health/ready").ok


def steps(recipe: Recipe) -> None:
    checks, cluster = recipe.checks, recipe.cluster
    recipe.environment["APICURIO_HOME"] = str(PROGRAMS / "registry")
    server = recipe.start("java", 9000)
    recipe.wait("the registry is ready", is_ready)
    checks.true("the client writes a record", "delivered" in recipe.run("order.py"))
    admin, journal = cluster.admin(), ConfigResource("topic", "kafkasql-journal")
    settings = admin.describe_configs([journal])[journal].result(TIMEOUT)
    retention = [settings[it].value for it in ("cleanup.policy", "retention.ms", "retention.bytes")]
    checks.equal("the journal's retention", retention, ["delete", "-1", "-1"])
    with recipe.without_leader(journal.name):
        register(name="note", default="").raise_for_status()
    before = versions()
    checks.equal("the number of versions", len(before), 2)

    recipe.kill(server)
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.launch(*cluster.nodes)
    recipe.start("java", 9000)
    recipe.wait("the registry is ready after all processes were killed", is_ready)
    checks.equal("the schemas and their IDs", versions(), before)
    checks.equal("the status for an incompatible schema", register(name="required").status_code, 409)
    checks.true("no ID is reused", register(name="coupon", default="").json()["id"] > before[-1]["id"])
    decode = AvroDeserializer(SchemaRegistryClient({"url": URL}), conf={"subject.name.strategy.type": "TOPIC"})
    context = SerializationContext("orders", MessageField.VALUE)
    checks.equal("the records", [decode(it.value(), context) for it in cluster.messages("orders")], [{"item": "book"}])


verify("Schema registry", steps)
