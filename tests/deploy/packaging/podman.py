"""Podman with its own storage and a base image from debootstrap, so that no registry is needed.

Containers share a network namespace that has only loopback. Builds use the machine's network, to install Debian packages.
"""

import contextlib
import json
import os
import subprocess
import tarfile
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

DEBIAN = "localhost/debian"
# Podman's defaults exceed the hard limits of some machines.
LIMITS = ["--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"]


def run(*command: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
    """The standard output of the result includes standard error."""
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1200, check=False
    )
    assert result.returncode == 0 or not check, f"{command}:\n{result.stdout}"
    return result


def unpack(archive: Path, directory: Path) -> Path:
    with tarfile.open(archive) as content:
        content.extractall(directory)
    return directory / archive.name.removesuffix(".tar.gz")


class Podman:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        # These also work inside a container, and without systemd.
        self.command = ["podman", "--runtime=runc", "--storage-driver=vfs", "--cgroup-manager=cgroupfs", "--events-backend=none"]
        self.command += [f"--{name}={self.directory / name}" for name in ("root", "runroot", "tmpdir")]
        self.network = f"landline-{uuid.uuid4().hex[:8]}"
        run("ip", "netns", "add", self.network)
        stack.callback(run, "ip", "netns", "delete", self.network)
        run("ip", "-netns", self.network, "link", "set", "lo", "up")
        self("import", os.environ["LANDLINE_DEBIAN_TAR"], DEBIAN)

    def __call__(self, *arguments: str | Path) -> str:
        return run(*self.command, *arguments).stdout.strip()

    def build(self, tag: str, *arguments: str | Path) -> None:
        # The OCI format has no HEALTHCHECK.
        self("build", "--format=docker", "--pull=never", "--layers=false", "--network=host", *LIMITS, f"--tag={tag}", *arguments)

    def derive(self, tag: str, dockerfile: str) -> None:
        context = Path(tempfile.mkdtemp(dir=self.directory))
        (context / "Dockerfile").write_text(dockerfile)
        self.build(tag, context)

    @contextlib.contextmanager
    def container(self, *arguments: str) -> Iterator["Container"]:
        name = uuid.uuid4().hex
        options = [f"--name={name}", "--pull=never", f"--network=ns:/run/netns/{self.network}", "--log-driver=k8s-file", *LIMITS]
        try:
            self("run", "--detach", *options, *arguments)
            yield Container(self, name)
        finally:
            self("rm", "--force", "--ignore", "--time=0", "--volumes", name)

    def curl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run(
            "ip", "netns", "exec", self.network, "curl", "-sS", "--fail-with-body", "--noproxy", "*", *arguments, check=False
        )

    def api(self, method: str, path: str, body: dict) -> dict:
        result = self.curl("-X", method, f"http://127.0.0.1:8085/v1/projects/shop/{path}", "-d", json.dumps(body))
        assert result.returncode == 0, result.stdout
        return json.loads(result.stdout)

    def publish(self) -> None:
        """Creates a topic and a subscription, and publishes one message. The transform makes the node start a worker process."""
        function = {"functionName": "mark", "code": "function mark(m) { m.data += '!'; return m; }"}
        self.api("PUT", "topics/orders", {"messageTransforms": [{"javascriptUdf": function}]})
        self.api("PUT", "subscriptions/billing", {"topic": "projects/shop/topics/orders"})
        self.api("POST", "topics/orders:publish", {"messages": [{"data": "aGVsbG8="}]})

    def consume(self) -> None:
        """Pulls and acknowledges that message."""
        [received] = self.api("POST", "subscriptions/billing:pull", {"maxMessages": 10})["receivedMessages"]
        assert received["message"]["data"] == "aGVsbG8h", received
        self.api("POST", "subscriptions/billing:acknowledge", {"ackIds": [received["ackId"]]})


class Container:
    def __init__(self, podman: Podman, name: str) -> None:
        self.podman, self.name = podman, name

    def execute(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run(*self.podman.command, "exec", self.name, *command, check=check)

    def log(self) -> str:
        return self.podman("logs", self.name)

    def healthy(self) -> bool:
        return run(*self.podman.command, "healthcheck", "run", self.name, check=False).returncode == 0

    def terminate(self) -> int:
        """Sends the image's stop signal, and returns the exit status."""
        self.podman("stop", "--time=90", self.name)
        return int(self.podman("wait", self.name))
