"""The binary under test, which LANDLINE_BINARY selects, and nodes started from it."""

import json
import os
import select
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Self

from .loopback import fetch, free_port, http_status

ROOT = Path(__file__).resolve().parents[2]
BINARY = str(Path(os.environ.get("LANDLINE_BINARY") or ROOT / "target/debug/landline").resolve())
PREFIX = "CONNECTORS_GCP_"
TIMEOUT_SECONDS = 120


class Node:
    """A running node. By default it listens on a free loopback port, has no admin endpoint and logs to standard error.

    The names in `settings` may omit the CONNECTORS_GCP_ prefix. They override `environment`.
    """

    def __init__(
        self,
        settings: Mapping[str, object],
        log: Path | None = None,
        command: Sequence[str | Path] = (BINARY,),
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self.settings = {"BIND": "127.0.0.1", "PORT": str(free_port()), "ADMIN_ADDRESS": ""}
        self.settings |= {name.removeprefix(PREFIX): str(value) for name, value in settings.items()}
        self.log = log
        self.command = command
        self.environment = environment
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    @property
    def port(self) -> int:
        return int(self.settings["PORT"])

    @property
    def address(self) -> str:
        return f"{self.settings['BIND']}:{self.port}"

    @property
    def admin(self) -> str:
        """The URL of the admin endpoint."""
        return f"http://{self.settings['ADMIN_ADDRESS']}"

    def start(self) -> None:
        """Starts the process and waits until it listens. A node keeps its port when it is started again."""
        environment = {**self.environment, **{PREFIX + name: value for name, value in self.settings.items()}}
        with self.log.open("a", encoding="utf-8") if self.log else nullcontext() as log:
            self.process = subprocess.Popen(self.command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)

        assert self.process.stdout
        readable, _, _ = select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)
        line = self.process.stdout.readline() if readable else ""
        if not line.startswith("landline listening on "):
            self.stop(signal.SIGKILL)
            raise RuntimeError(f"the node did not start: {line}{self.output()}")
        self.settings["PORT"] = line.strip().rsplit(":", 1)[1]

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Returns the exit status."""
        self.process.send_signal(how)
        status = self.process.wait(TIMEOUT_SECONDS)
        assert self.process.stdout
        self.process.stdout.close()
        return status

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8") if self.log else ""

    def is_ready(self) -> bool:
        return http_status(f"{self.admin}/readyz") == 200

    def call(self, method: str, path: str, body: dict | None = None) -> dict[str, Any]:
        """Makes a REST request. A relative path is in the project `shop`."""
        path = path if path.startswith("/") else f"/v1/projects/shop/{path}"
        return json.loads(fetch(f"http://{self.address}{path}", method, body))
