"""A PostgreSQL server on loopback, with default durability, for the client suites and the benchmarks."""

import os
import pathlib
import shutil
import signal
import subprocess
import tempfile
import time

NOBODY = 65534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "env", "--chdir=/"]
# PostgreSQL does not run as root. Popen's `user` option would run gRPC's fork handlers, which can crash the child.
AS_OWNER = AS_NOBODY if os.geteuid() == 0 else []


def program(name: str) -> str:
    """From LANDLINE_TEST_POSTGRES, the newest Debian installation, or PATH."""
    debian = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), default="")
    return str(pathlib.Path(os.environ.get("LANDLINE_TEST_POSTGRES", debian), name))


class Postgres:
    """A new cluster, or a standby of the server at `primary_port`."""

    def __init__(self, port: int, log: pathlib.Path, settings: tuple[str, ...] = (), primary_port: int | None = None) -> None:
        self.port, self.url = port, f"postgres://postgres@127.0.0.1:{port}/postgres"
        self.directory = tempfile.mkdtemp(prefix="landline-postgres-")
        if AS_OWNER:
            os.chown(self.directory, NOBODY, NOBODY)
        if primary_port is None:
            create = [program("initdb"), "-A", "trust", "-E", "UTF8", "--no-locale"]
        else:
            create = [program("pg_basebackup"), "-R", "-c", "fast", "-h", "127.0.0.1", "-p", str(primary_port)]
        options = [f"--{setting}" for setting in ("listen_addresses=127.0.0.1", "unix_socket_directories=", *settings)]
        with log.open("a", encoding="utf-8") as file:
            subprocess.run([*AS_OWNER, *create, "-N", "-U", "postgres", "-D", self.directory], check=True, stdout=file)
            command = [*AS_OWNER, program("postgres"), "-D", self.directory, "-p", str(port), *options]
            self.process = subprocess.Popen(command, stderr=file)
        while subprocess.run([program("pg_isready"), "-q", "-d", self.url], check=False).returncode != 0:
            if self.process.poll() is not None:
                raise RuntimeError(f"PostgreSQL did not start: {log.read_text(encoding='utf-8')}")
            time.sleep(0.1)

    def sql(self, statement: str) -> str:
        return subprocess.check_output([program("psql"), "-XAtqc", statement, self.url], text=True).strip()

    def kill(self) -> None:
        """Stops the server and deletes its data."""
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()
        shutil.rmtree(self.directory)
