"""A Redis server on loopback, for all tests and benchmarks in Python. LANDLINE_TEST_REDIS names another server binary."""

import os
import pathlib
import socket
import subprocess

from .loopback import free_port
from .waiting import wait_until


def documented_permissions() -> list[str]:
    """The ACL rules that the manual gives for a node's user."""
    manual = pathlib.Path(__file__).parents[2] / "docs/operating/redis.md"
    return next(line for line in manual.read_text(encoding="utf-8").splitlines() if line.startswith("~gcp.*")).split()


class RedisProcess:
    """A Redis server that syncs every write, or a Sentinel with the given configuration, in a new directory under `folder`."""

    def __init__(self, folder: pathlib.Path, options: list[str], sentinel: str = "") -> None:
        self.port = free_port()
        self.folder = folder / f"redis-{self.port}"
        self.folder.mkdir(parents=True)
        self.command = [os.environ.get("LANDLINE_TEST_REDIS", "redis-server")]
        if sentinel:
            # Sentinel keeps its state in its configuration, which has to be a file.
            config = self.folder / "sentinel.conf"
            config.write_text(sentinel, encoding="utf-8")
            self.command += [str(config), "--sentinel"]
        else:
            self.command += ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"]
        self.command += ["--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.folder)]
        self.start(options)

    def start(self, options: list[str]) -> None:
        log = self.folder / "log"
        with log.open("a", encoding="utf-8") as file:
            self.process = subprocess.Popen([*self.command, *options], stdout=file, stderr=file)
        # A server that is still loading its data does not respond with PONG.
        wait_until(lambda: "PONG" in self.ask("PING") or self.process.poll() is not None, "Redis")
        if self.process.poll() is not None:
            raise RuntimeError(f"Redis did not start: {log.read_text(encoding='utf-8')}")

    def ask(self, *words: str) -> str:
        """The raw response to a command, or nothing if the server is unreachable."""
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=5) as connection:
                parts = "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
                # The response to a trailing PING marks the end.
                connection.sendall(f"*{len(words)}\r\n{parts}*1\r\n$4\r\nPING\r\n".encode())
                answer = b""
                while not answer.endswith(b"+PONG\r\n") and b"-LOADING" not in answer:
                    if not (part := connection.recv(1 << 16)):
                        break
                    answer += part
                return answer.decode()
        except OSError:
            return ""

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
