"""Nodes and export destinations on loopback. LANDLINE_BINARY names the binary, and `weed` must be on the PATH."""

import base64
import contextlib
import json
import subprocess
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from support import Node, Postgres, fetch, free_port, wait_until
from support.loopback import WITHOUT_PROXY

Json = dict[str, Any]
PROJECT = "projects/shop"


class SeaweedFS:
    """An S3 server with the bucket `lake`. The key for exports can only write, and anyone can read.

    It also serves TLS with a self-signed certificate, and virtual-hosted addresses under `s3.test`. Only the S3 API listens
    on `host`.
    """

    def __init__(self, directory: Path, host: str = "127.0.0.1") -> None:
        self.directory = directory
        self.host = host
        directory.mkdir()
        self.ports = {
            f"{service}.port{protocol}": free_port()
            for service in ("master", "volume", "filer", "s3")
            for protocol in ("", ".grpc")
        }
        self.url = f"http://{host}:{self.ports['s3.port']}"
        self.ports["s3.port.https"] = free_port()
        self.tls_url, self.certificate = f"https://{host}:{self.ports['s3.port.https']}", directory / "crt"
        request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=store -addext subjectAltName=IP:{host} -keyout key -out crt"
        subprocess.run(["openssl", *request.split()], cwd=directory, check=True, capture_output=True)
        identities = [
            {"name": "landline", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Write"]},
            {
                "name": "backups",
                "credentials": [{"accessKey": "backups", "secretKey": "backups"}],
                "actions": ["Read", "List", "Write"],
            },
            {"name": "anonymous", "actions": ["Read", "List"]},
        ]
        (directory / "s3.json").write_text(json.dumps({"identities": identities}), encoding="ascii")
        self.start()

    def start(self) -> None:
        options = {
            "dir": self.directory,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.telemetry": "false",
            "master.volumeSizeLimitMB": 64,
            "volume.max": 100,
            "volume.preStopSeconds": 0,
            "s3": "true",
            "s3.ip.bind": self.host,
            "s3.config": self.directory / "s3.json",
            "s3.cert.file": self.certificate,
            "s3.key.file": self.directory / "key",
            "s3.domainName": "s3.test",
            "s3.port.iceberg": 0,
            **self.ports,
        }
        with (self.directory / "log").open("a") as log:
            command = ["weed", "server", *(f"-{name}={value}" for name, value in options.items())]
            self.process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def create_bucket(self) -> None:
        def is_ready() -> bool:
            url = f"http://127.0.0.1:{self.ports['filer.port']}/buckets/lake/"
            with contextlib.suppress(urllib.error.HTTPError):
                WITHOUT_PROXY.open(urllib.request.Request(url, method="POST"), timeout=60).close()
            return self.names("") == []

        wait_until(is_ready, "the bucket", ignoring=OSError)

    def write_backup_file(self, path: Path, endpoint: str = "") -> None:
        """Writes an --s3-file, as an editor on Windows would."""
        key = self.directory / "backups"
        key.write_text("backups\n", encoding="ascii")

        lines = ["# The store", f"endpoint: {endpoint or self.tls_url}", f"ca_file: {self.certificate}"]
        lines += [f"access_key_id_file: {key}", f"secret_access_key_file: {key}"]
        path.write_text("\r\n".join(lines), encoding="utf-8-sig")

    def names(self, prefix: str) -> list[str]:
        names: list[str] = []
        while True:
            query = urllib.parse.urlencode({"prefix": prefix, "marker": names[-1] if names else ""})
            page = ElementTree.fromstring(fetch(f"{self.url}/lake?{query}"))
            names += [key.text or "" for key in page.iterfind("{*}Contents/{*}Key")]
            if page.findtext("{*}IsTruncated") != "true":
                return names

    def files(self, prefix: str) -> list[bytes]:
        return [fetch(f"{self.url}/lake/{urllib.parse.quote(name)}") for name in self.names(prefix)]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Destinations(contextlib.ExitStack):
    """Maps the bucket `archive` to a directory, `lake` to S3, and the dataset `shop.sales` to PostgreSQL."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="landline-exports-")))
        self.archive, self.file = self.directory / "archive", self.directory / "exports.json"
        self.archive.mkdir()
        self.s3 = SeaweedFS(self.directory / "s3")
        self.callback(self.s3.kill)
        self.database = Postgres(free_port(), self.directory / "postgres.log")
        self.callback(self.database.kill)
        for key in ("id", "secret", "wrong"):
            (self.directory / key).write_text(f"{key}\r\n", encoding="ascii")
        s3 = {
            "url": "s3://lake/base",
            "endpoint": self.s3.tls_url,
            "ca_file": str(self.s3.certificate),
            "access_key_id_file": str(self.directory / "id"),
            "secret_access_key_file": str(self.directory / "secret"),
            "projects": ["shop"],
        }
        buckets = {
            "archive": {"url": self.archive.as_uri(), "projects": ["shop"]},
            "lake": s3,
            "encrypted": s3 | {"server_side_encryption": "AES256"},
            "hosted": s3 | {"endpoint": "http://s3.test", "addressing": "virtual_hosted"},
            "missing": s3 | {"url": "s3://missing"},
            "denied": s3 | {"secret_access_key_file": str(self.directory / "wrong")},
        }
        datasets = {"shop.sales": {"url": self.database.url, "projects": ["shop"]}}
        self.file.write_text(json.dumps({"buckets": buckets, "datasets": datasets}), encoding="utf-8")


class Exporter(Node):
    def __init__(self, broker_url: str, exports_file: Path) -> None:
        settings = {"BROKER_URL": broker_url, "EXPORTS_FILE": exports_file, "ADMIN_ADDRESS": f"127.0.0.1:{free_port()}"}
        super().__init__(settings, exports_file.with_name("nodes.log"))

    def start(self) -> None:
        super().start()
        wait_until(self.is_ready, "the node", self.output)

    def subscribe(self, name: str, topic: str, settings: Json) -> Json:
        return self.call("PUT", f"subscriptions/{name}", {"topic": f"{PROJECT}/topics/{topic}", **settings})

    def publish(self, topic: str, payloads: Iterable[bytes], **fields: object) -> list[str]:
        messages = [{"data": base64.b64encode(data).decode(), **fields} for data in payloads]
        return self.call("POST", f"topics/{topic}:publish", {"messages": messages})["messageIds"]

    def backlog(self, name: str) -> Json:
        return json.loads(fetch(f"{self.admin}/api/v1/subscriptions/shop/{name}/diagnosis"))["backlog"]

    def wait_until_drained(self, name: str) -> None:
        wait_until(lambda: self.backlog(name)["messages"] == 0, f"{name} to drain", ignoring=OSError)

    def wait_for_state(self, name: str, state: str) -> None:
        wait_until(lambda: self.call("GET", f"subscriptions/{name}")["state"] == state, f"{name} to be {state}", ignoring=OSError)
