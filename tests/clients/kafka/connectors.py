"""Runs the Kafka recipes of docs/using/recipes.md with a real broker and Google's connectors. Run it with `tests/run kafka`."""

import base64
import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from support import BINARY, ROOT, Node, free_port

sys.path.append(str(ROOT / "tests/docs/manual"))
from pages import code_blocks  # noqa: E402

JARS = ROOT / "target/tools/kafka"
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/libs/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
# Java resolves only the names in this file, so a connector that ignores its endpoint cannot reach Google.
JAVA += ["-Djdk.net.hosts.file=hosts"]
PAGE = "docs/using/recipes.md"
RECORDS = 300
KEYS = 7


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
    maven = ["mvn", "--batch-mode", "--quiet", "--file", str(ROOT / "tests/clients/kafka/pom.xml")]
    plugin = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1"
    markers = f"-DmarkersDirectory={JARS}"
    run(*maven, f"{plugin}:copy-dependencies", f"-DoutputDirectory={JARS}/libs", markers)
    connectors = "-Dartifact=com.google.cloud:pubsub-group-kafka-connector:1.3.3"
    run(*maven, f"{plugin}:copy", connectors, f"-DoutputDirectory={JARS}/plugins", markers)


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


def start_landline(stack: contextlib.ExitStack) -> tuple[int, int]:
    """Returns the API port and the admin port."""
    names = ["-subj=/CN=localhost", "-addext=subjectAltName=DNS:localhost", "-addext=basicConstraints=CA:FALSE"]
    run("openssl", "req", "-x509", "-newkey=rsa:2048", "-nodes", "-keyout=tls.key", "-out=tls.crt", *names)
    run("keytool", "-importcert", "-noprompt", "-file", "tls.crt", "-keystore", "trust.p12", "-storepass", "changeit")
    roles = ["roles/pubsub.publisher", "roles/pubsub.subscriber"]
    bindings = [{"role": role, "members": ["serviceAccount:kafka@shop.example"]} for role in roles]
    Path("policy.yaml").write_text(json.dumps({"projects": {"shop": bindings}}))
    topics = {"billing": "projects/shop/topics/orders", "to-kafka": "projects/shop/topics/shipments"}
    resources = {
        "topics": [{"name": topic} for topic in topics.values()],
        "subscriptions": [
            {"name": f"projects/shop/subscriptions/{name}", "topic": topic, "enableMessageOrdering": True}
            for name, topic in topics.items()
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

    admin = free_port()
    stack.enter_context(Node({"PORT": port, "ADMIN_ADDRESS": f"127.0.0.1:{admin}", "LOG": "error"}, environment=environment))
    return port, admin


def landline(port: int, *arguments: str, text: str = "") -> str:
    connection = [f"--endpoint=https://localhost:{port}", "--ca-file=tls.crt", "--key-file=admin.json"]
    return subprocess.check_output([BINARY, *arguments, *connection], input=text, text=True)


def start_connect(stack: contextlib.ExitStack, broker: str, port: int) -> subprocess.Popen:
    """Builds the source connector as the recipe says, and starts a worker with both connectors."""
    plugins = Path(shutil.copytree(JARS / "plugins", "plugins")).resolve()
    [subclass] = code_blocks(PAGE, "java", "Kafka")
    (plugins / "LandlineSource.java").write_text(subclass)
    [build] = code_blocks(PAGE, "sh", "Kafka")
    subprocess.run(["bash", "-e", "-c", build], cwd=plugins, env=os.environ | {"KAFKA_HOME": str(JARS)}, check=True)

    converter = "org.apache.kafka.connect.json.JsonConverter"
    worker: dict[str, object] = {"bootstrap.servers": broker, "key.converter": converter, "value.converter": converter}
    worker |= {"offset.storage.file.filename": "offsets", "plugin.path": plugins, "listeners": "http://127.0.0.1:0"}
    files = [properties("worker.properties", worker)]
    for file, recipe in zip(["sink.properties", "source.properties"], code_blocks(PAGE, "properties", "Kafka"), strict=True):
        assert "cps.endpoint=landline.example:8085" in recipe
        Path(file).write_text(recipe.replace("landline.example:8085", f"localhost:{port}"))
        files.append(file)
    trust = ["-Djavax.net.ssl.trustStore=trust.p12", "-Djavax.net.ssl.trustStorePassword=changeit"]
    return stack.enter_context(java(*trust, "org.apache.kafka.connect.cli.ConnectStandalone", *files))


def check_order(received: list[tuple[str, int]]) -> None:
    """Each key has its numbers once and in order."""
    for key in range(KEYS):
        numbers = [number for name, number in received if name == f"customer-{key}"]
        assert numbers == list(range(key, RECORDS, KEYS)), numbers


def check_sink(broker: str, port: int, connect: subprocess.Popen) -> None:
    lines = "".join(f"origin:till\tcustomer-{number % KEYS}\t{number}\n" for number in range(RECORDS))
    producer = ["org.apache.kafka.tools.ConsoleProducer", f"--bootstrap-server={broker}", "--topic=orders"]
    run(*JAVA, *producer, "--reader-property=parse.key=true", "--reader-property=parse.headers=true", text=lines)

    messages: list[dict] = []
    deadline = time.monotonic() + 600
    while len(messages) < RECORDS:
        assert connect.poll() is None and time.monotonic() < deadline, f"only {len(messages)} messages arrived"
        pulled = landline(port, "subscriptions", "pull", "shop/billing", "--limit=1000", "--auto-ack", "--format=json")
        messages += [received["message"] for received in json.loads(pulled)]
    check_order([(message["orderingKey"], int(base64.b64decode(message["data"]))) for message in messages])
    for message in messages:
        attributes = message["attributes"]
        assert (attributes["key"], attributes["origin"], attributes["kafka.topic"]) == (message["orderingKey"], "till", "orders")
        assert {"kafka.partition", "kafka.offset", "kafka.timestamp"} <= set(attributes), attributes
    print(f"{len(messages)} records arrived in Landline, in order for each key")


def check_source(broker: str, port: int, admin_port: int) -> None:
    for key in range(KEYS):
        lines = "".join(f"{number}\n" for number in range(key, RECORDS, KEYS))
        options = ["--lines", f"--ordering-key=customer-{key}", "--attribute=origin=depot"]
        landline(port, "topics", "publish", "shop/shipments", *options, text=lines)
    run(BINARY, "wait", "shop/to-kafka", f"--admin=127.0.0.1:{admin_port}", "--timeout-seconds=600")

    consumer = ["org.apache.kafka.tools.consumer.ConsoleConsumer", f"--bootstrap-server={broker}", "--topic=shipments"]
    consumer += ["--from-beginning", f"--max-messages={RECORDS}", "--timeout-ms=600000"]
    consumer += ["--formatter-property=print.key=true", "--formatter-property=print.headers=true"]
    records = [line.split("\t") for line in subprocess.check_output([*JAVA, *consumer], text=True).splitlines() if "\t" in line]
    check_order([(key, int(value)) for _, key, value in records])
    assert {headers for headers, _, _ in records} == {"origin:depot"}, records
    print(f"{len(records)} messages arrived in Kafka, in order for each key, and were acknowledged")


def main(stack: contextlib.ExitStack) -> None:
    download()
    stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory())))
    Path("hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
    port, admin_port = start_landline(stack)
    broker = start_kafka(stack)
    connect = start_connect(stack, broker, port)
    check_sink(broker, port, connect)
    check_source(broker, port, admin_port)


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(cleanup)
