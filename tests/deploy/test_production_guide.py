"""The files that the production guide creates.

tests/deploy/kubernetes installs them, and tests/docs/manual runs those for a host.
"""

import base64
import json
import os
import re
import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

import helm
import yaml
from support import BINARY, ROOT
from test_chart import CHART

PAGE = (ROOT / "docs/operating/production.md").read_text(encoding="utf-8")
GUIDE = PAGE.split("\n## Installing on Kubernetes\n")[1].split("\n### 3. ")[0]
BY_HAND = (ROOT / "docs/operating/manual-setup.md").read_text(encoding="utf-8").split("\n## Certificates\n")[1].split("\n## ")[0]
TOPIC = "projects/shop/topics/orders"
GOOGLE = {"pubsub.googleapis.com", "monitoring.googleapis.com"}
VARIABLES = {
    "NAMESPACE": "queues",
    "IMAGE": "registry.example:5000/landline",
    "SERVICE_IP": "10.96.0.11",
    "CHART": "chart",
    "DB_ADMIN_URL": "postgres://db1",
    "DB_HOSTS": "db1:5432,db2:5432,db3:5433",
    "DB_CA": "db-ca.crt",
}
DATABASE_CA = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db -keyout /dev/null -out db-ca.crt\n"
)


def blocks(text: str, language: str = "sh") -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def shell(directory: Path, script: str) -> str:
    """Runs the script without a cluster or a database."""
    functions = f'kubectl() {{ cat >/dev/null; }}; helm() {{ :; }}; psql() {{ :; }}; landline() {{ "{BINARY}" "$@"; }}\n'
    command = ["bash", "-euc", functions + script]
    result = subprocess.run(
        command, cwd=directory, env=os.environ | VARIABLES, input="", capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def load(path: Path) -> dict:
    return yaml.safe_load(path.read_text(encoding="utf-8"))


def render(directory: Path) -> str:
    values = load(directory / "values.yaml")
    values["scheduler"] = {"keySecret": "landline-keys", "jobs": {"a": {"schedule": "@daily", "topic": TOPIC, "data": "x"}}}
    return helm.run_exactly("template", "landline", CHART, "--namespace=queues", values=values)


def is_valid(directory: Path, host: str, certificate: str = "tls.crt") -> bool:
    verify = f"openssl verify -purpose sslserver -CAfile ca.crt -untrusted tls.crt -verify_hostname {host} {certificate}"
    return subprocess.run(verify.split(), cwd=directory, capture_output=True, check=False).returncode == 0


class ProductionGuide(unittest.TestCase):
    directory: Path
    output: str
    manifests: str

    @classmethod
    def setUpClass(cls) -> None:
        cls.directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.output = shell(cls.directory, DATABASE_CA + "".join(blocks(GUIDE)))
        cls.manifests = render(cls.directory)

    def new_directory(self, script: str) -> Path:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shell(directory, script)
        return directory

    def test_the_guide_shows_what_init_prints(self) -> None:
        self.assertEqual(self.output, blocks(GUIDE, "text")[0])

    def test_the_certificates_have_every_name_that_the_chart_serves(self) -> None:
        hosts = set(re.findall(r"--(?:admin|endpoint)=https://([\w.-]+)", self.manifests))
        self.assertLessEqual({"landline.queues", "landline-pods.queues.svc"}, hosts)

        services = [item["metadata"]["name"] for item in yaml.safe_load_all(self.manifests) if item["kind"] == "Service"]
        self.assertIn("landline-console", services)
        hosts |= {f"{service}.queues{suffix}" for service in services for suffix in ("", ".svc", ".svc.cluster.local")}

        renewed = self.new_directory("landline init kubernetes --namespace queues; landline init kubernetes")
        for directory in (self.directory, renewed, self.new_directory("".join(blocks(BY_HAND)))):
            self.assertEqual([host for host in hosts | GOOGLE | {"localhost"} if not is_valid(directory, host)], [])

    def test_the_issuer_cannot_sign_another_name(self) -> None:
        directory = self.new_directory("landline init host --name pubsub.shop.example")
        for name, expected in {**dict.fromkeys(GOOGLE, True), "storage.googleapis.com": False}.items():
            sign = "openssl req -x509 -key tls.key -subj /O=other -CA issuer.crt -CAkey issuer.key -out other.crt"
            shell(directory, f"{sign} -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{name}")
            self.assertEqual(is_valid(directory, name, "other.crt"), expected, name)

    def test_the_values_have_the_flags_and_cause_no_warning(self) -> None:
        self.assertIn(VARIABLES["IMAGE"], self.manifests)
        self.assertIn(f'clusterIP: "{VARIABLES["SERVICE_IP"]}"', self.manifests)
        self.assertRegex(self.manifests, r"(?s)port: 5432.*port: 5433")
        self.assertNotIn("WARNING", self.manifests)

    def test_the_kustomization_and_the_secrets_are_what_the_pods_mount(self) -> None:
        embedded = self.new_directory("landline init kubernetes --namespace queues")
        for directory in (self.directory, embedded):
            kustomization = load(directory / "kustomization.yaml")
            secrets = {item["name"] for item in kustomization["secretGenerator"]}
            secrets |= {item["metadata"]["name"] for item in yaml.safe_load_all(shell(directory, "landline secrets print"))}
            self.assertEqual(set(re.findall(r'secretName: "?([\w-]+)', render(directory))) - secrets, set())

            for item in kustomization["secretGenerator"] + kustomization["configMapGenerator"]:
                self.assertIn(item["name"], render(directory))
                self.assertTrue(all((directory / file.split("=")[-1]).is_file() for file in item["files"]), item)

    def test_the_pods_on_sentinel_get_the_url_its_ca_and_its_ports(self) -> None:
        flags = "--redis s1,s2,s3:26380 --redis-sentinel main --redis-ca-file db-ca.crt"
        init = "landline init kubernetes --namespace queues"
        for script in (f"{init} {flags}", f"{init}; {init} {flags}"):
            directory = self.new_directory(DATABASE_CA + script)
            manifests = render(directory)
            self.assertNotIn("WARNING", manifests)
            objects = {item["kind"]: item for item in yaml.safe_load_all(manifests) if item["metadata"]["name"] == "landline"}
            pod = objects["Deployment"]["spec"]["template"]["spec"]
            variables = {item["name"].removeprefix("CONNECTORS_GCP_"): item for item in pod["containers"][0]["env"]}
            self.assertEqual(variables["DURABILITY_DECLARATIONS"]["value"], "appendfsync-always")

            source = variables["BROKER_URL"]["valueFrom"]["secretKeyRef"]
            secrets = {item["metadata"]["name"]: item for item in yaml.safe_load_all(shell(directory, "landline secrets print"))}
            url = base64.b64decode(secrets[source["name"]]["data"][source["key"]]).decode()
            ca = Path(re.findall("tls_ca=([^&]+)", url)[0])

            [mount] = [item["name"] for item in pod["containers"][0]["volumeMounts"] if item["mountPath"] == str(ca.parent)]
            [name] = [item["configMap"]["name"] for item in pod["volumes"] if item["name"] == mount]
            self.assertIn({"name": name, "files": [ca.name]}, load(directory / "kustomization.yaml")["configMapGenerator"])

            ports = {item["port"] for rule in objects["NetworkPolicy"]["spec"]["egress"] for item in rule["ports"]}
            self.assertLessEqual({6379, 26379, 26380}, ports)

    def test_git_ignores_exactly_the_files_that_only_their_owner_can_read(self) -> None:
        ignored = shell(self.directory, "git init --quiet; git ls-files --others --ignored --exclude-per-directory=.gitignore")
        secrets = [path.name for path in self.directory.iterdir() if path.stat().st_mode & 0o777 == 0o600]
        self.assertIn("issuer.key", secrets)
        self.assertCountEqual(ignored.split(), secrets)

    def test_git_ignores_renamed_secrets_but_not_the_resources(self) -> None:
        secrets = [path.name for path in self.directory.iterdir() if path.stat().st_mode & 0o777 == 0o600] + ["id", "secret"]
        names = [form.format(name) for name in secrets for form in ("{}.old", "{}.1", "{}-2027", "old-{}", "old.{}")]
        names += ["tls-old.key", "admin (1).json", "database-old.sql", "secrets.yaml", "secret2", "tls.crt.1"]
        committed = "resources.json resources.yaml sealed-secrets.yaml"
        ignored = shell(self.directory, f"git init --quiet; git check-ignore {committed} {shlex.join(names)}")
        self.assertEqual(ignored.splitlines(), names)

    def test_git_ignores_the_secrets_that_the_backup_guides_create(self) -> None:
        names = ["id", "secret", "backup.key", "shop.backup", "shop.backup.age", "rehearsal/data"]
        ignored = shell(self.directory, f"git init --quiet; git check-ignore {' '.join(names)}")
        self.assertEqual(ignored.split(), names)

    def test_cert_manager_is_asked_for_googles_names_only_on_request(self) -> None:
        for flags, expected in (("", set()), ("--name pubsub.googleapis.com", GOOGLE)):
            directory = self.new_directory(f"landline init kubernetes --namespace queues --cluster-issuer company {flags}")
            request = load(directory / "certificate.yaml")["spec"]

            self.assertEqual(set(request["dnsNames"]) & GOOGLE, expected)
            self.assertIn("landline-console.queues.svc", request["dnsNames"])
            self.assertEqual(request["secretName"], load(directory / "values.yaml")["tls"]["secretName"])
            self.assertEqual([path.name for path in directory.glob("*.key")], ["signing-secret.key"])

    def test_no_key_requests_its_tokens_from_one_of_googles_names(self) -> None:
        regional = self.new_directory(
            "landline init kubernetes --namespace queues --name us-east1-pubsub.googleapis.com --team a"
        )
        for file, host in (
            (self.directory / "admin.json", "localhost:8085"),
            (self.directory / "shop-app.json", "landline.queues"),
            (regional / "a-team.json", "landline.queues"),
        ):
            self.assertEqual(json.loads(file.read_text(encoding="utf-8"))["token_uri"], f"https://{host}/token")

    def test_systemd_and_prometheus_accept_the_files_of_a_host(self) -> None:
        directory = self.new_directory("landline init host --name pubsub.shop.example; promtool check config prometheus.yaml")
        shell(directory, f"sed -i 's|^ExecStart=landline|ExecStart={BINARY}|' landline-backup.service")
        self.assertNotIn("landline-backup", shell(directory, "systemd-analyze verify ./landline-backup.* 2>&1"))
