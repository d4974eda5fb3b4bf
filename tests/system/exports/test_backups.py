"""Backups to SeaweedFS, and their encryption against the `age` command."""

import os
import re
import subprocess
import tempfile
import threading
import unittest
import urllib.request
from base64 import b64decode, b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from deployment import SeaweedFS
from support import BINARY, ROOT, Node, fetch, free_port, wait_until
from support.loopback import WITHOUT_PROXY

SAMPLE = ROOT / "tests/formats/archive-1.backup"
OLD = "landline-20200101T000000Z.backup"


class Backups(unittest.TestCase):
    directory: Path
    s3: SeaweedFS
    node: Node
    payloads: list[bytes]

    @classmethod
    def setUpClass(cls) -> None:
        cls.directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="landline-backups-")))
        cls.s3 = SeaweedFS(cls.directory / "s3")
        cls.addClassCleanup(cls.s3.kill)
        cls.s3.create_bucket()
        cls.s3.write_backup_file(cls.directory / "s3.yaml")

        password = cls.directory / "password"
        password.write_text("correct horse battery", encoding="ascii")
        settings = {"BROKER_URL": "memory:", "ADMIN_ADDRESS": f"127.0.0.1:{free_port()}", "ADMIN_PASSWORD_FILE": password}
        cls.node = cls.enterClassContext(Node(settings, cls.directory / "node.log"))
        wait_until(cls.node.is_ready, "the node", cls.node.output)

        # More than one part of an upload, and one range of a download.
        cls.payloads = [os.urandom(1 << 20) for _ in range(9)]
        cls.node.call("PUT", "topics/orders", {})
        cls.node.call("PUT", "subscriptions/billing", {"topic": "projects/shop/topics/orders", "ackDeadlineSeconds": 600})
        for payload in cls.payloads:
            cls.node.call("POST", "topics/orders:publish", {"messages": [{"data": b64encode(payload).decode()}]})

        for key in ("first", "second", "wrong"):
            cls.tool(f"age-keygen -o {key}.key")
        cls.tool(f"{BINARY} restore {SAMPLE} --set BROKER_URL=embedded:sample")

    @classmethod
    def tool(cls, command: str, stdin: bytes = b"") -> bytes:
        return subprocess.run(command.split(), input=stdin, cwd=cls.directory, check=True, capture_output=True).stdout

    def landline(self, arguments: str, status: int = 0) -> str:
        if "s3://" in arguments and "--s3-file" not in arguments:
            arguments += " --s3-file s3.yaml"

        result = subprocess.run([BINARY, *arguments.split()], cwd=self.directory, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, status, result.stderr)
        return result.stderr

    @property
    def online(self) -> str:
        return f"--admin {self.node.admin} --password-file password"

    def recipient(self, key: str) -> str:
        return "--recipient " + self.tool(f"age-keygen -y {key}.key").decode().strip()

    def put(self, name: str, content: bytes = b"other") -> None:
        url = f"http://127.0.0.1:{self.s3.ports['filer.port']}/buckets/lake/{name}"
        WITHOUT_PROXY.open(urllib.request.Request(url, content, method="PUT"), timeout=60).close()

    def test_a_large_archive_goes_to_s3_and_back(self) -> None:
        self.landline(f"backup {self.online} --out s3://lake/large")
        self.landline(f"restore s3://lake/large --only shop/billing --as copy {self.online}")

        received: list[bytes] = []
        while len(received) < len(self.payloads):
            pulled = self.node.call("POST", "subscriptions/copy:pull", {"maxMessages": 10})["receivedMessages"]
            received += [b64decode(item["message"]["data"]) for item in pulled]
        self.assertTrue(received == self.payloads)

    def test_each_recipient_decrypts_an_archive(self) -> None:
        recipients = f"{self.recipient('first')} {self.recipient('second')}"
        report = self.landline(f"backup --set BROKER_URL=embedded:sample --out-dir s3://lake/sealed/ {recipients}")
        [(summary, url)] = re.findall(r"Saved (.*) from .* to (s3://lake/sealed/landline-\w+\.backup\.age)\n", report)

        self.tool("age --decrypt -i first.key -o opened", self.s3.files("sealed/landline-")[0])
        self.assertIn(summary, self.landline("restore opened --dry-run"))

        # As PowerShell saves it.
        key = (self.directory / "second.key").read_text(encoding="ascii")
        (self.directory / "saved.key").write_text(key.replace("\n", " \r\n"), encoding="utf-16")
        self.assertIn(summary, self.landline(f"restore {url} --identity-file saved.key --set BROKER_URL=embedded:restored"))

    def test_a_wrong_key_or_a_corrupt_archive_changes_nothing(self) -> None:
        sealed = self.tool(f"age {self.recipient('first')} {SAMPLE}")
        self.put("good", sealed)
        self.put("short", sealed[:-1])
        self.put("flipped", sealed[:-1] + bytes([sealed[-1] ^ 1]))
        self.landline("restore s3://lake/good --identity-file first.key --dry-run")

        for arguments, reason in [
            ("good", "is encrypted"),
            ("good --identity-file wrong.key", "no key in --identity-file"),
            ("good --identity-file password", "line 1"),
            ("short --identity-file first.key", "corrupt or truncated"),
            ("flipped --identity-file first.key", "corrupt or truncated"),
            ("missing", "404"),
        ]:
            for target in ("--set BROKER_URL=embedded:untouched", f"--only shop --as untouched {self.online}"):
                self.assertIn(reason, self.landline(f"restore s3://lake/{arguments} {target}", 1))

        self.assertFalse((self.directory / "untouched").exists())
        self.assertEqual(self.node.call("GET", "/v1/projects/untouched/topics"), {})

    def test_a_private_key_in_the_wrong_place_is_not_printed(self) -> None:
        key = (self.directory / "first.key").read_text(encoding="ascii").split()[-1]
        for arguments in (f"backup {self.online} --out - --recipient", f"restore {SAMPLE} --identity-file"):
            self.assertNotIn(key, self.landline(f"{arguments} {key}", 1))

    def test_keep_deletes_only_the_oldest_archives_of_its_prefix(self) -> None:
        backup = "backup --set BROKER_URL=embedded:sample --out-dir s3://lake/keep"
        self.landline(backup.replace("/keep", "/first"))
        tag, archive = (name.removeprefix("first/") for name in sorted(self.s3.names("first/")))

        newer, untagged = "landline-20210101T000000Z.backup", "landline-20190101T000000Z.backup"
        kept = {f"keep/{OLD}.txt", f"keep/inner/{OLD}", f"keep2/{OLD}", f"keep/{untagged}"}
        kept |= {f"keep/{newer}", f"keep/{tag.replace(archive, newer)}"}
        expired = [f"keep/{name}" for old in (OLD, f"{OLD}.age") for name in (old, tag.replace(archive, old))]
        for name in (*kept, *expired):
            self.put(name)

        report = self.landline(f"{backup} --keep 2")
        new = report.split("s3://lake/keep/")[1].split()[0]
        self.assertEqual(set(self.s3.names("keep")), kept | {f"keep/{new}", f"keep/{tag.replace(archive, new)}"})
        self.assertIn(untagged, report)

    def test_a_failed_backup_leaves_nothing_and_deletes_nothing(self) -> None:
        self.put(f"failed/{OLD}")
        archive = self.tool(f"{BINARY} backup {self.online} --out -")

        class FailingPeer(BaseHTTPRequestHandler):
            """A node that stops before the end of an archive, and a store that accepts no part of an upload."""

            def respond(self, status: int, body: bytes = b"") -> None:
                requests.append(self.command)
                self.rfile.read(int(self.headers["Content-Length"] or 0))
                self.send_response_only(status)
                self.end_headers()
                self.wfile.write(body)

            def do_GET(self) -> None:
                self.respond(200, archive[:-1])

            def do_POST(self) -> None:
                self.respond(200, b"<Result><UploadId>1</UploadId></Result>")

            def do_PUT(self) -> None:
                self.respond(403, b"<Error><Code>QuotaExceeded</Code></Error>")

            def do_DELETE(self) -> None:
                self.respond(204)

        requests: list[str] = []
        peer = self.enterContext(HTTPServer(("127.0.0.1", 0), FailingPeer))
        threading.Thread(target=peer.serve_forever).start()
        self.addCleanup(peer.shutdown)
        address = f"http://127.0.0.1:{peer.server_port}"
        backup = "backup --out-dir s3://lake/failed --keep 1"

        self.assertIn("truncated", self.landline(f"{backup} --admin {address}", 1))
        self.assertEqual(self.s3.names("failed/"), [f"failed/{OLD}"])
        self.assertNotIn(b"failed/", fetch(f"{self.s3.url}/lake?uploads"))

        requests.clear()
        self.s3.write_backup_file(self.directory / "full.yaml", address)
        self.assertIn("QuotaExceeded", self.landline(f"{backup} --set BROKER_URL=embedded:sample --s3-file full.yaml", 1))
        self.assertEqual(requests, ["POST", "PUT", "DELETE"])
