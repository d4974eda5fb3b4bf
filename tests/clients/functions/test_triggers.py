"""Imports function triggers, and runs them on Google's Functions Frameworks for Python and Node.js."""

import json
import subprocess
import tempfile
import unittest
import urllib.request
from pathlib import Path
from typing import Any

from support import BINARY, accepts, free_port, wait_until

HERE = Path(__file__).resolve().parent
TOPIC = "projects/shop/topics/orders"
FRAMEWORKS = {
    "python": ["functions-framework", "--host=127.0.0.1"],
    "node": ["node", "node_modules/.bin/functions-framework"],
}
# The signature type, and the path and query of the trigger at Google.
GENERATIONS = {
    "first": ("event", f"/_ah/push-handlers/pubsub/{TOPIC}?pubsub_trigger=true"),
    "second": ("cloudevent", f"/?__GCP_CloudEventsMode=CUSTOM_PUBSUB_{TOPIC.replace('/', '%2F')}"),
}


def landline(*arguments: str, stdin: str = "") -> str:
    return subprocess.run([BINARY, *arguments], input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


class Triggers(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def output(self, name: str) -> str:
        return (self.directory / name).read_text()

    def start(self, name: str, command: list[str], port: int) -> None:
        with (self.directory / name).open("w") as output:
            process = self.enterContext(subprocess.Popen(command, cwd=HERE, stdout=output, stderr=output))
        self.addCleanup(process.terminate)
        wait_until(lambda: accepts(port), name, lambda: self.output(name))

    def first_event(self, name: str) -> Any:
        def events() -> list[str]:
            return [line for line in self.output(name).splitlines() if line.startswith('{"topic"')]

        wait_until(events, f"an event in {name}", lambda: self.output(name))
        return json.loads(events()[0])

    def test_imported_triggers_run_functions_of_both_generations(self) -> None:
        names, subscriptions, mappings = [], [], []
        for language, command in FRAMEWORKS.items():
            for generation, (signature, target) in GENERATIONS.items():
                name, port = f"{language}-{generation}", free_port()
                self.start(name, [*command, f"--target={generation}", f"--signature-type={signature}", f"--port={port}"], port)
                # Nothing is pushed to the old endpoints.
                old = f"http://127.0.0.1:9/{name}"
                config = {"pushEndpoint": old + target}
                names.append(name)
                subscriptions.append({"name": f"projects/shop/subscriptions/{name}", "topic": TOPIC, "pushConfig": config})
                mappings.append(f"--push-endpoint={old}=http://127.0.0.1:{port}")
        for kind, items in ("topics", [{"name": TOPIC}]), ("subscriptions", subscriptions):
            (self.directory / kind).write_text(json.dumps(items))
        resources = landline("import", *(f"--{kind}={self.directory / kind}" for kind in ("topics", "subscriptions")), *mappings)

        port, admin = free_port(), f"127.0.0.1:{free_port()}"
        settings = ["BIND=127.0.0.1", f"PORT={port}", "BROKER_URL=memory:", f"ADMIN_ADDRESS={admin}"]
        self.start("node", [BINARY, "serve", *(f"--set={setting}" for setting in settings)], port)
        landline("apply", "--file=-", f"--endpoint=127.0.0.1:{port}", stdin=resources)
        message = {"data": "+/8/", "attributes": {"color": "red"}, "orderingKey": "key"}
        request = json.dumps({"messages": [message]}).encode()
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}/v1/{TOPIC}:publish", request) as response:
            [message_id] = json.load(response)["messageIds"]

        for name in names:
            with self.subTest(name):
                event = self.first_event(name)
                self.assertEqual((event["topic"], event["id"]), (TOPIC, message_id))
                self.assertEqual({field: event["message"].get(field) for field in message}, message)
        # The frameworks' responses acknowledged the message.
        landline("wait", *(f"shop/{name}" for name in names), f"--admin={admin}")
