"""Two people run one installation from two clones, by the text of docs/operating/git.md and the pages that it links to."""

import base64
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from pathlib import Path

import yaml
from custom_resources import define_custom_resources
from external_brokers import own_address
from guide import GIT, GUIDE, PUSH, REFRESH_PODS, Guide, kubernetes_steps
from release import CHART, LAST_RELEASE, RELEASES, Release, manual, run, wait_for
from support import BINARY, ROOT
from traffic import Traffic

SECRETS = "operating/secrets.md"
SECRET_FILES = ["password", "tls.key", "issuer.key", "broker-url", "database.sql", "admin.json", "shop-app.json"]
SECRET_FILES += ["signing-secret.key"]
SECRET_OBJECTS = {"landline-console": "password", "landline-tls": "tls.key", "landline-postgres": "broker-url"}

APPLY, UPGRADE = manual(GIT, "Make a change")[1:3]
RENEW = manual("operating/tls.md", "Renewing the certificate")[0]
ROTATE_DATABASE = manual(SECRETS, "The database's password")[0]


def installation(guide: str) -> list[str]:
    """The commands of a production guide, up to running nodes."""
    return re.findall(r"```sh\n(.*?)```", kubernetes_steps(guide).partition("# 3. ")[0], re.DOTALL)


def objects(manifests: str) -> dict[str, dict]:
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(manifests) if item}


def secret_texts(directory: Path) -> set[str]:
    """The passwords of a directory, and a line from the middle of each key."""
    texts = {(directory / "password").read_text().strip(), re.findall(r":(\w+)@", (directory / "broker-url").read_text())[0]}
    keys = [path.read_text() for path in directory.glob("*.key")]
    keys += [json.loads(path.read_text()).get("private_key", "") for path in directory.glob("*.json")]
    return texts | {lines[len(lines) // 2] for lines in map(str.splitlines, keys) if lines}


class TwoClones(Guide):
    def setUp(self) -> None:
        super().setUp()
        define_custom_resources()
        self.first, self.second = self.directory / "first", self.directory / "second"
        self.first.mkdir()
        self.second.mkdir()

    def within(self, clone: Path, *blocks: str, **variables: str) -> str:
        return self.follow(f"cd {clone}", *blocks, **variables)

    def share(self) -> None:
        create, clone = manual(GIT, "Create the repository")[:2]
        self.within(self.first, create)
        self.within(self.second, clone)
        self.assertEqual([name for name in SECRET_FILES if (self.second / name).exists()], [])

    def traffic(self) -> Traffic:
        return Traffic(f"{self.service_ip}:443", self.first / "admin.json")

    def test_a_new_installation(self) -> None:
        output = self.within(self.first, *installation((ROOT / "docs" / GUIDE).read_text(encoding="utf-8")))
        self.assertNotIn("WARNING", output)
        self.share()

        with self.traffic() as traffic:
            self.work_together(traffic)
            self.apply_as_a_controller()

    def test_an_installation_of_the_last_release(self) -> None:
        guide = run("git", "show", f"{RELEASES[LAST_RELEASE]}:docs/{GUIDE}", cwd=ROOT)
        released = {"LANDLINE_BINARY": os.environ["LANDLINE_RELEASED_BINARY"], "CHART": str(self.released_chart(LAST_RELEASE))}
        self.within(self.first, *installation(guide), IMAGE="localhost/released", **released)
        self.share()

        with self.traffic() as traffic:
            self.within(self.first, "landline init kubernetes --app shop/worker; kubectl apply -k .", PUSH)
            self.wait_until_accepted(self.first / "shop-worker.json", True)

            self.within(self.second, "git pull", "sed -i s,localhost/released,localhost/landline, values.yaml", PUSH, UPGRADE)
            self.wait_for_rollout()
            self.move_the_signing_secret()
            self.work_together(traffic)
            self.apply_as_a_controller()

    def move_the_signing_secret(self) -> None:
        self.assertIn("Rotating secrets", self.within(self.first, "git pull; landline secrets rotate signing 2>&1 || true"))

        copy, install = manual(SECRETS, "A signing secret that the chart generated")[:2]
        self.within(self.first, copy, r"sed -i 's/^auth:$/&\n  signingSecret: landline-signing/' values.yaml", PUSH, install)
        self.wait_for_rollout()
        self.within(self.second, "git pull")

        generated, moved = (self.secret_file(name, "signing-secret.key") for name in ("landline-generated", "landline-signing"))
        self.assertEqual((moved, len(moved)), (generated, 64))

    def work_together(self, traffic: Traffic) -> None:
        containers = self.containers()
        team_key, revoked_key = self.second / "billing-team.json", self.first / "shop-app.json"

        _on_a_host, add, commit = manual(GIT, "1. Add the team")[:3]
        self.within(self.second, add, manual(GIT, "Check a change")[1], commit, APPLY)
        self.wait_until_accepted(team_key, True)
        self.wait_until_accepted(revoked_key, True)

        # From here on, the second person has copies of the secrets, which are about to be out of date.
        for name in SECRET_FILES:
            shutil.copy(self.first / name, self.second)
        self.rotate()
        traffic.wait_for_progress()

        self.within(
            self.second, manual(GIT, "Revoke a key")[0], APPLY, KEY_ID=json.loads(revoked_key.read_text())["private_key_id"]
        )
        self.wait_until_accepted(revoked_key, False)
        self.assertIn("tls.key", self.within(self.second, f"{{ {RENEW} }} 2>&1 || true"))

        # The first clone has not pulled the revocation yet.
        self.within(self.first, APPLY)
        self.assertEqual(self.secret_file("landline-keys", "keys.json"), (self.second / "keys.json").read_text())
        self.wait_until_accepted(team_key, True)

        self.check_only_new_secrets_work()
        traffic.wait_for_progress()
        self.assertEqual(self.containers(), containers)
        self.check_history()

    def rotate(self) -> None:
        commands = [manual(SECRETS, "The console's password")[0], ROTATE_DATABASE + REFRESH_PODS]
        commands += ["".join(manual(SECRETS, "The certificate's key")[:2]), RENEW + PUSH]

        changed = []
        for command in commands:
            before = self.secret_versions()
            self.within(self.first, command)
            changed.append([name for name, version in self.secret_versions().items() if version != before[name]])

        self.assertEqual(changed, [["landline-console"], ["landline-postgres"], ["landline-tls"], ["landline-tls"]])

    def check_only_new_secrets_work(self) -> None:
        for name, file in SECRET_OBJECTS.items():
            running = self.secret_file(name, "uri" if file == "broker-url" else file)
            self.assertEqual(running, (self.first / file).read_text())
            self.assertNotEqual(running, (self.second / file).read_text())

        def serve_the_new_certificate() -> bool:
            self.follow(REFRESH_PODS)
            chain = (self.first / "tls.crt").read_text()
            return all(ssl.get_server_certificate((pod["status"]["podIP"], 8085)) in chain for pod in self.pods())

        wait_for("the new certificate", serve_the_new_certificate)
        self.assertIn("Saved", self.run_job("landline-backup"))

        peek = [
            BINARY,
            "peek",
            "shop/billing",
            f"--admin=https://{self.forward(9090)}",
            "--ca-file=ca.crt",
            "--password-file=password",
        ]
        run(*peek, cwd=self.first)
        self.assertIn("password", run(*peek, cwd=self.second, succeeds=False))

        self.assertEqual([self.may_log_in(clone) for clone in (self.first, self.second)], [True, False])
        ended = self.database[0].sql("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'landline'")
        self.assertGreaterEqual(int(ended), 2)

    def check_history(self) -> None:
        history = run("git", "log", "--all", "--patch", "--text", cwd=self.repository)
        self.assertIn("team@billing.landline.local", history)

        secrets = secret_texts(self.first) | secret_texts(self.second) | {"PRIVATE KEY"}
        self.assertEqual([text for text in secrets if text in history], [])

    def apply_as_a_controller(self) -> None:
        clone = self.directory / "controller"
        clone.mkdir()
        self.within(clone, manual(GIT, "Create the repository")[1])
        manifests = self.within(clone, manual(GIT, "Argo CD")[0])

        rendered = objects(manifests)
        own = {
            name: rendered.pop(name)
            for name in ("Secret/landline-keys", "ConfigMap/landline-roles", "ConfigMap/landline-postgres-ca")
        }
        self.assertEqual(rendered, objects(self.helm("get", "manifest", "landline")))

        public_keys = base64.b64decode(own["Secret/landline-keys"]["data"]["keys.json"]).decode()
        self.assertEqual([text for text in secret_texts(self.first) if text in manifests + public_keys], [])

        self.secret("obsolete", {"key": "value"})
        # A client-side apply adds its annotation to the keys.
        ignored = {"landline-keys": ""}
        running, containers = self.secret_versions() | ignored, self.containers()
        output = self.kubectl("apply", "--filename=-", "--prune", "--all", "--prune-allowlist=core/v1/Secret", stdin=manifests)

        self.assertEqual(re.findall(r"(\S+) pruned", output), ["secret/obsolete"])
        self.wait_for_rollout()
        self.assertEqual((self.secret_versions() | ignored, self.containers()), (running, containers))

    def secret_versions(self) -> dict[str, str]:
        secrets = self.get("secrets", "landline-keys", *SECRET_OBJECTS)["items"]
        return {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in secrets}

    def secret_file(self, name: str, key: str) -> str:
        return base64.b64decode(self.get(f"secret/{name}")["data"][key]).decode()

    def may_log_in(self, clone: Path) -> bool:
        [credentials] = re.findall("//(.+)@", (clone / "broker-url").read_text())
        url = f"postgres://{credentials}@{own_address()}:{self.database[0].port}/landline"
        return subprocess.run(["psql", url, "--no-password", "--command=SELECT 1"], capture_output=True).returncode == 0


class LargeFiles(Release):
    def test_the_printed_commands_apply_files_up_to_the_limit_of_kubernetes(self) -> None:
        for binary in (os.environ["LANDLINE_RELEASED_BINARY"], str(BINARY)):
            with self.subTest(binary):
                site = f"cd {self.enterContext(tempfile.TemporaryDirectory())}; "
                output = self.shell(f"{site}landline init kubernetes --namespace {self.namespace}", LANDLINE_BINARY=binary)
                [create] = re.findall("kubectl create -k.*", output)
                self.shell(site + create)

                apply = self.shell(f"{site}landline init kubernetes --team billing").splitlines()[-1]
                pad = "for file in keys.json policy.yaml; do yes '' | head -c $((1048576 - $(wc -c <$file))) >>$file; done; "
                self.shell(site + pad + apply)
                self.check_and_delete_files()

        # The restore of a lost site creates the objects at their full size.
        self.shell(site + create)
        self.check_and_delete_files()

    def check_and_delete_files(self) -> None:
        keys = base64.b64decode(self.get("secret/landline-keys")["data"]["keys.json"]).decode()
        for text in (keys, self.get("configmap/landline-roles")["data"]["policy.yaml"]):
            self.assertEqual((len(text), "team@billing" in text), (1 << 20, True))
        self.kubectl("delete", "secret/landline-keys", "configmap/landline-roles")


class OtherRelease(Release):
    def test_an_embedded_release_of_another_name_renders_as_it_installs_and_takes_a_backup(self) -> None:
        define_custom_resources()
        output = self.shell(f"landline init kubernetes --release queue --namespace {self.namespace} --image localhost/landline")
        values = f"--values={self.directory}/values.yaml"
        self.assertIn("use the release name queue ", self.helm("install", "landline", CHART, values, succeeds=False))

        self.shell(output.partition("Next, for a new installation, run:\n")[2])
        rendered = self.helm("template", "queue", CHART, values, "--skip-tests")
        self.assertEqual(objects(rendered), objects(self.helm("get", "manifest", "queue")))
        self.assertIn("Saved", self.run_job("queue-landline-backup"))
