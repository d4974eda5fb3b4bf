"""One node with a broker of its own."""

import base64
import contextlib
import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from support import BINARY, Postgres, RedisProcess, accepts, free_port, http_status, wait_until
from support.loopback import WITHOUT_PROXY


class Installation:
    """Its name is also its project and its job in Prometheus."""

    def __init__(self, name: str, broker: str, parent: Path, cleanup: contextlib.ExitStack) -> None:
        self.name = name
        self.broker = broker
        self.directory = parent / name
        self.data = self.directory / "data"
        self.data.mkdir(parents=True)
        self.broker_process = cleanup.enter_context(contextlib.ExitStack())
        self.node_process = cleanup.enter_context(contextlib.ExitStack())

        url = self.start_broker()
        password = self.directory / "password"
        password.write_text("a password for tests", encoding="utf-8")
        self.port = free_port()
        self.admin = f"127.0.0.1:{free_port()}"
        self.settings = {"BROKER_URL": url, "PORT": str(self.port), "ADMIN_ADDRESS": self.admin}
        self.settings["ADMIN_PASSWORD_FILE"] = str(password)

    def start_broker(self) -> str:
        if self.broker == "redis":
            self.redis = RedisProcess(self.directory, [])
            self.broker_process.callback(self.redis.kill)
            return f"redis://127.0.0.1:{self.redis.port}"

        if self.broker == "postgres":
            postgres = Postgres(free_port(), self.directory / "postgres.log", ("shared_buffers=16MB",))
            self.broker_process.callback(postgres.kill)
            return postgres.url

        return f"embedded:{self.data}"

    def command(self, *arguments: str) -> list[str]:
        return [BINARY, *arguments, *(f"--set={name}={value}" for name, value in self.settings.items())]

    def start(self, wrapper: Sequence[str] = ()) -> None:
        log = self.directory / "node.log"
        with log.open("ab") as output:
            self.node = subprocess.Popen([*wrapper, *self.command("serve")], stdout=output, stderr=output, start_new_session=True)
        self.node_process.callback(self.node.wait)
        self.node_process.callback(os.killpg, self.node.pid, signal.SIGKILL)
        wait_until(self.is_ready, self.name, log.read_text)

    def is_ready(self) -> bool:
        return http_status(f"http://{self.admin}/readyz") == 200 and accepts(self.port)

    def call(self, method: str, path: str, **fields: object) -> dict[str, Any]:
        """Returns the body of the response, also if it is an error."""
        url = f"http://127.0.0.1:{self.port}/v1/projects/{self.name}/{path}"
        request = urllib.request.Request(url, json.dumps(fields).encode(), {"content-type": "application/json"}, method=method)
        try:
            with WITHOUT_PROXY.open(request, timeout=120) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            return json.load(error)

    def subscribe(self, subscription: str, **fields: object) -> None:
        self.call("PUT", "topics/orders")
        created = self.call("PUT", f"subscriptions/{subscription}", topic=f"projects/{self.name}/topics/orders", **fields)
        assert "error" not in created, created

    def publish(self, data: bytes = b"an order") -> dict[str, Any]:
        return self.call("POST", "topics/orders:publish", messages=[{"data": base64.b64encode(data).decode()}])

    def pull(self, subscription: str) -> list[str]:
        response = self.call("POST", f"subscriptions/{subscription}:pull", maxMessages=10, returnImmediately=True)
        return [received["ackId"] for received in response.get("receivedMessages", [])]

    def back_up(self, wrapper: Sequence[str] = ()) -> bool:
        command = self.command("backup", f"--admin=http://{self.admin}", f"--out-dir={self.directory}")
        return subprocess.run([*wrapper, *command], capture_output=True, check=False).returncode == 0

    def diagnose(self) -> tuple[int, str]:
        """The exit code and the output."""
        command = self.command("diagnose", f"--admin=http://{self.admin}")
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
        return done.returncode, done.stdout
