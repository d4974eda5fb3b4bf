"""Exports to SeaweedFS, a directory and PostgreSQL, with the files read by Apache's Avro library."""

import datetime
import io
import json
import os
import shutil
import signal
import subprocess
import unittest
import urllib.error
from pathlib import Path
from typing import Any
from unittest import mock

import avro.datafile
import avro.io
from deployment import PROJECT, Destinations, Exporter, Json
from support import RedisProcess, wait_until

ROUNDS = int(os.environ.get("ROUNDS", "3"))


def records(files: list[bytes]) -> list[Any]:
    return [record for file in files for record in avro.datafile.DataFileReader(io.BytesIO(file), avro.io.DatumReader())]


class Exports(unittest.TestCase):
    to: Destinations

    @classmethod
    def setUpClass(cls) -> None:
        cls.to = cls.enterClassContext(Destinations())
        cls.to.s3.create_bucket()

    def node(self, broker_url: str = "memory:") -> Exporter:
        node = Exporter(broker_url, self.to.file)
        self.addCleanup(node.kill)
        return node

    def test_a_wrong_key_or_bucket_is_rejected(self) -> None:
        node = self.node()
        node.call("PUT", "topics/orders", {})
        # SeaweedFS would create a missing bucket, and denies that to this key.
        for bucket in ("missing", "denied"):
            with self.assertRaises(urllib.error.HTTPError, msg=bucket) as raised:
                node.subscribe("export", "orders", {"cloudStorageConfig": {"bucket": bucket}})
            self.assertEqual(json.load(raised.exception)["error"]["status"], "PERMISSION_DENIED", bucket)

    def test_virtual_hosted_and_encrypted_uploads_are_read_back(self) -> None:
        # With the store as its proxy, the node does not look up the name s3.test.
        with mock.patch.dict(os.environ, HTTP_PROXY=self.to.s3.url, NO_PROXY="127.0.0.1"):
            node = self.node()
        node.call("PUT", "topics/orders", {})
        for bucket in ("hosted", "encrypted"):
            config = {"bucket": bucket, "filenamePrefix": f"{bucket}/", "maxBytes": 1000}
            node.subscribe(bucket, "orders", {"cloudStorageConfig": config})
        node.publish("orders", [b"x" * 1000])
        for bucket in ("hosted", "encrypted"):
            node.wait_until_drained(bucket)
            self.assertEqual(self.to.s3.files(f"base/{bucket}/"), [b"x" * 1000 + b"\n"], bucket)

    def test_every_format_is_read_back(self) -> None:
        node = self.node()
        fields = {
            "id": "long",
            "ratio": "float",
            "raw": "bytes",
            "size": {"type": "enum", "name": "Size", "symbols": ["S", "M"]},
            "parts": {"type": "array", "items": ["null", {"type": "map", "values": "boolean"}]},
        }
        schema = {"type": "record", "name": "Order", "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}
        node.call("POST", "schemas?schemaId=order", {"type": "AVRO", "definition": json.dumps(schema)})
        node.call("PUT", "topics/orders", {"schemaSettings": {"schema": f"{PROJECT}/schemas/order", "encoding": "JSON"}})
        formats: dict[str, Json] = {
            "text": {},
            "avro": {"avroConfig": {}},
            "metadata": {"avroConfig": {"writeMetadata": True}},
            "schema": {"avroConfig": {"useTopicSchema": True}},
        }
        for name, options in formats.items():
            config = {"bucket": "lake", "filenamePrefix": f"{name} é%/", "filenameSuffix": ".x", "maxMessages": 1000, **options}
            node.subscribe(name, "orders", {"cloudStorageConfig": config})
        # Large enough for several blocks in a file.
        order = {"ratio": 0.5, "raw": "\xff" * 300, "size": "M", "parts": [None, {"map": {"k": True}}, {"map": {}}]}
        payloads = [json.dumps({"id": -number, **order}, indent=0).encode() for number in range(1000)]
        ids = node.publish("orders", payloads, attributes={"a": "b"})
        for name in formats:
            node.wait_until_drained(name)
        files = {name: self.to.s3.files(f"base/{name} é%/") for name in formats}

        [text_name] = self.to.s3.names("base/text")
        self.assertRegex(text_name, r"^base/text é%/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\+00:00_[0-9A-Za-z]{16}\.x$")
        self.assertEqual(files["text"], [b"".join(data + b"\n" for data in payloads)])
        self.assertEqual(records(files["avro"]), [{"data": data} for data in payloads])
        decoded = order | {"raw": b"\xff" * 300, "parts": [None, {"k": True}, {}]}
        self.assertEqual(records(files["schema"]), [{"id": -number, **decoded} for number in range(1000)])
        found = records(files["metadata"])
        self.assertEqual([(record["message_id"], record["data"]) for record in found], list(zip(ids, payloads, strict=True)))
        self.assertEqual((found[0]["subscription_name"], found[0]["attributes"]["a"]), (f"{PROJECT}/subscriptions/metadata", "b"))
        self.assertLess(abs(datetime.datetime.now(datetime.UTC) - found[0]["publish_time"]), datetime.timedelta(hours=1))

    @unittest.skipUnless("AUDIT" in os.environ, "run `tests/run exports -- audit`")
    def test_nothing_is_lost_when_nodes_and_destinations_fail(self) -> None:
        """Every confirmed message arrives, and none is dead-lettered. The last file is closed by `max_duration`."""
        to = self.to
        redis = RedisProcess(to.directory / "redis", [])
        self.addCleanup(redis.kill)
        nodes = [self.node(f"redis://127.0.0.1:{redis.port}") for _ in range(2)]
        to.database.sql("CREATE TABLE audit (position serial, data text)")
        for topic in ("audit", "dead"):
            nodes[0].call("PUT", f"topics/{topic}", {})
        nodes[0].subscribe("dead", "dead", {})
        files = {"filenamePrefix": "audit/", "maxBytes": 20_000, "maxDuration": "60s", "avroConfig": {}}
        exports: dict[str, Json] = {
            "bucket": {"cloudStorageConfig": {"bucket": "lake", **files}},
            "directory": {"cloudStorageConfig": {"bucket": "archive", **files}},
            "table": {"bigqueryConfig": {"table": "shop.sales.audit"}, "enableMessageOrdering": True},
        }
        # A killed node costs its messages one attempt.
        policy = {"deadLetterTopic": f"{PROJECT}/topics/dead", "maxDeliveryAttempts": 2 + ROUNDS}
        for name, settings in exports.items():
            nodes[0].subscribe(name, "audit", {"deadLetterPolicy": policy, **settings})
        sent: list[bytes] = []

        def publish(node: Exporter) -> None:
            for _ in range(5):
                payloads = [b"%0100d" % number for number in range(len(sent), len(sent) + 130)]
                node.publish("audit", payloads, orderingKey="key")
                sent.extend(payloads)

        publish(nodes[0])
        nodes[0].wait_until_drained("table")
        to.s3.process.send_signal(signal.SIGSTOP)
        publish(nodes[1])
        # A destination that hangs does not delay the others.
        nodes[0].wait_until_drained("table")
        to.s3.process.send_signal(signal.SIGCONT)
        wait_until(lambda: nodes[0].backlog("bucket")["messages"] < 200, "the upload of the full files", ignoring=OSError)
        to.s3.process.terminate()
        to.s3.process.wait()
        to.archive.rename(to.directory / "away")
        to.database.sql("ALTER TABLE audit RENAME TO away")
        to.database.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'landline'")
        publish(nodes[0])
        for name in exports:
            nodes[1].wait_for_state(name, "RESOURCE_ERROR")
        to.s3.start()
        (to.directory / "away").rename(to.archive)
        to.database.sql("ALTER TABLE away RENAME TO audit")
        for number in range(ROUNDS):
            for name in exports:
                nodes[0].wait_for_state(name, "ACTIVE")
            publish(nodes[number % 2])
            nodes[number % 2].kill()
            publish(nodes[1 - number % 2])
            nodes[number % 2].start()
        for name in exports:
            nodes[0].wait_until_drained(name)

        in_directory = [path.read_bytes() for path in to.archive.glob("audit/[!.]*")]
        for name, found in [("bucket", to.s3.files("base/audit/")), ("directory", in_directory)]:
            self.assertEqual(set(sent) ^ {record["data"] for record in records(found)}, set(), name)
        self.assertEqual(to.database.sql("SELECT data FROM audit GROUP BY data ORDER BY min(position)").encode().split(), sent)
        self.assertEqual(nodes[0].backlog("dead")["messages"], 0)

    @unittest.skipUnless("TERRAFORM_PREFIX" in os.environ, "run `tests/run exports -- terraform`")
    def test_terraform_finds_no_drift(self) -> None:
        node, prefix, directory = self.node(), os.environ["TERRAFORM_PREFIX"], self.to.directory / "terraform"
        self.to.database.sql("CREATE TABLE orders (data text)")
        directory.mkdir()
        shutil.copy(Path(__file__).with_name("main.tf"), directory)
        environment = {"CHECKPOINT_DISABLE": "1", "TF_CLI_CONFIG_FILE": os.devnull, "TF_VAR_port": str(node.port)}

        def terraform(*arguments: str) -> None:
            command = [f"{prefix}/bin/terraform", *arguments]
            done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

        terraform("init", f"-plugin-dir={prefix}/plugins")
        for updated, switching in [("false", "bigqueryConfig"), ("true", "cloudStorageConfig"), ("false", "bigqueryConfig")]:
            terraform("apply", "-auto-approve", f"-var=updated={updated}")
            terraform("plan", "-detailed-exitcode", f"-var=updated={updated}")
            self.assertEqual(node.call("GET", "subscriptions/switching")[switching]["state"], "ACTIVE")
        for name in ("files", "rows"):
            terraform("state", "rm", f"google_pubsub_subscription.{name}")
            terraform("import", f"google_pubsub_subscription.{name}", f"shop/{name}")
        terraform("plan", "-detailed-exitcode")
        terraform("destroy", "-auto-approve")
