"""`landline apply --dry-run` exits with 1 and the cause for each kind of mistake in a resource file."""

import json
import subprocess
from typing import Any

from harness import Case

ORDERS = "projects/shop/topics/orders"
ABSENT = "projects/shop/topics/absent"
SCHEMA = "projects/shop/schemas/order"


def avro(*fields: str) -> str:
    return json.dumps({"type": "record", "name": "Order", "fields": [{"name": name, "type": "int"} for name in fields]})


def schema(definition: str, kind: str = "AVRO") -> dict[str, Any]:
    return {"schemas": [{"name": SCHEMA, "type": kind, "definition": definition}]}


def topic(**schema_settings: str) -> dict[str, Any]:
    return {"topics": [{"name": "projects/shop/topics/new", "schemaSettings": {"encoding": "JSON", **schema_settings}}]}


def subscription(name: str = "new", **fields: object) -> dict[str, Any]:
    return {"subscriptions": [{"name": f"projects/shop/subscriptions/{name}", "topic": ORDERS, **fields}]}


def policy(resource: str, member: str) -> dict[str, Any]:
    return {"policies": [{"resource": resource, "bindings": [{"role": "roles/pubsub.viewer", "members": [member]}]}]}


MISTAKES = [
    (schema("{"), "definition is invalid"),
    (schema(avro("id", "total")), "field total of Order has no default value"),
    (schema("message Order {}", "PROTOCOL_BUFFER"), "immutable"),
    (topic(schema="projects/shop/schemas/absent"), "resource=absent"),
    (topic(schema=SCHEMA, firstRevisionId="abcdef12"), "order@abcdef12"),
    (subscription(colour="red"), 'Unknown name "colour"'),
    (subscription(ackDeadlineSeconds="soon"), "Invalid value at 'ack_deadline_seconds'"),
    (subscription(messageRetentionDuration="1s"), "between 10m and 744h"),
    (subscription(retryPolicy={"minimumBackoff": "700s"}), "minimum_backoff is out of bounds"),
    (subscription(deadLetterPolicy={"deadLetterTopic": ABSENT}), "resource=absent"),
    (subscription(pushConfig={"pushEndpoint": "orders"}), "http or https URL"),
    (subscription(labels={"Team": "shop"}), "lower-case letter"),
    (subscription(labels={"landline-paused": "maybe"}), "must be true or false"),
    (subscription(messageTransforms=[{"javascriptUdf": {"functionName": "f", "code": "function ("}}]), "SyntaxError"),
    (subscription("billing", topic=ABSENT), "immutable"),
    (policy(ABSENT, "allUsers"), "resource=absent"),
    (policy(ORDERS, "ann"), "members: 'ann'"),
]


class DryRun(Case):
    def setUp(self) -> None:
        super().setUp()
        self.node = self.start_node(BROKER_URL="memory:", PRELOAD="shop,orders:billing")
        self.node.call("POST", "schemas?schemaId=order", {"type": "AVRO", "definition": avro("id")})

    def dry_run(self, resources: dict[str, Any]) -> subprocess.CompletedProcess[str]:
        file = self.write("resources.json", json.dumps(resources))
        return self.landline("apply", "--dry-run", "--file", file, "--endpoint", self.node.address)

    def test_each_mistake_is_named(self) -> None:
        self.assert_result(self.dry_run(subscription("billing")), 0)
        self.assert_result(self.dry_run(subscription()), 2, "subscriptions/new")

        for resources, cause in MISTAKES:
            with self.subTest(resources):
                self.assert_result(self.dry_run(resources), 1, cause)

    def test_an_incompatible_schema_is_compared_with_a_revision_of_the_server(self) -> None:
        revision = self.node.call("GET", "schemas/order")["revisionId"]
        self.assert_result(self.dry_run(schema(avro("id", "total"))), 1, f"incompatible with revision {revision}")
