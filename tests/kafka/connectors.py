"""Runs the Kafka recipe of docs/using/recipes.md with a real broker, Kafka Connect and Google's sink. See `tests/run kafka`."""

import base64
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / "tests/deploy"), str(ROOT / "tests/manual")]
from node import BINARY, free_port, serving  # noqa: E402
from pages import code_blocks  # noqa: E402

JARS = ROOT / "target/tools/kafka"
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/libs/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
RECORDS = 300


def run(*command: str, text: str = "") -> None:
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@contextlib.contextmanager
def java(*arguments: str) -> Iterator[subprocess.Popen]:
    with subprocess.Popen([*JAVA, *arguments], env=os.environ | {"NO_GCE_CHECK": "true"}) as process:
        try:
            yield process
        finally:
            process.kill()


def properties(name: str, values: dict[str, object]) -> str:
    Path(name).write_text("".join(f"{key}={value}\n" for key, value in values.items()))
    return name


def download() -> None:
    maven = ["mvn", "--batch-mode", "--quiet", "--file", str(ROOT / "tests/kafka/pom.xml")]
    plugin = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1"
    markers = f"-DmarkersDirectory={JARS}"
    run(*maven, f"{plugin}:copy-dependencies", f"-DoutputDirectory={JARS}/libs", markers)
    sink = "-Dartifact=com.google.cloud:pubsub-group-kafka-connector:1.3.3"
    run(*maven, f"{plugin}:copy", sink, f"-DoutputDirectory={JARS}/plugins", markers)


def start_kafka(stack: contextlib.ExitStack) -> str:
    broker, controller = (f"127.0.0.1:{free_port()}" for _ in range(2))
    settings: dict[str, object] = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "listeners": f"PLAINTEXT://{broker},CONTROLLER://{controller}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "log.dirs": "kafka",
        "num.partitions": 3,
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
    }
    file = properties("kafka.properties", settings)
    run(*JAVA, "kafka.tools.StorageTool", "format", "--cluster-id=bGFuZGxpbmUta2Fma2EtMQ", f"--config={file}")
    stack.enter_context(java("kafka.Kafka", file))
    return broker


def start_landline(stack: contextlib.ExitStack) -> int:
    names = ["-subj=/CN=localhost", "-addext=subjectAltName=DNS:localhost", "-addext=basicConstraints=CA:FALSE"]
    run("openssl", "req", "-x509", "-newkey=rsa:2048", "-nodes", "-keyout=tls.key", "-out=tls.crt", *names)
    run("keytool", "-importcert", "-noprompt", "-file", "tls.crt", "-keystore", "trust.p12", "-storepass", "changeit")
    Path("policy.yaml").write_text(
        'projects: {shop: [{role: roles/pubsub.publisher, members: ["serviceAccount:kafka@shop.example"]}]}'
    )
    resources = {
        "topics": [{"name": "projects/shop/topics/orders"}],
        "subscriptions": [
            {"name": "projects/shop/subscriptions/billing", "topic": "projects/shop/topics/orders", "enableMessageOrdering": True}
        ],
    }
    Path("resources.json").write_text(json.dumps(resources))
    settings = {"TLS_CERT_FILE": "tls.crt", "TLS_KEY_FILE": "tls.key", "PRELOAD_FILE": "resources.json", "AUTH": "enforce"}
    settings |= {
        "AUTH_KEYS_FILE": "keys.json",
        "AUTH_POLICY_FILE": "policy.yaml",
        "AUTH_ADMINS": "serviceAccount:admin@shop.example",
    }
    environment = {f"CONNECTORS_GCP_{name}": value for name, value in settings.items()}
    port = free_port()
    for name, file in (("admin", "admin.json"), ("kafka", "key.json")):
        options = [f"--email={name}@shop.example", f"--out={file}", f"--endpoint=https://localhost:{port}"]
        run(BINARY, "keys", "create", "--set=AUTH_KEYS_FILE=keys.json", *options)
    stack.enter_context(serving([BINARY, "serve"], environment, port))
    return port


def pull(port: int) -> list[dict]:
    command = [BINARY, "subscriptions", "pull", "shop/billing", "--limit=1000", "--auto-ack", "--format=json"]
    command += [f"--endpoint=https://localhost:{port}", "--ca-file=tls.crt", "--key-file=admin.json"]
    return [received["message"] for received in json.loads(subprocess.check_output(command))]


def main(stack: contextlib.ExitStack) -> None:
    download()
    stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory())))
    port, broker = start_landline(stack), start_kafka(stack)
    lines = "".join(f"origin:till\tcustomer-{number % 7}\t{number}\n" for number in range(RECORDS))
    producer = ["org.apache.kafka.tools.ConsoleProducer", f"--bootstrap-server={broker}", "--topic=orders"]
    run(*JAVA, *producer, "--reader-property=parse.key=true", "--reader-property=parse.headers=true", text=lines)

    [recipe] = code_blocks("docs/using/recipes.md", "properties", "Kafka")
    assert "cps.endpoint=landline.example:8085" in recipe
    Path("sink.properties").write_text(recipe.replace("landline.example:8085", f"localhost:{port}"))
    converter = "org.apache.kafka.connect.json.JsonConverter"
    worker: dict[str, object] = {"bootstrap.servers": broker, "key.converter": converter, "value.converter": converter}
    worker |= {"offset.storage.file.filename": "offsets", "plugin.path": JARS / "plugins", "listeners": "http://127.0.0.1:0"}
    trust = ["-Djavax.net.ssl.trustStore=trust.p12", "-Djavax.net.ssl.trustStorePassword=changeit"]
    files = [properties("worker.properties", worker), "sink.properties"]
    connect = stack.enter_context(java(*trust, "org.apache.kafka.connect.cli.ConnectStandalone", *files))

    messages: list[dict] = []
    deadline = time.monotonic() + 600
    while len(messages) < RECORDS:
        assert connect.poll() is None and time.monotonic() < deadline, f"only {len(messages)} messages arrived"
        messages += pull(port)
    for key in range(7):
        numbers = [int(base64.b64decode(message["data"])) for message in messages if message["orderingKey"] == f"customer-{key}"]
        assert numbers == list(range(key, RECORDS, 7)), numbers
    for message in messages:
        attributes = message["attributes"]
        assert (attributes["key"], attributes["origin"], attributes["kafka.topic"]) == (message["orderingKey"], "till", "orders")
        assert {"kafka.partition", "kafka.offset", "kafka.timestamp"} <= set(attributes), attributes
    print(f"{len(messages)} records arrived, in order for each key")


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(cleanup)
