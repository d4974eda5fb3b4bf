"""The surroundings of an installation from docs/operating/production.md: its database, shell and port-forward."""

import base64
import contextlib
import ipaddress
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import yaml
from deployment import SeaweedFS
from external_brokers import own_address
from google.api_core import exceptions
from release import Release, manual, run, wait_for
from support import ROOT, Postgres, accepts, free_port
from traffic import connect

GUIDE = "operating/production.md"
GIT = "operating/git.md"
OPERATIONS = "operating/kubernetes.md"
CONNECT = ". ./connection.sh"
PUSH = "git add .; git commit --message Change; git push"
REFRESH_PODS = manual("operating/secrets.md", "The database's password")[1]


def inline(page: str, beginning: str) -> str:
    """A command, or options, in the prose of a page of the manual."""
    return re.findall(rf"`({re.escape(beginning)}[^`]*)`", (ROOT / "docs" / page).read_text(encoding="utf-8"))[0]


def kubernetes_steps(guide: str) -> str:
    """The part of a production guide that is for Kubernetes. Released guides can have it before the part for a host."""
    steps = guide.split("# Before you begin\n")[1]
    return re.split(r"\n## (?:Installing on a host|Checklist)\n", steps)[0]


def report(text: str) -> None:
    print(f"\n  {text}", end=" ", flush=True)


class Guide(Release):
    def setUp(self) -> None:
        super().setUp()
        self.site = self.enterContext(contextlib.ExitStack())
        self.database = self.start_database()

        self.repository = Path(self.enterContext(tempfile.TemporaryDirectory()))
        run("git", "init", "--bare", self.repository)

        # Kubernetes assigns the first addresses of the range last.
        first_address = self.get("service/kubernetes", "--namespace=default")["spec"]["clusterIP"]
        self.service_ip = str(ipaddress.ip_address(first_address) + 10)

    def tearDown(self) -> None:
        # The namespace is deleted in the background, and the next test needs the Service's address at once.
        self.kubectl("delete", "services", "--all")
        super().tearDown()

    def start_postgres(self, name: str, primary_port: int | None = None) -> Postgres:
        listen = f"listen_addresses=127.0.0.1,{own_address()}"
        server = Postgres(free_port(), self.directory / "postgres.log", (listen, f"cluster_name={name}"), primary_port)
        self.site.callback(server.kill)
        return server

    def start_database(self) -> list[Postgres]:
        """Returns a primary and two synchronous standbys, which require TLS from the pods."""
        primary = self.start_postgres("db1")
        data = Path(primary.directory)
        self.shell(f"""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=database-ca -keyout db-ca.key -out db-ca.crt
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=database -keyout {data}/server.key -out {data}/server.crt \\
            -CA db-ca.crt -CAkey db-ca.key -addext subjectAltName=IP:{own_address()} -addext basicConstraints=CA:FALSE
        echo 'hostssl all landline all scram-sha-256' >>{data}/pg_hba.conf
        """)
        shutil.chown(data / "server.key", data.stat().st_uid)

        primary.sql("ALTER SYSTEM SET ssl = on")
        primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (db1, db2, db3)'")
        primary.sql("SELECT pg_reload_conf()")
        return [primary, self.start_postgres("db2", primary.port), self.start_postgres("db3", primary.port)]

    def replace_site(self) -> None:
        """Leaves an empty namespace of the same name, and new database servers."""
        self.site.close()
        self.kubectl("delete", "namespace", self.namespace)

        self.create_namespace()
        previous = self.database
        self.database = self.start_database()

        # The new servers have another CA and other ports.
        shutil.copy(self.directory / "db-ca.crt", self.directory / "postgres-ca.crt")
        ports = {str(old.port): str(new.port) for old, new in zip(previous, self.database, strict=True)}
        for file in filter(Path.exists, (self.directory / "broker-url", self.directory / "values.yaml")):
            file.write_text(re.sub(rf"\b({'|'.join(ports)})\b", lambda found: ports[found[0]], file.read_text()))

    def follow(self, *blocks: str, helm_flags: str = "", **variables: str) -> str:
        """Runs commands of the manual in a new shell with the guide's variables. Returns their output."""
        defaults = {
            "NAMESPACE": self.namespace,
            "SERVICE_IP": self.service_ip,
            "IMAGE": "localhost/landline",
            "APP_IMAGE": "localhost/python:3",
            "DB_ADMIN_URL": self.database[0].url,
            "DB_HOSTS": ",".join(f"{own_address()}:{server.port}" for server in self.database),
            "DB_CA": str(self.directory / "db-ca.crt"),
            "REPOSITORY": str(self.repository),
            **dict.fromkeys(["GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME", "EMAIL"], "test@shop.example"),
            **dict.fromkeys(["GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM"], os.devnull),
        }
        try:
            return self.shell("\n".join(blocks), helm_flags, **(defaults | variables))
        except AssertionError as error:
            error.add_note(self.shell("for pod in $(kubectl get pods -o name); do kubectl logs $pod 2>&1 || true; done"))
            raise

    def generate_files(self, flags: str = "") -> str:
        """Writes the installation's files. Returns the output of `landline init`."""
        init, resources = manual(GUIDE, "Generate the files")[:2]
        return self.follow(f"{init.strip()} {flags}", resources)

    def install_chart(self) -> None:
        self.follow(manual(GUIDE, "1. Create the database")[0], manual(GUIDE, "2. Install the chart")[0])

    def add_values(self, text: str) -> None:
        file = self.directory / "values.yaml"
        values = yaml.safe_load(file.read_text())
        for section, added in yaml.safe_load(text).items():
            values[section] = values.get(section, {}) | added
        file.write_text(yaml.safe_dump(values))

    @contextlib.contextmanager
    def port_forward(self, page: str = GUIDE) -> Iterator[None]:
        """The ports are the guide's, because `admin.json` names one of them."""
        command = inline(page, "kubectl port-forward deployment").split()
        if self.get("statefulsets")["items"]:
            command[2] = "statefulset/landline"
        ports = [int(port) for port in command[3:]]
        self.assertFalse(any(map(accepts, ports)), f"the ports {ports} must be free")

        with subprocess.Popen([*command, f"--namespace={self.namespace}"], stdout=subprocess.DEVNULL) as process:
            try:
                wait_for("the port-forward", lambda: all(map(accepts, ports)))
                yield
            finally:
                process.kill()

    def replace_certificate(self, commands: str) -> None:
        addresses = [(pod["status"]["podIP"], 8085) for pod in self.pods()]
        previous = ssl.get_server_certificate(addresses[0])
        self.follow(commands)

        chain = (self.directory / "tls.crt").read_text()
        self.assertNotIn(previous, chain)
        wait_for("the new certificate", lambda: all(ssl.get_server_certificate(address) in chain for address in addresses))

    def wait_until_accepted(self, key: Path, expected: bool) -> None:
        """Waits until every node accepts the key, or until none does."""

        def is_accepted(pod: dict) -> bool:
            publisher, subscriber = connect(f"{pod['status']['podIP']}:8085", key)
            with publisher, subscriber:
                try:
                    publisher.list_topics(project="projects/billing")
                except exceptions.PermissionDenied:
                    # Only the team has a role there.
                    return key.name != "billing-team.json"
                except exceptions.Unauthenticated:
                    return False
            return True

        def has_settled() -> bool:
            self.follow(REFRESH_PODS)
            return {is_accepted(pod) for pod in self.pods()} == {expected}

        wait_for(f"{key.name} to be {'accepted' if expected else 'rejected'}", has_settled)

    def send_backups_to_s3(self) -> None:
        self.store = SeaweedFS(self.directory / "s3", own_address())
        self.addCleanup(self.store.kill)
        self.store.create_bucket()
        self.store.write_backup_file(self.directory / "s3.yaml")

        self.follow("echo backups | tee id >secret", manual(OPERATIONS, "Backups in S3")[0])
        values = manual(OPERATIONS, "Backups in S3", "yaml")[0]
        values = values.replace("PUBLIC_KEY", self.follow("age-keygen -y backup.key").strip())
        self.add_values(values.replace("https://s3.example.com", self.store.url).replace("s3://backups", "s3://lake"))

    def administer(self, arguments: str) -> str:
        return self.shell(f"{CONNECT}; landline {arguments}")

    def drain(self, subscription: str) -> list[tuple[bytes, str]]:
        """Acknowledges the available messages. Returns their data and IDs."""
        messages = []
        while batch := json.loads(self.administer(f"subscriptions pull {subscription} --limit 1000 --auto-ack --format json")):
            messages += [(base64.b64decode(item["message"]["data"]), item["message"]["messageId"]) for item in batch]
        return messages
