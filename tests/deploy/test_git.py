"""What docs/operating/git.md promises of a directory from `landline init`, without a cluster.

tests/deploy/kubernetes has the rest.
"""

import base64
import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml
from support import BINARY, ROOT, Postgres, free_port
from test_chart import CHART
from test_production_guide import blocks, is_valid, load
from test_recorded_init import changed, contents

PAGE = (ROOT / "docs/operating/git.md").read_text(encoding="utf-8")
UPGRADE_NOTES = (ROOT / "docs/reference/upgrade-notes.md").read_text(encoding="utf-8")
INIT = "landline init kubernetes --namespace queues --postgres db1,db2 --app shop/app"
CHECK = blocks(PAGE.split("## Check a change\n")[1])[1]
APPLY = blocks(PAGE.split("## Make a change\n")[1])[1].split("&&")[1].strip()
CONVERT = "landline init kubernetes --convert"
COMMIT = "git add .; git commit --quiet --message Change"
ENVIRONMENT = {
    **dict.fromkeys(["GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME", "EMAIL"], "test@shop.example"),
    **dict.fromkeys(["GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM", "KUBECONFIG"], os.devnull),
    "CHART": str(CHART),
}


def attempt(directory: Path, script: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-euc", f'landline() {{ "{BINARY}" "$@"; }}\n{script}']
    return subprocess.run(command, cwd=directory, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False)


def shell(directory: Path, script: str) -> str:
    result = attempt(directory, script)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def applied_files(directory: Path) -> set[str]:
    kustomization = load(directory / "kustomization.yaml")
    generators = kustomization["secretGenerator"] + kustomization["configMapGenerator"]
    return {entry.split("=")[-1] for generator in generators for entry in generator["files"]}


def secrets(manifests: str) -> dict[str, dict[str, bytes]]:
    items = yaml.safe_load_all(manifests)
    return {item["metadata"]["name"]: {key: base64.b64decode(text) for key, text in item["data"].items()} for item in items}


def edit(path: Path, old: str, new: str) -> None:
    text = path.read_text(encoding="utf-8")
    assert old in text, text
    path.write_text(text.replace(old, new), encoding="utf-8")


class Case(unittest.TestCase):
    def empty_directory(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def repository(self, script: str = INIT) -> Path:
        directory = self.empty_directory()
        shell(directory, f"{script}; git init --quiet --initial-branch main; {COMMIT}")
        return directory

    def recorded(self, platform: str = "kubernetes", commit: str = "d0b27af6") -> Path:
        """By default the directory of 0.8.0, which is not converted."""
        return self.repository(f"tar --no-same-owner -xpzf {ROOT}/tests/formats/{commit}/init-{platform}.tar.gz")

    def clone(self, repository: Path) -> Path:
        directory = self.empty_directory()
        shell(directory, f"git clone --quiet {repository} .")
        return directory

    def assert_fails(self, directory: Path, script: str, reason: str, code: int = 1) -> None:
        """The command also prints no result and changes no file."""
        before = contents(directory)
        result = attempt(directory, script)

        self.assertEqual((result.returncode, result.stdout), (code, ""), result.stderr)
        self.assertIn(reason, result.stderr)
        self.assertEqual(contents(directory), before)


class Clones(Case):
    def test_a_clone_has_every_file_that_it_applies(self) -> None:
        clone = self.clone(self.repository())
        self.assertTrue(shell(clone, "landline init kubernetes --team billing").endswith(f":\n  {APPLY}\n"))
        self.assertEqual(applied_files(clone), {"keys.json", "policy.yaml"})
        self.assertEqual(shell(clone, "git add .; git diff --cached --name-only").split(), ["keys.json", "policy.yaml"])

    def test_a_second_key_of_an_account_names_the_first(self) -> None:
        original = self.repository()
        first = json.loads((original / "shop-app.json").read_text(encoding="utf-8"))["private_key_id"]
        self.assertIn(f"The earlier key {first} ", shell(self.clone(original), "landline init kubernetes --app shop/app"))

    def test_a_command_names_the_secret_that_it_lacks(self) -> None:
        clone = self.clone(self.repository())
        for command, file in (
            ("init kubernetes", "tls.key"),
            ("secrets print", "password"),
            ("secrets print tls", "tls.key"),
            ("secrets rotate tls", "issuer.key"),
            ("secrets rotate database --admin-url unused", "broker-url"),
        ):
            self.assert_fails(clone, f"landline {command}", f"{file} is missing")

    def test_keys_warns_if_it_does_not_use_the_directorys_file(self) -> None:
        directory = self.repository()
        self.assertIn("--set AUTH_KEYS_FILE=keys.json", attempt(directory, "landline keys list").stderr)
        self.assertEqual(attempt(directory, "landline keys list --set AUTH_KEYS_FILE=keys.json").stderr, "")

    def test_the_connection_needs_no_password(self) -> None:
        original = self.repository()
        script = '. ./connection.sh; echo "${LANDLINE_PASSWORD_FILE:-none}"'
        self.assertEqual([shell(path, script) for path in (original, self.clone(original))], [f"{original}/password\n", "none\n"])

    def test_the_connection_works_in_a_clone_with_windows_line_endings(self) -> None:
        directories = [self.repository(), self.repository("landline init host --name a.example")]
        for platform in ("kubernetes", "host"):
            directories.append(self.recorded(platform, "1b7158c3"))
            self.assertIn("Commit connection.sh,", shell(directories[-1], f"landline init {platform} --convert; {COMMIT}"))

        script = ". ./connection.sh; env | grep ^LANDLINE_ | sort | cat -v"
        for original in directories:
            clone = self.clone(original)
            expected = shell(clone, script)
            shell(clone, "git config core.autocrlf true; git ls-files -z | xargs -0 rm; git checkout .")

            self.assertIn(b"\r\n", (clone / "connection.sh").read_bytes())
            self.assertIn("LANDLINE_ENDPOINT=https://", expected)
            self.assertEqual([shell(clone, f"{program} -c '{script}'") for program in ("bash", "sh")], [expected] * 2)

            self.assertEqual(shell(clone, "touch admin.json; git status --short"), "")
            shell(clone, CHECK if (clone / "values.yaml").exists() else "landline check-config --directory .")

    def test_a_merge_that_keeps_both_sides_has_every_key_and_grant(self) -> None:
        converted = self.recorded()
        shell(converted, f"{CONVERT}; {COMMIT}")

        for original in (self.repository(), converted):
            for accounts in (("--team a", "--team b"), ("--app a/one", "--app a/two --expires-in 9d"), ("--team a", "--app b/c")):
                with self.subTest(accounts=accounts, is_converted=original == converted):
                    self.merge(original, accounts)

    def test_the_guides_way_to_resolve_a_conflict_keeps_a_revocation(self) -> None:
        merge, repeat = blocks(PAGE.split("### Resolve a conflict\n")[1])[:2]
        converted = self.recorded()
        shell(converted, f"{CONVERT}; {COMMIT}")

        for main in (self.repository(), converted):
            branch = self.clone(main)
            shell(branch, f"landline init kubernetes --team sales; {COMMIT}")

            first, *kept = json.loads((main / "keys.json").read_text(encoding="utf-8"))["keys"]
            shell(main, f"landline keys delete {first['id']} --set AUTH_KEYS_FILE=keys.json; {COMMIT}")
            self.assertIn("CONFLICT", shell(branch, merge + repeat.replace("billing", "sales") + CHECK))

            added, *others = json.loads((branch / "keys.json").read_text(encoding="utf-8"))["keys"]
            self.assertEqual((added["email"], others), ("team@sales.landline.local", kept))
            self.assertEqual(shell(branch, "git status --short; git diff --name-only origin/main"), "keys.json\npolicy.yaml\n")

    def merge(self, original: Path, accounts: tuple[str, str]) -> None:
        def entries(directory: Path) -> set[str]:
            keys = json.loads((directory / "keys.json").read_text(encoding="utf-8"))["keys"]
            grants = yaml.safe_load_all((directory / "policy.yaml").read_text(encoding="utf-8"))
            return {json.dumps(entry) for entry in (*keys, *grants)}

        ours, theirs = self.clone(original), self.clone(original)
        for clone, flags in zip((ours, theirs), accounts, strict=True):
            shell(clone, f"landline init kubernetes {flags}; {COMMIT}")
        expected = entries(ours) | entries(theirs)

        shell(ours, f"! git pull --no-rebase {theirs}")
        for file in ("keys.json", "policy.yaml"):
            self.assert_fails(ours, CHECK, "is a conflict marker")
            shell(ours, f"sed -i -E '/^(<<<<<<<|=======|>>>>>>>)/d' {file}")

        shell(ours, CHECK)
        self.assertEqual(entries(ours), expected)


class Secrets(Case):
    def test_the_secrets_have_the_files_and_the_names_that_the_values_use(self) -> None:
        directory = self.repository(f"{INIT} --release pubsub")
        files, values = contents(directory), load(directory / "values.yaml")

        expected = {
            values["console"]["passwordSecret"]: {"password": files["password"]},
            values["tls"]["secretName"]: {name: files[name] for name in ("tls.crt", "tls.key", "ca.crt")},
            values["auth"]["signingSecret"]: {"signing-secret.key": files["signing-secret.key"]},
            values["postgres"]["urlSecret"]: {"uri": files["broker-url"]},
        }
        self.assertEqual(secrets(shell(directory, "landline secrets print")), expected)

    def test_only_the_secrets_of_the_installation_exist(self) -> None:
        directory = self.repository("landline init kubernetes --namespace queues --issuer company")
        self.assertEqual(list(secrets(shell(directory, "landline secrets print"))), ["landline-console", "landline-signing"])
        self.assert_fails(directory, "landline secrets rotate tls", "cert-manager")
        self.assert_fails(directory, "landline secrets print database", "has no database")
        self.assert_fails(directory, "landline secrets rotate password --admin-url a", "only to the database", 2)
        self.assert_fails(self.empty_directory(), "landline secrets print", "has no init.json")

    def test_a_rotation_changes_and_prints_one_secret(self) -> None:
        directory = self.repository()
        for secret, name, files in (
            ("password", "landline-console", {"password"}),
            ("signing", "landline-signing", {"signing-secret.key"}),
            ("tls", "landline-tls", {"tls.crt", "tls.key"}),
        ):
            before = contents(directory)
            printed = secrets(shell(directory, f"landline secrets rotate {secret}"))
            after = contents(directory)

            self.assertEqual((changed(before, after), after.keys()), (files, before.keys()))
            self.assertEqual(list(printed), [name])
            self.assertLessEqual(printed[name].items(), after.items())
            if secret == "signing":
                self.assertEqual(after["signing-secret.key"].split()[1:], before["signing-secret.key"].split())

        self.assertTrue(is_valid(directory, "landline-pods.queues.svc"))
        self.assertEqual({(directory / name).stat().st_mode & 0o777 for name in ("password", "tls.key")}, {0o600})

    def test_the_administrators_key_is_replaced_by_an_equivalent_one(self) -> None:
        directory = self.repository()
        [create] = blocks((ROOT / "docs/operating/secrets.md").read_text(encoding="utf-8").split("### Other secrets\n")[1])
        self.assertEqual(
            shell(directory, f"mv admin.json admin.json.old; {create.strip()} >&2; git status --short"), " M keys.json\n"
        )

        old, new = (json.loads((directory / name).read_text(encoding="utf-8")) for name in ("admin.json.old", "admin.json"))
        self.assertEqual((new["client_email"], new["token_uri"]), (old["client_email"], old["token_uri"]))
        self.assertIn(new["private_key_id"], (directory / "keys.json").read_text(encoding="utf-8"))

    def test_a_host_gets_the_command_that_installs_the_secret(self) -> None:
        directory = self.repository("landline init host --name pubsub.shop.example")
        self.assertTrue(shell(directory, "landline secrets rotate tls").endswith("/etc/landline tls.crt tls.key\n"))
        self.assert_fails(directory, "landline secrets print", "only to Kubernetes", 2)

    def test_an_old_key_is_not_applied_with_the_new_certificate(self) -> None:
        directory = self.repository()
        shell(directory, "cp tls.key old.key; landline secrets rotate tls; mv old.key tls.key")
        for command in ("secrets print tls", "secrets print", "init kubernetes"):
            self.assert_fails(directory, f"landline {command}", "is not the key of")

    def test_the_files_get_the_databases_password_only_after_the_database(self) -> None:
        directory = self.repository()
        server = Postgres(free_port(), self.empty_directory() / "log")
        self.addCleanup(server.kill)

        rotate = f"landline secrets rotate database --admin-url {server.url}"
        self.assert_fails(directory, f"{rotate} --force", 'role "landline" does not exist')

        rules = Path(server.directory) / "pg_hba.conf"
        rules.write_text("host all landline all scram-sha-256\n" + rules.read_text(encoding="utf-8"), encoding="utf-8")
        server.sql("SELECT pg_reload_conf()")
        shell(directory, f"psql {server.url} -f database.sql")

        verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'landline'"
        before, old_verifier = contents(directory), server.sql(verifier)
        other_installation = self.repository()
        self.assert_fails(other_installation, rotate, "password authentication failed")
        self.assertEqual(server.sql(verifier), old_verifier)

        printed = secrets(shell(directory, rotate))
        after = contents(directory)

        old, new = (re.findall(rb":(\w+)@", files["broker-url"])[0] for files in (before, after))
        self.assertNotEqual(old, new)
        self.assertNotEqual(server.sql(verifier), old_verifier)
        self.assertEqual(after, {name: content.replace(old, new) for name, content in before.items()})
        self.assertEqual(printed, {"landline-postgres": {"uri": after["broker-url"]}})

        # Only the first of these works without the current password.
        shell(other_installation, f"{rotate} --force; {rotate}")

    def test_no_secret_is_printed_for_a_namespace_that_was_edited(self) -> None:
        directory = self.recorded()
        edit(directory / "kustomization.yaml", '"queues"', "staging")
        for command in ("landline secrets print", "landline secrets rotate password", CONVERT, CHECK):
            self.assert_fails(directory, command, "has the namespace staging, but init.json has queues")


class Checks(Case):
    def test_a_clone_passes(self) -> None:
        result = attempt(self.clone(self.repository()), CHECK)
        self.assertEqual((result.stdout, result.stderr), (blocks(PAGE.split("## Check a change\n")[1], "text")[0], ""))

    def test_a_clone_of_a_recorded_directory_passes_and_needs_no_conversion(self) -> None:
        clone = self.clone(self.recorded(commit="1b7158c3"))
        self.assertNotIn("--convert", shell(clone, "landline init kubernetes --team sales"))
        self.assertIn("No errors", shell(clone, CHECK))

    def test_a_mistake_in_any_file_fails(self) -> None:
        original = self.repository()
        first_key = (original / "keys.json").read_text(encoding="utf-8").splitlines()[3]
        preload = "preload: {topics: [{name: projects/shop/topics/orders, messageRetentionDuration: 1s}]}\nreplicas:"
        for file, old, new, reason in (
            ("values.yaml", "replicas: 2", "replica: 2", "replica"),
            ("values.yaml", "UNDO_WINDOW: 1d", "UNDO_WINDOW: soon", "UNDO_WINDOW"),
            ("values.yaml", "max_size: 80GB", "max_size: large", "max_size"),
            ("values.yaml", "\nreplicas:", f"\n{preload}", "projects/shop/topics/orders"),
            ("values.yaml", "landline.queues}", "landline.other}", "tls.issuedFor"),
            ("policy.yaml", "pubsub.publisher", "pubsub.publihser", "publihser"),
            ("keys.json", "BEGIN PUBLIC KEY-----", "BEGIN PUBLIC KEY-----\\n!", "has no public key"),
            ("kustomization.yaml", "[policy.yaml]", "[roles.yaml]", "roles.yaml is missing"),
            ("values.yaml", "\nreplicas:", "\npreload: {}\npreload: {}\nreplicas:", "duplicate key"),
            ("values.yaml", "keysSecret: landline-keys", "keysSecret: other", "keys.json is in no object"),
            ("values.yaml", "  AUTH_POLICY_FILE", "  # AUTH_POLICY_FILE", "would ignore that file"),
            ("kustomization.yaml", "generatorOptions", "# generatorOptions", "disableNameSuffixHash"),
            ("kustomization.yaml", "\nsecretGenerator", "resources: [other.yaml]\nsecretGenerator", "other.yaml is missing"),
            ("keys.json", f"{first_key}\n", f"{first_key}\n" * 2, "is listed twice"),
            ("ca.crt", "-----BEGIN", f"{(original / 'tls.key').read_text(encoding='utf-8')}-----BEGIN", "has a private key"),
            ("tls.crt", "-----BEGIN", "<<<<<<< HEAD\n-----BEGIN", "tls.crt: line 1 is a conflict marker"),
        ):
            with self.subTest(reason):
                clone = self.clone(original)
                edit(clone / file, old, new)
                self.assert_fails(clone, CHECK, reason)

        (original / "resources.json").write_text('{"topics": [{"name": "orders"}]}', encoding="utf-8")
        self.assert_fails(original, CHECK, "resources.json")
        self.assert_fails(original, "landline check-config --directory .", "--chart is required", 2)

    def test_values_pass_only_if_helm_reads_them_as_written(self) -> None:
        original = self.repository()
        topic = "preload: {{topics: [{{name: projects/shop/topics/orders, {}}}]}}".format
        subscription = (
            "preload: {{subscriptions: [{{name: projects/shop/subscriptions/billing, topic: projects/shop/topics/a12, {}}}]}}"
        ).format
        for added, reason in (
            (topic("labels: {country: no}"), "preload.topics.labels.country: Helm reads no as false"),
            (topic("labels: {center: 010}"), "Helm reads 010 as 8"),
            (topic("labels: {commit: 72044e0}"), "Helm reads 72044e0 as 72044"),
            (topic("labels: {account: 123456789012345678}"), "Helm reads 123456789012345678 as"),
            (topic("labels: {on: call}"), "Helm changes the key on"),
            (subscription("ackDeadlineSeconds: 030"), "Helm reads 030 as 24"),
            (subscription("pushConfig: {pushEndpoint: 'https://a.example', attributes: {v: 1.10}}"), "Helm reads 1.10 as 1.1"),
            ("otlp: {resourceAttributes: {service.version: 1.10}}", "Helm reads 1.10 as 1.1"),
            ("podLabels: {n: first}", "Helm changes the key n"),
            (f"---\n{topic('')}", "a second YAML document"),
            ("...\n---\npodLabels: {a: b}", "a second YAML document"),
            (topic("labels: {country: 'no', 'on': '010', ticket: 356136738, live: true, day: 2027-01-05}"), None),
            (subscription("enableMessageOrdering: yes, retainAckedMessages: False, retryPolicy: null"), None),
            ("initContainers: [{name: a, image: b, tty: yes}]\nresources: {requests: {cpu: 0.50}, limits: null}\n---", None),
        ):
            with self.subTest(added):
                clone = self.clone(original)
                edit(clone / "values.yaml", "# Values for", "---\n# Values for")
                shell(clone, f"cat >>values.yaml <<'EOF'\n{added}\nEOF")
                if reason:
                    self.assert_fails(clone, CHECK, reason)
                else:
                    shell(clone, CHECK)

        edit(original / "values.yaml", "UNDO_WINDOW: 1d", "AUTH_AUDIENCES: 123456789012345678")
        self.assert_fails(original, CHECK, "settings.AUTH_AUDIENCES: Helm reads 123456789012345678 as")

    def test_an_object_passes_up_to_the_limit_of_kubernetes(self) -> None:
        original = self.repository()
        for file, name in (("keys.json", "Secret landline-keys"), ("policy.yaml", "ConfigMap landline-roles")):
            clone = self.clone(original)
            (clone / file).write_bytes((clone / file).read_bytes().ljust(1 << 20, b"\n"))
            shell(clone, f"{CHECK}echo >>{file}")
            self.assert_fails(clone, CHECK, f"the {name} would have 1048577 bytes")

        labels = {f"label-{number:057}": "x" * 63 for number in range(64)}
        topics = [{"name": f"projects/shop/topics/orders-{number}", "labels": labels} for number in range(125)]
        fitting, excessive = self.clone(original), self.clone(original)
        for clone, count in ((fitting, 120), (excessive, 125)):
            edit(clone / "values.yaml", "\nreplicas:", f"\npreload: {json.dumps({'topics': topics[:count]})}\nreplicas:")
        shell(fitting, CHECK)
        self.assert_fails(excessive, CHECK, "the ConfigMap landline-preload would have")

    def test_a_kustomization_passes_only_if_the_nodes_get_its_files(self) -> None:
        original = self.repository()
        (original / "extra.yaml").write_text("{apiVersion: v1, kind: Secret, metadata: {name: landline-keys}}", encoding="utf-8")
        shell(original, "git add .; git commit --quiet --message extra")

        end, keys = "\nsecretGenerator", "files: [keys.json]"
        for old, new, reason in (
            (keys, "files: [./keys.json]", None),
            (keys, "files: [keys.json=keys.json], type: Opaque", None),
            (end, f"labels: [{{pairs: {{team: platform}}}}]\ncommonAnnotations: {{owner: platform}}{end}", None),
            (end, f"namePrefix: prod-{end}", "namePrefix"),
            (end, f"nameSuffix: -prod{end}", "nameSuffix"),
            (end, f"patches: [{{path: extra.yaml}}]{end}", "patches"),
            (end, f"resource: [extra.yaml]{end}", "unknown field `resource`"),
            (end, f"resources: [extra.yaml]{end}", "Secret landline-keys is defined twice"),
            (end, f"resources: [../base]{end}", "not a file of this directory"),
            (end, f"commonAnnotations: {{config.kubernetes.io/local-config: 'true'}}{end}", "local-config"),
            (end, f"---{end}", "several YAML documents"),
            ("namespace:", "# namespace:", "current namespace"),
            (keys, "files: [keys=keys.json]", "the key keys.json of the Secret landline-keys"),
            (keys, "files: [keys.json=policy.yaml]", "the key keys.json of the Secret landline-keys"),
            (keys, f"{keys}, literals: [keys.json=x]", "keys.json twice"),
            (keys, f"{keys}, options: {{immutable: true}}", "immutable"),
            (keys, f"{keys}, type: kubernetes.io/tls", "with a type"),
            ("\nconfigMapGenerator:", "", "of the ConfigMap landline-roles"),
        ):
            with self.subTest(new):
                clone = self.clone(original)
                edit(clone / "kustomization.yaml", old, new)
                if reason:
                    self.assert_fails(clone, CHECK, reason)
                else:
                    shell(clone, CHECK)

    def test_a_clone_of_a_host_is_checked_without_a_chart(self) -> None:
        clone = self.clone(self.repository("landline init host --name a.example --postgres db"))
        self.assertIn("landline.yaml, policy.yaml, keys.json", shell(clone, "landline check-config --directory ."))

        edit(clone / "landline.yaml", "undo_window: 1d", "undo_window: soon")
        self.assert_fails(clone, "landline check-config --directory .", "undo_window")

    def test_the_settings_of_a_node_may_name_no_file_with_a_conflict(self) -> None:
        directory = self.repository()
        files = {"AUTH_KEYS_FILE": "keys.json", "AUTH_POLICY_FILE": "policy.yaml", "TLS_CERT_FILE": "tls.crt"}
        check = "landline check-config --set AUTH=enforce --set TLS_KEY_FILE=tls.key" + "".join(
            f" --set {key}={file}" for key, file in files.items()
        )
        shell(directory, check)

        for file in files.values():
            shell(directory, f"git checkout --quiet .; echo '>>>>>>> branch' >>{file}")
            self.assert_fails(directory, check, "is a conflict marker")


class Names(Case):
    def test_the_chart_accepts_only_the_release_of_the_certificate(self) -> None:
        for release, service in (("landline", "landline"), ("pubsub", "pubsub-landline"), ("my-landline-2", "my-landline-2")):
            directory = self.repository(f"{INIT} --release {release}")
            render = 'helm template {} "$CHART" --namespace {} -f values.yaml'.format

            self.assertIn(f"https://{service}-pods.queues.svc", shell(directory, render(release, "queues")))
            self.assertTrue(is_valid(directory, f"{service}-pods.queues.svc"))
            self.assert_fails(directory, render("other", "queues"), f"use the release name {release} ")
            self.assert_fails(directory, render(release, "other"), "use --namespace queues,")
            self.assert_fails(directory, "landline init kubernetes --release other", "another value of --release", 2)

    def test_the_values_of_an_unconverted_directory_cause_a_warning(self) -> None:
        directory = self.recorded()
        for release, namespace, warns in (("landline", "queues", False), ("other", "queues", True), ("landline", "other", True)):
            manifests = shell(directory, f'helm template {release} "$CHART" --namespace {namespace} -f values.yaml')
            self.assertEqual("WARNING: `landline init` issued the certificate for landline.queues" in manifests, warns)


class Conversion(Case):
    def test_it_changes_no_secret_and_no_object_of_the_chart(self) -> None:
        directory = self.recorded()
        render = 'helm template landline "$CHART" --namespace queues -f values.yaml'
        before, manifests = contents(directory), shell(directory, render)

        self.assertEqual(shell(directory, CONVERT), blocks(UPGRADE_NOTES.split("## Converting")[1], "text")[0])
        self.assertEqual(changed(before, contents(directory)), {".gitignore", "values.yaml", "kustomization.yaml"})
        self.assertEqual(applied_files(directory), {"keys.json", "policy.yaml"})
        self.assertEqual(shell(directory, render), manifests)
        self.assertIn("nothing was changed", shell(directory, CONVERT))

    def test_a_clone_is_told_to_convert_before_it_applies(self) -> None:
        original = self.recorded()
        add = "landline init kubernetes --team sales"
        self.assertTrue(shell(self.clone(original), add).endswith(f":\n  {CONVERT}\n  {APPLY}\n"))
        self.assertRegex(shell(original, add), rf"(?s)Warning: .*--convert.*:\n  {APPLY}\n$")

    def test_it_keeps_edits_in_another_style(self) -> None:
        directory = self.recorded()
        values, kustomization = load(directory / "values.yaml"), load(directory / "kustomization.yaml")
        del values["mode"], values["postgres"], values["settings"]["DURABILITY"]
        kustomization["secretGenerator"].append({"name": "landline-s3", "files": ["id"]})
        for name, content in (("values.yaml", values), ("kustomization.yaml", kustomization)):
            (directory / name).write_text(f"# Mine\n{yaml.safe_dump(content)}", encoding="utf-8")
        edit(directory / ".gitignore", "*.key\n", "*.key\nmine\n")

        self.assertIn("still needs id", shell(directory, CONVERT))

        values["tls"]["issuedFor"] = "landline.queues"
        self.assertEqual(load(directory / "values.yaml"), values | {"podManagementPolicy": "Parallel"})
        self.assertEqual(applied_files(directory), {"keys.json", "policy.yaml", "id"})
        self.assertTrue((directory / "values.yaml").read_text(encoding="utf-8").startswith("# Mine\n"))
        ignored = shell(directory, "git check-ignore --no-index mine admin.json.old keys.json resources.json")
        self.assertEqual(ignored.split(), ["mine", "admin.json.old"])

    def test_it_changes_nothing_if_it_cannot_make_every_edit(self) -> None:
        directory = self.recorded()
        file = directory / "kustomization.yaml"
        for text in (
            file.read_text(encoding="utf-8").replace("[password]", "[password], literals: [a=b]"),
            json.dumps(load(file)),
        ):
            file.write_text(text, encoding="utf-8")
            self.assert_fails(directory, CONVERT, "remove landline-console, landline-tls, landline-postgres")

        (directory / "init.json").unlink()
        self.assert_fails(directory, CONVERT, "has no init.json")

    def test_it_keeps_a_connection_that_was_edited(self) -> None:
        directory = self.recorded(commit="1b7158c3")
        edit(directory / "connection.sh", "localhost:9090", "localhost:9191")
        self.assertIn("nothing was changed", shell(directory, CONVERT))

    def test_a_host_gets_the_ignored_names_and_the_connection(self) -> None:
        directory = self.recorded("host")
        shell(directory, "landline init host --convert")
        self.assertEqual(shell(directory, "git status --short").splitlines(), [" M .gitignore", "?? connection.sh"])
