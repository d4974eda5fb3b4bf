"""Runs the manual's examples from their own text. Only port numbers are replaced, so that a running node is not affected."""

import contextlib
import http.server
import json
import os
import pathlib
import re
import signal
import subprocess
import tempfile
import threading
import unittest

from pages import ROOT, code_blocks
from support import BINARY, free_port

PORTS = ["8085", "8086", "9090", "9091", "6379", "6380"]
TIMEOUT_SECONDS = 180
# Stands in for the package and systemd, under the current directory. tests/deploy/packaging runs the guide with the real ones.
HOST = r"""
HOST=localhost PACKAGE=
export LANDLINE_CONFIG=etc/landline/landline.yaml
sudo() { "$@"; }
apt-get() { mkdir -p etc/landline etc/systemd/system var/lib/landline-backup; }
install() { local words=${*#/}; command install ${words/-o landline/}; }
systemctl() {
    sed -i -E "s#/(etc|var)/#$PWD&#g; s/0\.0\.0\.0/127.0.0.1/; s/80[8]5/8085/; s/90[9]0/9090/; s/90[9]1/9091/" \
        $LANDLINE_CONFIG etc/systemd/system/* connection.sh
    landline serve 2>node.log &
}
"""
GIT = """
export GIT_AUTHOR_NAME=test GIT_COMMITTER_NAME=test EMAIL=test@shop.example
REPOSITORY=$PWD/origin
git init --bare origin
printf '%s\\n' /origin /etc /var /output /node.log >>.gitignore
"""


def in_another_terminal(serve: str) -> str:
    return f"{serve.strip()} &\nuntil landline healthcheck; do sleep 0.2; done"


def without_message_ids(output: str) -> str:
    return re.sub(r"\d{16}", "ID", output)


def without_varying_fields(output: str) -> str:
    """Masks times, the IDs of changes, and backlog sizes, which vary by a few bytes."""
    return re.sub(r"\d{4}-\d\d-\d\dT[\d:]+Z|\b[0-9a-f]{16}\b|(?<= )\d\d[\d ](?= )", "*", output)


class Examples(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        (self.directory / "landline").symlink_to(BINARY)

    def shell(self, *blocks: str) -> str:
        """Runs the blocks in one shell, stops what they started, and returns their output."""
        ports = {port: str(free_port()) for port in PORTS}
        defaults = "export CONNECTORS_GCP_PORT=8085 CONNECTORS_GCP_ADMIN_ADDRESS=127.0.0.1:9090"
        script = re.sub("|".join(PORTS), lambda found: ports[found[0]], "\n".join([defaults, *blocks]))
        log = self.directory / "output"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-e", "-c", script],
                cwd=self.directory,
                env={"PATH": f"{self.directory}:{os.environ['PATH']}", "HOME": str(self.directory), "NO_GCE_CHECK": "true"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(TIMEOUT_SECONDS)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        text = log.read_text(encoding="utf-8")
        self.assertEqual(process.wait(), 0, text)
        return text

    def test_quick_start(self):
        start, requests, _test = code_blocks("README.md", "sh", "Quick start")
        # The binary under test stands in for the one that Cargo would build and run.
        [arguments] = re.findall(r"^cargo run --locked -- (.+)$", start)
        (self.directory / "target" / "debug").mkdir(parents=True)
        (self.directory / "landline").rename(self.directory / "target" / "debug" / "landline")
        for number, flags in enumerate(["", "--port 8086"]):
            with self.subTest(flags=flags):
                serve = f"target/debug/landline {arguments} {flags} --broker embedded:data{number} 2>log{number} &"
                paste = f'until line=$(grep -s "export PUBSUB_EMULATOR_HOST=" log{number}); do sleep 0.2; done; eval "$line"'
                output = self.shell(serve, paste, requests, "landline wait demo/billing")
                self.assertRegex(output, r"DATA +MESSAGE_ID\nhello +\d+\n")

    def test_the_readmes_client(self):
        [program] = code_blocks("README.md", "python")
        (self.directory / "client.py").write_text(program, encoding="utf-8")
        run = "PUBSUB_EMULATOR_HOST=localhost:8085 python3 -u client.py >printed &"
        wait = "until test -s printed; do kill -0 $!; sleep 0.2; done; landline wait demo/billing"

        self.shell(in_another_terminal("landline serve --set PRELOAD=demo,orders:billing"), run, wait)
        self.assertEqual((self.directory / "printed").read_text(encoding="utf-8"), "b'hello'\n")

    def test_the_readmes_init(self):
        self.shell(*code_blocks("README.md", "sh", "Go to production"))
        self.assertTrue((self.directory / "shop-app.json").is_file())

    def test_tutorial(self) -> None:
        page = "docs/using/tutorial.md"
        # With a finding, diagnose exits with 2.
        script = "".join(code_blocks(page, "sh")).replace("landline diagnose\n", "landline diagnose || test $? = 2\n")
        output = without_message_ids(self.shell(script))
        for shown in code_blocks(page, "text"):
            _, found, output = output.partition(without_message_ids(shown))
            self.assertTrue(found, f"missing from the output, or out of order:\n{shown}")

    def test_host_installation_and_onboarding(self) -> None:
        guide, first_message, _backup = code_blocks("docs/operating/production.md", "sh", "Installing on a host")
        repository, _clone = code_blocks("docs/operating/git.md", "sh", "Create the repository")
        add, _add_on_kubernetes, commit, *use = code_blocks("docs/operating/git.md", "sh", "Onboarding a team")
        [apply] = [block for block in code_blocks("docs/operating/git.md", "sh", "Make a change") if "sudo install" in block]
        check, _check_a_release = code_blocks("docs/operating/git.md", "sh", "Check a change")
        onboarding = [first_message, add, check, commit, apply, *use]
        # Records reach the audit topic in the background, so the page's review is repeated once the purge is there.
        recorded = "until landline audit --project billing | grep -q Seek; do sleep 0.2; done"
        backup = "$(sed -n 's/^ExecStart=//p' etc/systemd/system/landline-backup.service)"
        installation = guide.replace("--config /etc", "--config etc")
        # The variables of connection.sh yield to those that name a local node.
        client = "(unset LANDLINE_CONFIG CONNECTORS_GCP_PORT CONNECTORS_GCP_ADMIN_ADDRESS"
        output = self.shell(HOST, installation, GIT, repository, client, *onboarding, recorded, onboarding[-2], ")", backup)

        self.assertRegex(output, r"order 1 +\d{16}\n")
        self.assertIn(code_blocks("docs/operating/git.md", "text", "Onboarding a team")[0], output)
        self.assertRegex(output, r"(?s)invoice 1042.*consume denied.*roles/pubsub.editor.*AUTH_POLICY_FILE.*expires 2")
        self.assertRegex(output, r"team@billing.landline.local .* Seek +projects/billing/subscriptions/mailer +OK .*backlog: 1")
        self.assertEqual(len(list(self.directory.glob("var/lib/landline-backup/*.backup"))), 1)

    def test_pubsub_commands(self):
        commands = code_blocks("docs/reference/cli.md", "sh", "Topics, subscriptions, snapshots and schemas")
        output = self.shell(in_another_terminal("landline serve"), *commands)
        self.assertRegex(output, r"(?s)Acked the messages.*Published 3 messages.*snapshotId: projects/shop/snapshots/before")

    def test_push_body(self) -> None:
        bodies = []

        class Endpoint(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                bodies.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                self.send_response_only(204)
                self.end_headers()

        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Endpoint))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        # In a file, the address is safe from the replacement of port numbers.
        subscribe = code_blocks("docs/using/push.md", "sh")[0].replace("localhost:3000", "$(cat endpoint)")
        (self.directory / "endpoint").write_text(f"127.0.0.1:{server.server_port}")
        publish = "landline topics publish demo/orders --message hello --attribute region=eu"
        self.shell(
            in_another_terminal("landline serve --set PRELOAD=demo,orders"), subscribe, publish, "landline wait demo/webhook"
        )

        shown = json.loads(code_blocks("docs/using/push.md", "json")[0])
        for field in ("messageId", "message_id", "publishTime", "publish_time"):
            del bodies[0]["message"][field], shown["message"][field]
        self.assertEqual(bodies[0], shown)

    def test_security_setup(self):
        page = "docs/operating/manual-setup.md"
        names, _services, certificates = code_blocks(page, "sh", "Certificates")
        nodes = code_blocks(page, "sh", "One node") + code_blocks(page, "sh", "Two nodes")
        create_key, *_ = code_blocks("docs/operating/authentication.md", "sh")
        output = self.shell(names, certificates, *nodes, create_key)
        for shown in code_blocks(page, "text"):
            self.assertIn(without_message_ids(shown), without_message_ids(output))
        self.assertRegex(output, r"orders.json: key \w+ of serviceAccount:orders@shop.example")
        key = json.loads((self.directory / "key.json").read_text(encoding="utf-8"))
        self.assertRegex(key["token_uri"], r"^https://localhost:\d+/token$")

    def test_encryption(self) -> None:
        page = "docs/operating/encryption.md"
        [destroy] = re.findall(
            r"^ +(landline encryption-keys destroy .+)$", (ROOT / page).read_text(encoding="utf-8"), re.MULTILINE
        )
        erased = "curl -s localhost:9090/metrics | grep '^landline_encryption_erased_messages_total 1$'"
        # Until the node has reloaded the file, it still delivers the message.
        unreadable = "while landline peek shop/billing | grep -q card-4111; do sleep 0.2; done"
        pull = f"until {erased}; do landline subscriptions pull shop/billing --return-immediately; sleep 0.2; done"
        rotated = "until (landline encryption-keys destroy $KEY --version 1 || true) | grep 'with version 2'; do sleep 0.2; done"
        output = self.shell(*code_blocks(page, "sh"), rotated, destroy, unreadable, pull, "landline wait shop/billing")

        self.assertEqual(output.count("card-4111"), 1, output)
        self.assertRegex(output, r"(?s)data: card-4111.*version 2 +\w{16} +enabled.*Destroyed version 1")
        self.assertIn(code_blocks(page, "text")[0], output)

    def test_removing_one_message(self) -> None:
        find, move = code_blocks("docs/operating/security.md", "sh", "Summary for reviewers")
        (self.directory / "password").write_text("a password for the test")
        self.shell(
            "export CONNECTORS_GCP_ADMIN_PASSWORD_FILE=password",
            in_another_terminal("landline serve --set PRELOAD=shop,orders:billing 2>node.log"),
            "landline topics publish shop/orders --message order-1041",
            "ID=$(landline topics publish shop/orders --message order-1042 --format 'value(messageIds)')",
            find,
            move,
            "pull() { landline subscriptions pull shop/$1 --limit 9 --format 'value(message.data)' >$1; }",
            "pull billing; pull quarantine",
        )

        received = [(self.directory / name).read_text(encoding="utf-8") for name in ("billing", "quarantine")]
        self.assertEqual(received, ["order-1041\n", "order-1042\n"])

    def test_the_role_that_cannot_delete_a_topic(self) -> None:
        page = "docs/operating/security.md"
        (self.directory / "policy.yaml").write_text(code_blocks(page, "yaml", "Summary for reviewers")[0], encoding="utf-8")
        names, _services, certificates = code_blocks("docs/operating/manual-setup.md", "sh", "Certificates")
        node, *_ = code_blocks("docs/operating/manual-setup.md", "sh", "One node")
        output = self.shell(
            names,
            certificates,
            "export CONNECTORS_GCP_AUTH_POLICY_FILE=policy.yaml",
            node.replace("landline serve", "landline keys create --out team.json --email team@shop.example\nlandline serve"),
            'team() { landline "$@" --endpoint https://localhost:8085 --ca-file ca.crt --key-file team.json; }',
            "team topics create shop/orders; team subscriptions create shop/billing --topic orders",
            "team topics publish shop/orders --message hello; team subscriptions pull shop/billing --auto-ack",
            "team subscriptions delete shop/billing; team topics delete shop/orders || team topics describe shop/orders",
        )
        self.assertIn("Permission 'pubsub.topics.delete' denied", output)

    def test_undo_and_recovery(self) -> None:
        undo, recovery = "docs/operating/undo.md", "docs/operating/recovery.md"
        (self.directory / "password").write_text("a password for the test")
        delete_subscription, delete_topic = "landline subscriptions delete shop/billing", "landline topics delete shop/orders"
        output = self.shell(
            in_another_terminal("landline serve --set UNDO_WINDOW=1d --set ADMIN_PASSWORD_FILE=password 2>node.log"),
            "landline topics create shop/orders",
            "for id in audit billing; do landline subscriptions create shop/$id --topic orders; done",
            "for data in m1 m2 m3; do landline topics publish shop/orders --message $data; done",
            "ARCHIVE=shop.backup; landline backup --admin localhost:9090 --password-file password --out $ARCHIVE",
            delete_subscription,
            delete_topic,
            *code_blocks(undo, "sh"),
            delete_subscription,
            *code_blocks(recovery, "sh", "A purged or deleted subscription"),
            delete_topic,
            *code_blocks(recovery, "sh", "A deleted topic"),
            *code_blocks(recovery, "sh", "Testing a backup"),
        )

        for shown in code_blocks(undo, "text") + code_blocks(recovery, "text"):
            self.assertIn(without_varying_fields(shown), without_varying_fields(output))

    def test_backup(self):
        page = "docs/operating/backup.md"
        (self.directory / "password").write_text("correct horse battery staple", encoding="utf-8")
        serve = "landline serve --set ADMIN_PASSWORD_FILE=password --set PRELOAD=shop,orders:billing"
        publish = "for n in 1 2 3; do landline topics publish shop/orders --message $n --endpoint localhost:8085; done"

        output = self.shell(
            in_another_terminal(serve),
            publish,
            code_blocks(page, "sh", "Backup")[0],
            "landline subscriptions delete shop/billing --endpoint localhost:8085",
            *code_blocks(page, "sh", "Restoring a part"),
            "export CONNECTORS_GCP_BROKER_URL=embedded:restored",
            *code_blocks(page, "sh", "Restore"),
        )

        output = re.sub(r"from localhost:\d+", "from localhost:9090", output)
        for shown in code_blocks(page, "text"):
            self.assertIn(without_varying_fields(shown), without_varying_fields(output))

    def test_python_client(self):
        program = "".join(code_blocks("docs/using/clients.md", "python", "Python"))
        run = f"PUBSUB_EMULATOR_HOST=localhost:8085 python3 - <<'EOF'\n{program}EOF"
        self.assertIn("received b'hello' {'kind': 'greeting'}", self.shell(in_another_terminal("landline serve"), run))

    def test_emulator(self):
        serve, *waits = code_blocks("docs/using/emulator.md", "sh")
        self.assertIn("projects/shop/subscriptions/billing", self.shell(in_another_terminal(serve), *waits))

    def test_redis_streams(self):
        (self.directory / "resources.yaml").write_text(
            code_blocks("docs/operating/redis-streams.md", "yaml")[0], encoding="utf-8"
        )
        redis = "redis-server --bind 127.0.0.1 --port 6379 --appendonly yes --appendfsync always &\n"
        redis += 'redis-cli() { command redis-cli -p 6379 "$@"; }'
        serve, *commands = code_blocks("docs/operating/redis-streams.md", "sh")
        apply = "landline apply -f resources.yaml --endpoint localhost:8085"
        output = self.shell(redis, in_another_terminal(serve), apply, *commands)
        self.assertIn('data\nhello\nattributes\n{"region":"eu"}', output)

    def test_resource_file(self):
        (self.directory / "resources.yaml").write_text(code_blocks("docs/using/resource-files.md", "yaml")[0], encoding="utf-8")
        apply = "landline apply -f resources.yaml --endpoint localhost:8085"
        output = self.shell(in_another_terminal("landline serve"), apply, f"{apply} --dry-run")
        self.assertIn("projects/shop/subscriptions/billing", output)
