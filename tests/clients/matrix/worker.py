"""A subscriber process of the matrix.

`tests/clients/run --work CLIENT SUBSCRIPTION LIMIT STREAMS DEADLINE` starts one for the project `shop` at PUBSUB_EMULATOR_HOST.
For each number, 0 means the library's default. The process prints `ready`, and then follows the commands on its input: `start`
subscribes, and `stop` ends that once the running jobs are done.

A message's attributes give the number of its `job`, and the `seconds` that it takes. The process prints `run JOB ATTEMPT` when a
handler starts, and `done JOB` just before it acknowledges the job. If the attribute `fails` is present, a partial client prints
`failed JOB` at the first attempt, and lets the message expire.
"""

import os
import signal
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

from support import ROOT, wait_until


class Worker:
    def __init__(self, arguments: list[str], address: str, log: Path, observe: Callable[[list[str]], None]) -> None:
        self.is_ready = False
        self.log = log
        self.observe = observe

        with log.open("a", encoding="utf-8") as errors:
            self.process = subprocess.Popen(
                [ROOT / "tests/clients/run", "--work", *arguments],
                env={**os.environ, "PUBSUB_EMULATOR_HOST": address},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            if line == "ready\n":
                self.is_ready = True
            else:
                self.observe(line.split())

    def wait_until_ready(self) -> None:
        wait_until(lambda: self.is_ready, f"the worker {self.log.stem}", self.log.read_text)

    def send(self, *commands: str) -> None:
        print(*commands, sep="\n", file=self.process.stdin, flush=True)

    def hang(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self.reader.join()

    def close(self) -> None:
        with self.process:
            self.kill()
