"""A running server and the load generator for it."""

import contextlib
import dataclasses
import json
import pathlib
import subprocess
import time
import urllib.request
from typing import Any

from programs import go_program
from servers import BINARY, TICKS, Failed, Process

Report = dict[str, Any]


def cpu_seconds(pid: int | None) -> float:
    """CPU time of a process and its children, running or finished."""
    total = 0.0
    for path in pathlib.Path("/proc").glob("[0-9]*/stat") if pid else ():
        with contextlib.suppress(OSError):
            own, fields = int(path.parent.name), path.read_text().rsplit(")", 1)[1].split()
            if pid in (own, int(fields[1])):
                # The clock of clock_getcpuclockid(3) counts nanoseconds; /proc counts in steps of 10 ms.
                total += time.clock_gettime(~own << 3 | 2) + (int(fields[13]) + int(fields[14])) / TICKS
    return total


@dataclasses.dataclass
class Target:
    server: Process
    directory: pathlib.Path
    broker_pid: int | None = None
    tls: bool = False
    nats: bool = False

    def call(self, method: str, path: str, body: Report) -> None:
        """A REST request in the project of the benchmarks."""
        url = f"http://127.0.0.1:{self.server.port}/v1/projects/bench/{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"}, method=method)
        urllib.request.urlopen(request, timeout=60).close()

    def command(self, load: str, messages: int) -> list[str]:
        """`load` is a scenario followed by its flags. With 0 messages, they must include --seconds."""
        scenario, *flags = load.split()
        scheme = "nats" if self.nats else "https" if self.tls else "http"
        flags += [f"--messages={messages}"] if messages else []
        flags += [f"--endpoint={scheme}://127.0.0.1:{self.server.port}"]
        if self.nats:
            return [str(go_program("tests/bench/nats")), *flags, scenario]
        if self.tls:
            flags += [f"--ca-file={self.directory}/server.pem", f"--key-file={self.directory}/key.json"]
        return [str(BINARY), "bench", scenario, f"--pid={self.server.pid}", *flags]

    def bench(self, load: str, messages: int) -> Report:
        done = subprocess.run(self.command(load, messages), capture_output=True, text=True, timeout=900, check=False)
        if done.returncode:
            raise Failed(f"{load}: {done.stderr.strip()}")
        report = json.loads(done.stdout)
        if report["lost"] or report.get("out_of_order"):
            raise Failed(f"messages were lost or reordered: {report}")
        return report
