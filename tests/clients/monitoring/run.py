"""Reads backlogs with unmodified programs that were written for Cloud Monitoring, from a node with TLS and AUTH=enforce.

    run.py GO_PROGRAMS_DIRECTORY

They use Google's host names, so everything runs in a network namespace that has only loopback. Except for Celery, which also
publishes, their only role is roles/monitoring.viewer.
"""

import json
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from isolation import SECURITY, application_environment, create_certificates, isolate, keys, resolving, run
from support import BINARY, Node, accepts, fetch, free_port, wait_until

APPLICATIONS = [sys.executable, "-B", str(Path(__file__).resolve().with_name("applications.py"))]
NAMES = ["pubsub.googleapis.com", "monitoring.googleapis.com"]
KEY_OPTIONS = ["--project=shop", "--endpoint=https://pubsub.googleapis.com"]
READER = "reader@shop.example"


def create_credentials() -> None:
    create_certificates(NAMES)
    keys("create", "--out=key.json", *KEY_OPTIONS)
    run(BINARY, "keys", "create", "--out=reader.json", f"--email={READER}", "--set=AUTH_KEYS_FILE=keys.json", *KEY_OPTIONS)

    binding = {"role": "roles/monitoring.viewer", "members": [f"serviceAccount:{READER}"]}
    Path("policy.json").write_text(json.dumps({"projects": {"shop": [binding]}}))


def reader_environment(library: str) -> dict[str, str]:
    return application_environment(library) | {"GOOGLE_APPLICATION_CREDENTIALS": "reader.json"}


def expect(name: str, command: list[str], environment: dict[str, str], expected: list[str]) -> None:
    """Runs a program until it prints these lines. They can take one sample to appear; an error fails at once."""
    printed: list[str] = []

    def is_current() -> bool:
        printed[:] = run(*command, environment=environment).splitlines()
        return printed == expected

    wait_until(is_current, f"{name} to print {expected}", lambda: printed, seconds=60, interval=2)
    print(f"{name}: {', '.join(printed)}", flush=True)


def check_exporter(program: str) -> None:
    port = free_port()
    options = ["--google.project-ids=shop", "--monitoring.metrics-prefixes=pubsub.googleapis.com/", "--log.level=warn"]

    with subprocess.Popen([program, f"--web.listen-address=127.0.0.1:{port}", *options], env=reader_environment("go")) as process:
        try:
            wait_until(lambda: accepts(port), "the exporter")
            url = f"http://127.0.0.1:{port}/metrics"
            wait_until(lambda: b"_ack_message_count{" in fetch(url), "the first minute of the counts", interval=5)
            lines = fetch(url).decode().splitlines()
        finally:
            process.kill()

    prefix = "stackdriver_pubsub_subscription_pubsub_googleapis_com_subscription_"
    backlog = prefix + 'num_undelivered_messages{project_id="shop",subscription_id="billing",unit="1"} 7 '
    metrics = {line.partition("{")[0] for line in lines if line.startswith("stackdriver_pubsub_")}

    assert 'stackdriver_monitoring_last_scrape_error{project_id="shop"} 0' in lines, lines
    assert any(line.startswith(backlog) for line in lines) and len(metrics) == 11, lines
    print(f"stackdriver_exporter: {len(metrics)} metrics, {backlog}", flush=True)


def main() -> None:
    [programs] = [Path(argument).resolve() for argument in isolate()]

    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        create_credentials()
        settings = SECURITY | {"BROKER_URL": "memory:", "PORT": "443", "AUTH_POLICY_FILE": "policy.json"}
        settings["ADMIN_ADDRESS"] = f"127.0.0.1:{free_port()}"

        with resolving(NAMES), Node(settings, Path("node.log")):
            run(*APPLICATIONS, "traffic", environment=application_environment("python"))

            expected = ["audit 10", "billing 7", "global 8.5", "descriptors 11", "write denied"]
            expect("Python", [*APPLICATIONS, "python"], reader_environment("python"), expected)
            expected = ["backlog 7", "acknowledged 3", "descriptor GAUGE INT64 By"]
            expect("Go", [str(programs / "backlog")], reader_environment("go"), expected)
            check_exporter(str(programs / "stackdriver_exporter"))

            length = run(*APPLICATIONS, "celery", environment=application_environment("python")).strip()
            assert length == "length 5", length
            print(f"Celery: {length}")


if __name__ == "__main__":
    main()
