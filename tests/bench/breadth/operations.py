"""The commands and the console's pages, on an installation of a given size."""

import concurrent.futures
import dataclasses
import json
import pathlib
import secrets
import statistics
import tempfile
import urllib.request
from collections.abc import Callable

from support import wait_until

from .sample import PROJECT, SUBSCRIPTION, Node, Run, Sample, output_of

# The usual size. Each topic has three subscriptions.
TOPICS = 50
BACKLOG = 10_000
PASSWORD = secrets.token_hex()

PAGES = [
    "/",
    "/topics",
    "/topics/bench/events",
    "/subscriptions",
    "/subscriptions?sort=-backlog",
    "/subscriptions/bench/worker",
    "/subscriptions/bench/worker/messages",
    "/snapshots",
    "/storage",
    "/metrics",
]
# In this order, because the last ones change the backlog.
COMMANDS = [
    "topics list --project=bench --endpoint=API",
    "subscriptions list --project=bench --endpoint=API",
    "apply --file=FILE --dry-run --endpoint=API",
    "diagnose --admin=ADMIN",
    "diagnose bench/worker --admin=ADMIN",
    "diagnose --storage --admin=ADMIN",
    "peek bench/worker --contains=absent --admin=ADMIN",
    "backup --out=ARCHIVE --admin=ADMIN",
    "snapshots create kept --subscription=worker --project=bench --endpoint=API",
    "subscriptions seek worker --time=2100-01-01T00:00:00Z --project=bench --endpoint=API",
    "subscriptions seek worker --snapshot=kept --project=bench --endpoint=API",
    "redrive bench/worker --all --to=bench/other-0 --admin=ADMIN",
]


def title(operation: str) -> str:
    if operation in PAGES:
        return f"Page `{operation}`"
    words = [word for word in operation.split() if not word.startswith(("--project", "--endpoint", "--admin"))]
    return f"`landline {' '.join(words)}`"


@dataclasses.dataclass
class Installation:
    """Measures all operations on one node, because it takes long to fill."""

    factor: int

    def __call__(self, run: Run) -> dict[str, Sample]:
        with tempfile.TemporaryDirectory() as directory:
            password = pathlib.Path(directory, "password")
            password.write_text(PASSWORD, "ascii")
            return self.measure(run, {"PASSWORD": str(password), "ARCHIVE": f"{directory}/backup"})

    def measure(self, run: Run, words: dict[str, str]) -> dict[str, Sample]:
        """`words` has the values of the commands' placeholders."""
        with run.node(ADMIN_PASSWORD_FILE=words["PASSWORD"]) as node:
            words |= {"API": node.address, "ADMIN": node.admin}
            words["FILE"] = self.fill(node)

            samples = {}
            for page in PAGES:
                repeats = [node.measure(1, page_of(node, page)) for _ in range(5)]
                samples[page] = Sample(*map(statistics.median, zip(*map(dataclasses.astuple, repeats), strict=True)))
            for command in COMMANDS:
                samples[command] = node.measure(1, command_of(run, command, words))
            return samples

    def fill(self, node: Node) -> str:
        """Returns the path of a resource file with the same resources."""
        topics = [{"name": f"{PROJECT}/topics/other-{number}"} for number in range(node.run.sized(TOPICS * self.factor))]
        subscriptions = [
            {"name": f"{topic['name'].replace('/topics/', '/subscriptions/')}-{number}", "topic": topic["name"]}
            for topic in topics
            for number in range(3)
        ]
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            for resources in (topics, subscriptions):
                list(pool.map(lambda it: node.target.call("PUT", it["name"].removeprefix(f"{PROJECT}/"), dict(it)), resources))

        backlog = node.run.sized(BACKLOG * self.factor)
        node.create({}, {"name": SUBSCRIPTION})
        node.load("publish", backlog)

        def is_sampled() -> bool:
            return backlog in json.loads(fetch(node, "/api/v1/history"))["backlog_messages"]

        wait_until(is_sampled, "a sample of the backlog", seconds=120, interval=0.2, ignoring=OSError)

        file = node.target.directory / "resources.json"
        file.write_text(json.dumps({"topics": topics, "subscriptions": subscriptions}), "utf-8")
        return str(file)


def fetch(node: Node, path: str) -> bytes:
    request = urllib.request.Request(f"http://{node.admin}{path}", headers={"Authorization": f"Bearer {PASSWORD}"})
    with urllib.request.urlopen(request, timeout=120) as response:
        return response.read()


def page_of(node: Node, path: str) -> Callable[[], None]:
    def load() -> None:
        fetch(node, path)

    return load


def command_of(run: Run, command: str, words: dict[str, str]) -> Callable[[], None]:
    command = command.replace("--admin=ADMIN", "--admin=ADMIN --password-file=PASSWORD")
    arguments = ["=".join(words.get(part, part) for part in word.split("=")) for word in command.split()]

    def execute() -> None:
        # `diagnose` reports that the backlog has no consumer.
        output_of([str(run.binary), *arguments], (0, 2) if arguments[0] == "diagnose" else (0,))

    return execute
