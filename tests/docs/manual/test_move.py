"""A host moves from the embedded broker to PostgreSQL under audited traffic, with the commands of the manual."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

from pages import code_blocks, step_blocks
from support import BINARY, Postgres, free_port, wait_until
from traffic import TrafficWithBacklog

CONVERT, INSTALL, MOVE = code_blocks("docs/operating/postgresql.md", "sh", "Moving from the embedded broker")[-3:]
RESTART, COPY, WAIT = MOVE.splitlines()
# Stands in for the package and systemd, under $ROOT. tests/deploy/packaging runs the production guide with the real ones.
HOST = r"""
sudo() { [ "$1" != -u ] || shift 2; "$@"; }
apt-get() { mkdir -p /etc/landline /etc/systemd/system /var/lib/landline; }
install() {
    local words=$*
    command install ${words/-o landline/}
    sed -i -E -e "s#([ :=\"])/(etc|var)/#\1$ROOT/\2/#g; s/0\.0\.0\.0/127.0.0.1/" \
        -e "s/\b8085\b/$API/; s/:9090\b/:$ADMIN/; s/:9091\b/:$CONSOLE/" /etc/landline/landline.yaml
}
systemctl() {
    flock -n $ROOT/running true || kill $(cat $ROOT/pid)
    flock $ROOT/running true
    [ "$1" != stop ] || return 0
    flock --no-fork $ROOT/running landline serve --config /etc/landline/landline.yaml >>$ROOT/node.log 2>&1 &
    echo $! >$ROOT/pid
}
"""
CERTIFICATES = """
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=database-ca -keyout $ROOT/db-ca.key -out $DB_CA
$new -subj /CN=database -keyout $DATA/server.key -out $DATA/server.crt -CA $DB_CA -CAkey $ROOT/db-ca.key \\
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
"""


class Move(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.directory = self.root / "installation"
        self.directory.mkdir()
        (self.root / "landline").symlink_to(BINARY)

        self.database = Postgres(free_port(), self.root / "postgres.log")
        self.addCleanup(self.database.kill)
        self.variables = {name: str(free_port()) for name in ("API", "ADMIN", "CONSOLE")} | {
            "PATH": f"{self.root}:{os.environ['PATH']}",
            "ROOT": str(self.root),
            "HOST": "localhost",
            "PACKAGE": "",
            "DATA": self.database.directory,
            "DB_ADMIN_URL": self.database.url,
            "DB_HOSTS": f"127.0.0.1:{self.database.port}",
            "DB_CA": str(self.root / "db-ca.crt"),
        }

        self.follow(CERTIFICATES)
        shutil.chown(Path(self.database.directory, "server.key"), Path(self.database.directory).stat().st_uid)
        self.database.sql("ALTER SYSTEM SET ssl = on")
        self.database.sql("SELECT pg_reload_conf()")

        self.addCleanup(self.follow, "systemctl stop landline")
        self.follow(code_blocks("docs/operating/production.md", "sh", "Installing on a host")[0])

    def start(self, *blocks: str) -> subprocess.Popen[str]:
        script = re.sub(r"(?<=[ :])/(etc|var)/", r"$ROOT/\1/", "\n".join([HOST, *blocks]))
        return subprocess.Popen(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def follow(self, *blocks: str) -> str:
        with self.start(*blocks) as process:
            try:
                output, _ = process.communicate(timeout=180)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                output, _ = process.communicate()
        self.assertEqual(process.returncode, 0, output + self.node_log())
        return output

    def node_log(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return (self.root / "node.log").read_text(encoding="utf-8")
        return ""

    def audited(self) -> TrafficWithBacklog:
        return TrafficWithBacklog(f"127.0.0.1:{self.variables['API']}", self.directory / "admin.json", ordered=True)

    def test_the_move_loses_no_encrypted_message_and_the_old_node_stays_out(self) -> None:
        install = "install -m 600 -t /etc/landline encryption-keys.yaml landline.yaml"
        self.follow("landline init host --encrypt", install, RESTART, WAIT)

        with self.audited() as traffic:
            self.follow(CONVERT, INSTALL)
            traffic.wait_for_progress()
            self.assertIn("Moved ", self.follow(MOVE))
            traffic.wait_for_progress()

            self.assertIn("already moved", self.follow(COPY))
            old = "landline --set BROKER_URL=embedded:/var/lib/landline/data --set PORT=0 --set ADMIN_ADDRESS= serve"
            self.assertIn("has moved this directory's data", self.follow(f"! {old}"))

    def test_a_move_that_is_killed_can_be_given_up_and_repeated_and_the_data_can_return(self) -> None:
        self.follow("cp landline.yaml $ROOT/previous.yaml")
        go_back = "install -m 600 $ROOT/previous.yaml /etc/landline/landline.yaml"
        [copy_back] = step_blocks("docs/operating/backup.md", "Changing brokers")

        with self.audited() as traffic:
            self.follow(CONVERT, INSTALL, RESTART)
            wait_until(lambda: "waiting for `landline move`" in self.node_log(), "the new node", self.node_log)
            self.kill_move_at_its_first_message()

            self.follow(go_back, RESTART, WAIT)
            traffic.wait_for_progress()
            self.assertIn("Moved ", self.follow(INSTALL, MOVE))
            traffic.wait_for_progress()

            self.follow("systemctl stop landline", copy_back, go_back, RESTART, WAIT)

    def kill_move_at_its_first_message(self) -> None:
        def sql(statement: str) -> str:
            return self.follow(f"psql \"${{DB_ADMIN_URL%/*}}/landline\" -XAtq <<'END'\n{statement}\nEND").strip()

        sql("""CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); RETURN NEW; END';
            CREATE TRIGGER hang BEFORE INSERT ON landline.chunks FOR EACH ROW EXECUTE FUNCTION public.hang();""")
        hanging = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"

        with self.start(COPY) as process:
            try:
                wait_until(lambda: process.poll() is not None or sql(f"SELECT pid {hanging}"), "the copy to hang")
                self.assertIsNone(process.poll())
            finally:
                os.killpg(process.pid, signal.SIGKILL)
        sql(f"SELECT pg_terminate_backend(pid) {hanging}; DROP FUNCTION hang CASCADE")
