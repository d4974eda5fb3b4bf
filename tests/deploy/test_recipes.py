"""The examples of docs/using/recipes.md, from their text. `tests/run kubernetes kafka` runs the others."""

import base64
import json
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import yaml
from support import BINARY, ROOT, Node
from test_keda import documents
from test_monitoring import RULES, promtool

sys.path.append(str(ROOT / "tests/docs/manual"))
from pages import code_blocks  # noqa: E402


def recipe(heading: str, language: str) -> list[str]:
    return code_blocks("docs/using/recipes.md", language, heading)


class Recipes(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def landline(self, *arguments: str) -> str:
        result = subprocess.run([BINARY, *arguments], cwd=self.directory, env={}, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def pull(self, subscription: str, *options: str) -> list[tuple[bytes, dict]]:
        """The data and attributes of the available messages."""
        output = self.landline("subscriptions", "pull", subscription, "--limit=100", "--auto-ack", "--format=json", *options)
        return [
            (base64.b64decode(item["message"].get("data", "")), item["message"].get("attributes", {}))
            for item in json.loads(output)
        ]

    def test_the_keda_trigger_is_the_one_that_the_integration_tests_send_to_a_node(self) -> None:
        tested = documents("ScaledObject")[0]
        scaled = yaml.safe_load(code_blocks("docs/operating/autoscaling.md", "yaml")[0])
        self.assertLessEqual(set(scaled["spec"]), set(tested["spec"]))
        [trigger] = tested["spec"]["triggers"]
        self.assertEqual(trigger["metadata"].pop("activationValue"), "0")
        self.assertEqual(scaled["spec"]["triggers"], [trigger])

    def test_the_replacement_of_a_gcp_pubsub_trigger_is_the_tested_trigger(self) -> None:
        page = "docs/operating/autoscaling.md"
        _before, after = code_blocks(page, "yaml", "Replacing a gcp-pubsub trigger")
        self.assertEqual(yaml.safe_load(after)["triggers"], yaml.safe_load(code_blocks(page, "yaml")[0])["spec"]["triggers"])

    def test_the_alerts_fire_only_after_the_trouble_begins(self) -> None:
        (self.directory / "alerts.yaml").write_text(recipe("Alert policies", "yaml")[0])
        billing, orders = {"project_id": "shop", "subscription_id": "billing"}, {"project_id": "shop", "topic_id": "orders"}
        series = [
            {
                "series": f"landline_{name}{{{','.join(f'{key}={json.dumps(value)}' for key, value in labels.items())}}}",
                "values": values,
            }
            for name, labels, values in [
                ("subscription_num_undelivered_messages", billing, "10x20 5000x20"),
                ("subscription_oldest_unacked_message_age_seconds", billing, "1x20 60+60x20"),
                ("subscription_dead_letter_messages_total", billing, "3x20 4+1x20"),
                ("topic_send_messages_total", orders, "0+10x20 200x20"),
            ]
        ]
        gauge = billing | {"monitored_resource": "pubsub_subscription"}
        alerts = {"BillingBacklog": gauge, "BillingDelayed": gauge, "DeadLetters": billing, "NoOrders": {}}
        checks: list[dict] = [{"alertname": name, "eval_time": "20m", "exp_alerts": []} for name in alerts]
        checks += [
            {"alertname": name, "eval_time": "40m", "exp_alerts": [{"exp_labels": labels}]} for name, labels in alerts.items()
        ]
        # A node that has restarted has no series for a topic until something is published.
        absent = {"alertname": "NoOrders", "eval_time": "20m", "exp_alerts": [{"exp_labels": orders}]}
        tests = [
            {"interval": "1m", "input_series": series, "alert_rule_test": checks},
            {"interval": "1m", "alert_rule_test": [absent]},
        ]
        case = self.directory / "case.yaml"
        case.write_text(json.dumps({"rule_files": [os.path.abspath(RULES), "alerts.yaml"], "tests": tests}))
        result = promtool("test", "rules", str(case))
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_the_permanent_mirror_catches_up_after_a_restart(self) -> None:
        settings = {"BROKER_URL": "memory:", "LOG": "error", "PRELOAD": "shop,audit-logs:archive"}
        source, destination = (f"localhost:{self.enterContext(Node(settings, environment={})).port}" for _ in range(2))
        # Another node stands in for Google.
        setup = f"""
        FROM=(--from {source}) TO=(--to {destination})
        gcloud() {{ "$0" "${{@:2}}" --endpoint {source}; }}
        landline() {{ exec "$0" "$@"; }}
        """
        create, mirror = (
            ["bash", "-ec", setup + block.replace(":9091", ":0"), BINARY]
            for block in recipe("Google services as publishers", "sh")
        )
        subprocess.run(create, cwd=self.directory, env={}, capture_output=True, check=True)
        for text in ("first", "second"):
            self.landline("topics", "publish", "shop/audit-logs", f"--message={text}", "--attribute=a=b", f"--endpoint={source}")
            with subprocess.Popen(
                mirror, cwd=self.directory, env={}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            ) as process:
                try:
                    # Each pull waits for 15 seconds.
                    received = next(filter(None, (self.pull("shop/archive", f"--endpoint={destination}") for _ in range(8))), [])
                finally:
                    process.send_signal(signal.SIGTERM)
            self.assertEqual(received, [(text.encode(), {"a": "b", "landline-mirror": "projects/shop/topics/audit-logs"})])
            self.assertEqual(process.returncode, 0)
