"""Redis and PostgreSQL servers with a password, on this machine's address in the cluster's network."""

import functools
import secrets
import socket
from pathlib import Path

from release import Release, run
from support import Postgres, RedisProcess, free_port


@functools.cache
def own_address() -> str:
    node = run("kubectl", "get", "nodes", '--output=jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}')
    # Connecting a UDP socket chooses a route, and sends nothing.
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((node.split()[0], 1))
        return probe.getsockname()[0]


class Redis:
    def __init__(self, test: Release) -> None:
        self.test = test
        options = ["--bind", "127.0.0.1", own_address(), "--protected-mode", "no", "--appendfsync", "always"]
        # Anonymous connections can administer the server, but cannot use its keys.
        options += "--user default on nopass +ping +acl +client".split()
        self.server = RedisProcess(test.directory, options)
        test.addCleanup(self.server.kill)

        self.name = f"redis-{self.server.port}"
        self.values: dict = {"mode": "redis", "redis": {"urlSecret": self.name}}
        self.change_password()
        self.update_secret()

    def change_password(self) -> None:
        password = secrets.token_hex()
        assert "+OK" in self.server.ask(*f"ACL SETUSER landline on resetpass >{password} ~* &* +@all".split())
        self.url = f"redis://landline:{password}@{own_address()}:{self.server.port}"

    def update_secret(self) -> None:
        self.test.secret(self.name, {"url": self.url})

    def close_connections(self) -> int:
        return int(self.server.ask("CLIENT", "KILL", "USER", "landline").split()[0].removeprefix(":"))


class PostgreSQL:
    def __init__(self, test: Release) -> None:
        self.test = test
        self.server = Postgres(free_port(), test.directory / "postgres.log", (f"listen_addresses=127.0.0.1,{own_address()}",))
        test.addCleanup(self.server.kill)

        with Path(self.server.directory, "pg_hba.conf").open("a") as rules:
            rules.write("host all landline all scram-sha-256\n")
        self.server.sql("CREATE USER landline; GRANT CREATE ON DATABASE postgres TO landline; SELECT pg_reload_conf()")

        self.name = f"postgres-{self.server.port}"
        self.values: dict = {"mode": "postgres", "postgres": {"urlSecret": self.name, "parameters": {"schema": "pubsub"}}}
        self.change_password()
        self.update_secret()

    def change_password(self) -> None:
        password = secrets.token_hex()
        self.server.sql(f"ALTER USER landline PASSWORD '{password}'")
        self.url = f"postgres://landline:{password}@{own_address()}:{self.server.port}/postgres"

    def update_secret(self) -> None:
        self.test.secret(self.name, {"uri": self.url})

    def close_connections(self) -> int:
        return int(self.server.sql("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'landline'"))
