"""Three Patroni members and an etcd server on loopback, with Patroni's default timeouts."""

import contextlib
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from support import free_port, http_status, wait_until
from support.postgres_server import AS_OWNER, NOBODY, program

# Without the caller's proxies and its PG*, PATRONI_* and ETCD_* variables.
ENVIRONMENT = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}
PASSWORD = "secret"
LAG_SECONDS = 3


class Member:
    """Patroni and the PostgreSQL server that it manages."""

    def __init__(self, name: str, parent: Path, etcd: str, settings: Mapping[str, object]) -> None:
        self.name = name
        self.address = f"127.0.0.1:{free_port()}"
        self.api = f"127.0.0.1:{free_port()}"
        self.data = parent / name
        self.log = parent / f"{name}.log"
        self.config = parent / f"{name}.yaml"

        config = {
            "scope": "landline",
            "name": name,
            "etcd3": {"host": etcd},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"postgresql": {"use_pg_rewind": True}, **settings}, "initdb": [{"encoding": "UTF8"}]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(self.data),
                "bin_dir": os.path.dirname(program("postgres")),
                "pgpass": str(parent / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
                "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")],
                "parameters": {"unix_socket_directories": str(parent)},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        self.config.write_text(json.dumps(config), encoding="utf-8")
        self.start()

    def start(self) -> None:
        with self.log.open("a", encoding="utf-8") as log:
            self.process = subprocess.Popen([*AS_OWNER, "patroni", self.config], stdout=log, stderr=log, env=ENVIRONMENT)

    def has_role(self, role: str) -> bool:
        """Asks the health check of that name, such as `primary` or `synchronous`."""
        return http_status(f"http://{self.api}/{role}") == 200

    def sql(self, statement: str) -> str:
        url = f"postgres://postgres:{PASSWORD}@{self.address}/postgres"
        return subprocess.check_output([program("psql"), "-XAtqc", statement, url], env=ENVIRONMENT, text=True).strip()

    def kill(self) -> None:
        """Ends Patroni and PostgreSQL without a shutdown, as the loss of their machine does."""
        self.process.kill()
        self.process.wait()

        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            postmaster = (self.data / "postmaster.pid").read_text(encoding="utf-8").split()[0]
            os.kill(int(postmaster), signal.SIGSTOP)
            children = subprocess.run(["pgrep", "--parent", postmaster], capture_output=True, text=True, check=False).stdout
            for pid in [*children.split(), postmaster]:
                os.kill(int(pid), signal.SIGKILL)

    def stop(self) -> None:
        """Prefers a shutdown, which frees PostgreSQL's shared memory."""
        self.process.terminate()
        try:
            self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.kill()


class Cluster:
    """`settings` go into Patroni's dynamic configuration. Each method returns once both standbys are streaming again."""

    def __init__(self, settings: Mapping[str, object], cleanup: contextlib.ExitStack) -> None:
        self.is_synchronous = bool(settings.get("synchronous_mode"))
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="landline-patroni-")))
        if AS_OWNER:
            os.chown(directory, NOBODY, NOBODY)

        etcd = start_etcd(directory, cleanup)
        self.members: list[Member] = []
        for name in ("db1", "db2", "db3"):
            self.members.append(Member(name, directory, etcd, settings))
            cleanup.callback(self.members[-1].stop)
            self.member("primary")

        self.wait_for_standbys()

    def logs(self) -> str:
        return "\n".join(f"{member.name}:\n{member.log.read_text(encoding='utf-8')[-3000:]}" for member in self.members)

    def member(self, role: str, besides: Member | None = None) -> Member:
        def find() -> Member | None:
            return next((member for member in self.members if member is not besides and member.has_role(role)), None)

        return wait_until(find, f"a {role} member", self.logs, interval=1)

    def wait_for_standbys(self) -> None:
        primary = self.member("primary")
        streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL"
        wait_until(lambda: primary.sql(streaming) == "2", "two standbys", self.logs, interval=1)

        if self.is_synchronous:
            self.member("synchronous")

    def switch_over(self) -> None:
        old = self.member("primary")
        candidate = self.member("synchronous")
        command = ["patronictl", f"--config-file={old.config}", "switchover", f"--candidate={candidate.name}", "--force"]
        subprocess.run(command, env=ENVIRONMENT, stdout=subprocess.DEVNULL, check=True)

        assert self.member("primary", besides=old) is candidate
        self.wait_for_standbys()

    def kill_primary(self) -> None:
        """Starts it again after the failover, so that it becomes a standby."""
        old = self.member("primary")
        old.kill()
        self.member("primary", besides=old)

        old.start()
        self.wait_for_standbys()

    def kill_primary_ahead_of_standbys(self) -> None:
        """The standbys never receive the primary's last writes."""
        for sender in self.member("primary").sql("SELECT pid FROM pg_stat_replication").split():
            os.kill(int(sender), signal.SIGSTOP)

        time.sleep(LAG_SECONDS)
        self.kill_primary()


def start_etcd(directory: Path, cleanup: contextlib.ExitStack) -> str:
    """Returns the address for clients."""
    address = f"127.0.0.1:{free_port()}"
    peer = f"http://127.0.0.1:{free_port()}"
    options = [f"--data-dir={directory}/etcd", f"--initial-cluster=default={peer}"]
    options += [f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"]
    options += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]

    log = directory / "etcd.log"
    with log.open("w", encoding="utf-8") as file:
        process = cleanup.enter_context(subprocess.Popen(["etcd", *options], stderr=file, env=ENVIRONMENT))
    cleanup.callback(process.kill)

    wait_until(lambda: http_status(f"http://{address}/health") == 200, "etcd", log.read_text)
    return address
