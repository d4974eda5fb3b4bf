"""The push endpoint of the benchmarks, and the loads that send to it."""

import base64
import contextlib
import json
import pathlib
import re
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from typing import Any

from programs import go_program
from servers import Process

from .target import Target

MESSAGE_BYTES = 1000
TOPIC = "projects/bench/topics/pushed"


class Endpoint(Process):
    """Holds all requests until it is opened, so that a backlog can be published first."""

    def __init__(self, delay_ms: int) -> None:
        super().__init__([str(go_program("tests/bench/tools/endpoint")), "-port=PORT", f"-delay={delay_ms}ms"])
        self.url = f"http://127.0.0.1:{self.port}/push"

    def get(self, path: str) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/{path}", timeout=300) as response:
            return json.load(response)


@contextlib.contextmanager
def serve(delay_ms: int = 0) -> Iterator[Endpoint]:
    endpoint = Endpoint(delay_ms)
    try:
        yield endpoint
    finally:
        endpoint.kill()


def create_backlog(target: Target, endpoint: Endpoint, messages: int, subscriptions: int = 1, keys: int = 0) -> None:
    """Gives each push subscription this many messages."""
    target.call("PUT", "topics/pushed", {})
    config = {"topic": TOPIC, "ackDeadlineSeconds": 600, "pushConfig": {"pushEndpoint": endpoint.url}}
    for number in range(subscriptions):
        target.call("PUT", f"subscriptions/pushed-{number}", config | {"enableMessageOrdering": keys > 0})
    if not keys:
        target.bench(f"publish --topic={TOPIC} --bytes={MESSAGE_BYTES} --connections=1", messages)
        return
    data = base64.b64encode(bytes(MESSAGE_BYTES)).decode()
    for first in range(0, messages, 1000):
        batch = [{"data": data, "orderingKey": str(number % keys)} for number in range(first, min(first + 1000, messages))]
        target.call("POST", "topics/pushed:publish", {"messages": batch})


def wrk(endpoint: Endpoint, connections: int, seconds: int) -> float:
    """Requests per second with a body of the size of a push."""
    endpoint.get("open")
    with tempfile.TemporaryDirectory() as directory:
        script = pathlib.Path(directory, "post.lua")
        script.write_text(f'wrk.method = "POST"\nwrk.body = string.rep("x", {MESSAGE_BYTES * 4 // 3 + 220})\n')
        command = ["wrk", "--threads=1", f"--connections={connections}", f"--duration={seconds}", f"--script={script}"]
        output = subprocess.check_output([*command, endpoint.url], text=True)
    return float(re.findall(r"Requests/sec: +(\S+)", output)[0])
