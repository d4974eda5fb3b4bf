"""Starts the systems under test. Every measurement gets a new server and an empty store."""

import contextlib
import json
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator

from programs import nats_server
from relay import delaying_relay
from servers import BINARY, Failed, Process, Redis, free_port, landline
from support import Postgres, wait_until

from .target import Target

BASELINE, NO_SYNC, FSYNC = "Transport baseline", "Embedded, no sync", "Embedded, fsync"
NATS, NATS_SYNC, REDIS, POSTGRES = "NATS, no sync", "NATS, fsync", "Redis, fsync", "PostgreSQL, fsync"
DISTANT_REDIS, MEMORY = "Redis, fsync, 10 ms away", "Memory"
BROKERS = (FSYNC, REDIS, POSTGRES)
ALL = (BASELINE, NO_SYNC, NATS, FSYNC, NATS_SYNC, REDIS, POSTGRES)
# No benchmark reaches these limits.
QUOTAS = {
    "LIMIT_BACKLOG_BYTES": "100GB",
    "LIMIT_TOPICS": "10000",
    "LIMIT_SUBSCRIPTIONS": "10000",
    "LIMIT_REQUESTS_PER_SECOND": "1000000",
    "LIMIT_PUBLISH_BYTES_PER_SECOND": "100GB",
}


def start_nats(directory: pathlib.Path, fsync: bool, settings: str = "") -> Process:
    directory.mkdir(exist_ok=True)
    config, sync = directory / "nats.conf", "sync_interval: always" if fsync else ""
    config.write_text(f'jetstream {{\n store_dir: "{directory}"\n {sync}\n}}\n{settings}')
    return Process([str(nats_server()), "-a", "127.0.0.1", "-p", "PORT", "-c", str(config)])


def start_baseline(binary: pathlib.Path = BINARY) -> Process:
    """Landline's gRPC server with services that store nothing."""
    return Process([str(binary), "floor"], {"CONNECTORS_GCP_PORT": "PORT", "CONNECTORS_GCP_BIND": "127.0.0.1"})


def secure(directory: pathlib.Path) -> dict[str, str]:
    """Creates a certificate and a service account key, and returns the settings that require them and set quotas."""
    settings = {
        "TLS_CERT_FILE": f"{directory}/server.pem",
        "TLS_KEY_FILE": f"{directory}/server.key",
        "AUTH": "enforce",
        "PUSH_INTERNAL_NETWORKS": "allow",
        "AUTH_KEYS_FILE": f"{directory}/public-keys.json",
        "AUTH_ADMINS": "serviceAccount:bench@bench.example",
    }
    certificate = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench -keyout server.key -out server.pem"
        " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    )
    key = [str(BINARY), "keys", "create", "--out=key.json", "--email=bench@bench.example"]
    # Clients sign their own tokens, so nothing listens at the key's token endpoint.
    key += [f"--endpoint=https://127.0.0.1:{free_port()}"]
    for command in (certificate.split(), key + [f"--set={name}={value}" for name, value in settings.items()]):
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return settings | QUOTAS


def secure_with_role(directory: pathlib.Path, project: str) -> dict[str, str]:
    """The settings of a secured node. Like an application, the client has a role and is not an administrator."""
    settings = secure(directory)
    binding = {"role": "roles/pubsub.editor", "members": [settings.pop("AUTH_ADMINS")]}
    policy = directory / "policy.json"
    policy.write_text(json.dumps({"projects": {project: [binding]}}), "utf-8")
    return settings | {"AUTH_POLICY_FILE": str(policy)}


class Systems(contextlib.ExitStack):
    """Owns the PostgreSQL cluster, which takes too long to create for each measurement."""

    def __init__(self, postgres_settings: tuple[str, ...] = ()) -> None:
        super().__init__()
        self.postgres_settings = ("shared_buffers=256MB", "max_wal_size=4GB", *postgres_settings)
        self.database: Postgres | None = None
        # That of the latest measurement.
        self.redis: Redis | None = None

    @contextlib.contextmanager
    def start(self, name: str, tls: bool = False, binary: pathlib.Path = BINARY, **settings: str) -> Iterator[Target]:
        with contextlib.ExitStack() as stack:
            directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
            broker_pid = None
            if name == BASELINE:
                server = start_baseline()
            elif name in (NATS, NATS_SYNC):
                server = start_nats(directory, fsync=name == NATS_SYNC)
            else:
                url, broker_pid = self.broker(name, directory, stack)
                settings |= {"DURABILITY": "none"} if name == NO_SYNC else {}
                server = landline(url, settings | (secure(directory) if tls else {}), binary=binary)
            stack.callback(server.kill)
            target = Target(server, directory, broker_pid, tls=tls, nats=name in (NATS, NATS_SYNC))
            if name in (NO_SYNC, MEMORY, DISTANT_REDIS, *BROKERS):
                wait_until_ready(target)
            elif name == BASELINE:
                # It listens before it has started, and has no health service.
                target.bench("publish", 1)
            yield target

    def broker(self, name: str, directory: pathlib.Path, stack: contextlib.ExitStack) -> tuple[str, int | None]:
        """The broker's URL and process ID."""
        if name in (REDIS, DISTANT_REDIS):
            redis = self.redis = Redis(directory / "data", "always")
            stack.callback(redis.kill)
            port = delaying_relay(redis.port, 0.01) if name == DISTANT_REDIS else redis.port
            return f"redis://127.0.0.1:{port}", redis.pid
        if name == MEMORY:
            return "memory:", None
        if name != POSTGRES:
            return f"embedded:{directory}/data", None
        if self.database is None:
            self.database = Postgres(free_port(), directory / "postgres.log", self.postgres_settings)
            self.callback(self.database.kill)
        stack.callback(self.database.sql, "CHECKPOINT")
        stack.callback(self.database.sql, "SET client_min_messages = warning; DROP SCHEMA IF EXISTS landline CASCADE")
        return self.database.url, self.database.process.pid


def wait_until_ready(target: Target) -> None:
    """A node listens before its broker is open."""
    command = [str(BINARY), "healthcheck", f"--address=127.0.0.1:{target.server.port}"]
    command += [f"--ca-file={target.directory}/server.pem"] if target.tls else []
    last_error = ""

    def is_ready() -> bool:
        nonlocal last_error
        if (status := target.server.process.poll()) is not None:
            raise Failed(f"the node exited with status {status} before it became ready")

        check = subprocess.run(command, capture_output=True, text=True, check=False)
        last_error = check.stderr
        return check.returncode == 0

    wait_until(is_ready, "the node to become ready", lambda: last_error, seconds=60, interval=0.02)
