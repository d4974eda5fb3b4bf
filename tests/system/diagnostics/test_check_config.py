"""`landline check-config` fails, with the cause, for each file and each broker that a node cannot use."""

import subprocess

from harness import REDIS_PERMISSIONS, Case, redis_url
from support import free_port, wait_until

# Nothing listens here.
CLOSED = f"127.0.0.1:{free_port()}"
PROVIDER = f"https://{CLOSED}"
TLS = {"TLS_CERT_FILE": "node.crt", "TLS_KEY_FILE": "node.key"}
OIDC = {"AUTH": "enforce", "AUTH_ADMINS": "user:ann@shop.example", "AUTH_OIDC_ISSUERS": PROVIDER, "AUTH_AUDIENCES": "landline"}
SIGN_ON = OIDC | {"CONSOLE_OIDC_ISSUER": PROVIDER, "CONSOLE_OIDC_CLIENT_ID": "console", "CONSOLE_URL": "http://localhost"}

# Each case reads this file.
FILE = "./under-test.yaml"
NO_CERTIFICATE = "no certificate"
NO_KEY = "no private key"
# The settings, and the error if the file has invalid contents.
SETTINGS_WITH_FILES = [
    ({"ADMIN_PASSWORD_FILE": FILE}, "12 to 1024 bytes"),
    ({"ADMIN_TLS_CERT_FILE": FILE, "ADMIN_TLS_KEY_FILE": "node.key"}, NO_CERTIFICATE),
    ({"ADMIN_TLS_CERT_FILE": "node.crt", "ADMIN_TLS_KEY_FILE": FILE}, NO_KEY),
    (TLS | {"TLS_CERT_FILE": FILE}, NO_CERTIFICATE),
    (TLS | {"TLS_KEY_FILE": FILE}, NO_KEY),
    (TLS | {"TLS_CLIENT_AUTH": "required", "TLS_CLIENT_CA_FILE": FILE}, NO_CERTIFICATE),
    ({"OTLP_ENDPOINT": PROVIDER, "OTLP_HEADERS_FILE": FILE}, "name=value"),
    ({"OTLP_ENDPOINT": PROVIDER, "OTLP_CA_FILE": FILE}, NO_CERTIFICATE),
    ({"PUSH_CA_FILE": FILE}, NO_CERTIFICATE),
    ({"AUTH_POLICY_FILE": FILE}, "while parsing"),
    (OIDC | {"AUTH_OIDC_CA_FILE": FILE}, NO_CERTIFICATE),
    (OIDC | {"AUTH_OIDC_TOKEN_FILES": f"{PROVIDER}={FILE}"}, "one bearer token"),
    (OIDC | {"AUTH_OIDC_ISSUERS": f"{PROVIDER}={FILE}"}, "not a JSON Web Key Set"),
    ({"EXPORTS_FILE": FILE}, "while parsing"),
    ({"EXPORTS_FILE": "bucket-key.yaml"}, "one key or token"),
    ({"EXPORTS_FILE": "bucket-ca.yaml"}, NO_CERTIFICATE),
    ({"EXPORTS_FILE": "dataset-ca.yaml"}, NO_CERTIFICATE),
    ({"ENCRYPTION_KEYS_FILE": FILE}, "while parsing"),
    ({"SIGNING_SECRET_FILE": FILE}, "at least 32"),
    ({"PRELOAD_FILE": FILE}, "while parsing"),
    ({"BROKER_URL": f"rediss://{CLOSED}?tls_ca={FILE}"}, NO_CERTIFICATE),
    ({"BROKER_URL": f"rediss://{CLOSED}?tls_pin={FILE}"}, NO_CERTIFICATE),
    ({"BROKER_URL": f"rediss://{CLOSED}?tls_cert=node.crt&tls_key={FILE}"}, NO_KEY),
    ({"BROKER_URL": f"postgres://app@{CLOSED}/shop?sslmode=verify-full&sslrootcert={FILE}"}, NO_CERTIFICATE),
]
# Almost any text is a valid secret, so these files can only be missing.
SETTINGS_WITH_SECRETS = [
    SIGN_ON | {"CONSOLE_OIDC_CLIENT_SECRET_FILE": FILE},
    {"BROKER_URL": f"postgres://app@{CLOSED}/shop?password_file={FILE}"},
    {"EXPORTS_FILE": "dataset-password.yaml"},
]


class CheckConfig(Case):
    def check(self, settings: dict[str, str]) -> subprocess.CompletedProcess[str]:
        return self.landline("check-config", settings=settings)

    def assert_rejected(self, url: str, cause: str, **settings: str) -> None:
        with self.subTest(cause):
            self.assert_result(self.check({"BROKER_URL": url, **settings}), 1, cause)


class Files(CheckConfig):
    def setUp(self) -> None:
        super().setUp()
        self.certificate("node")

        self.write("token", "secret")
        bucket = f"url: 's3://lake', endpoint: '{PROVIDER}', projects: [shop], secret_access_key_file: token"
        self.write("bucket-key.yaml", f"buckets: {{lake: {{{bucket}, access_key_id_file: {FILE}}}}}")
        self.write("bucket-ca.yaml", f"buckets: {{lake: {{{bucket}, access_key_id_file: token, ca_file: {FILE}}}}}")
        for name, parameter in [("ca", "sslmode=verify-full&sslrootcert"), ("password", "password_file")]:
            url = f"postgres://app@{CLOSED}/shop?{parameter}={FILE}"
            self.write(f"dataset-{name}.yaml", f"datasets: {{shop.sales: {{url: '{url}', projects: [shop]}}}}")

    def certificate(self, name: str, *extensions: str) -> dict[str, str]:
        """Writes a self-signed certificate and its key, and returns the settings that use them."""
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost".split()
        options = [word for extension in extensions for word in ("-addext", extension)]
        options += ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
        subprocess.run([*command, *options], cwd=self.directory, check=True, capture_output=True)
        return {"TLS_CERT_FILE": f"{name}.crt", "TLS_KEY_FILE": f"{name}.key"}

    def test_a_missing_file_is_named(self) -> None:
        for settings in [settings for settings, _ in SETTINGS_WITH_FILES] + SETTINGS_WITH_SECRETS:
            with self.subTest(settings):
                self.assert_result(self.check(settings), 1, FILE, "No such file")

    def test_an_invalid_file_is_named(self) -> None:
        self.write(FILE, "{{ junk\n")

        for settings, cause in [*SETTINGS_WITH_FILES, (OIDC | {"AUTH_KEYS_FILE": FILE}, "line 1")]:
            with self.subTest(settings):
                self.assert_result(self.check(settings), 1, FILE, cause)

    def test_a_file_with_the_brokers_url_is_read_with_the_settings(self) -> None:
        self.assert_result(self.check({"BROKER_URL_FILE": FILE}), 2, FILE, "No such file")
        self.assert_result(self.check({"BROKER_URL_FILE": self.write(FILE, "junk")}), 2, FILE, "a whole URL")

    def test_a_no_break_space_in_the_policy_is_named(self) -> None:
        for name, text in [("policy.yaml", "projects:\u00a0{}\nquotas: {}"), ("policy.toml", "projects =\u00a0{}")]:
            with self.subTest(name):
                self.assert_result(self.check({"AUTH_POLICY_FILE": self.write(name, text)}), 1, "no-break space")

    def test_a_preloads_reference_to_another_resource_is_named_and_hides_no_mistake(self) -> None:
        schema = "projects/shop/schemas/order"
        topic = f"{{name: projects/shop/topics/orders, schemaSettings: {{schema: {schema}, encoding: JSON}}}}"
        subscription = "name: projects/shop/subscriptions/billing, topic: projects/shop/topics/orders"

        for seconds, code, cause in [(60, 0, f"refers to {schema}"), (5000, 1, "5000")]:
            self.write(FILE, f"topics: [{topic}]\nsubscriptions: [{{{subscription}, ackDeadlineSeconds: {seconds}}}]")
            self.assert_result(self.check({"PRELOAD_FILE": FILE}), code, cause)

    def test_a_certificate_must_match_its_key_and_should_be_for_servers(self) -> None:
        client = self.certificate("client", "extendedKeyUsage=clientAuth", "basicConstraints=CA:FALSE")

        self.assertEqual(self.check(TLS).stderr, "")
        self.assert_result(self.check(TLS | {"TLS_KEY_FILE": "client.key"}), 1, "KeyMismatch")
        self.assert_result(self.check(client), 0, "does not include servers")

        marked_as_ca = self.certificate("ca", "extendedKeyUsage=clientAuth", "basicConstraints=CA:TRUE")
        self.assert_result(self.check(marked_as_ca), 0, "does not include servers")


class Redis(CheckConfig):
    def test_a_server_that_a_node_rejects(self) -> None:
        primary = self.start_redis()
        self.assert_result(self.check({"BROKER_URL": redis_url(primary)}), 0, "effective durability: fsync")
        self.assert_rejected(redis_url(primary), "needs 1 connected replicas", DURABILITY="replicas:1")
        self.assert_rejected(redis_url(primary, "redis+cluster"), "cluster support disabled")

        for options, cause in [
            (f"--replicaof 127.0.0.1 {primary.port}", "is a replica"),
            ("--maxmemory 100mb --maxmemory-policy allkeys-lru", "must be noeviction"),
            (f"--cluster-enabled yes --cluster-port {free_port()}", "Cluster mode"),
            ("--min-replicas-to-write 1", "NOREPLICAS"),
            ("--rename-command FCALL OTHER", "unknown command 'FCALL'"),
            ("--rename-command FUNCTION OTHER", "unknown command 'FUNCTION'"),
        ]:
            self.assert_rejected(redis_url(self.start_redis(*options.split())), cause)

        primary.ask("HSET", "gcp.catalog.{landline}", "v", "99")
        self.assert_rejected(redis_url(primary), "has format 99")

    def test_a_url_that_leads_to_no_primary(self) -> None:
        primary = self.start_redis()
        sentinel = self.start_redis(sentinel=f"sentinel monitor main 127.0.0.1 {primary.port} 1\n")
        without_slots = self.start_redis("--cluster-enabled", "yes", "--cluster-port", str(free_port()))

        self.assert_result(self.check({"BROKER_URL": redis_url(sentinel, "redis+sentinel") + "/main"}), 0, "durability: fsync")
        self.assert_rejected(redis_url(sentinel, "redis+sentinel") + "/other", "knows no master 'other'")
        self.assert_rejected(redis_url(primary, "redis+sentinel") + "/main", "unknown command 'SENTINEL'")
        self.assert_rejected(redis_url(sentinel), "is a Sentinel")
        self.assert_rejected(redis_url(without_slots, "redis+cluster"), "some slots have no server")

    def test_a_missing_permission(self) -> None:
        # Before a first start or an upgrade, Redis does not have this build's functions.
        new, used = self.start_redis(), self.start_redis()
        self.start_node(BROKER_URL=redis_url(used)).stop()
        commands = {"~gcp.*": "SET", "&gcp.*": "PUBLISH", "+@scripting": "fcall", "+time": "TIME", "+info": "info"}

        for server in (new, used):
            url = redis_url(server).replace("://", "://app:secret@")
            for permission, command in commands.items():
                others = [other for other in REDIS_PERMISSIONS if other != permission]
                server.ask("ACL", "SETUSER", "app", "reset", "on", ">secret", *others)
                self.assert_rejected(url, f"no permissions to run the '{command}' command")

            for rules in (REDIS_PERMISSIONS, ["-eval"]):
                server.ask("ACL", "SETUSER", "app", *rules)
                declared = {"BROKER_URL": url, "DURABILITY_DECLARATIONS": "appendfsync-always"}
                self.assert_result(self.check(declared), 0, "effective durability")


class PostgreSQL(CheckConfig):
    def test_a_server_that_a_node_rejects(self) -> None:
        server = self.start_postgres()
        self.assert_result(self.check({"BROKER_URL": server.url}), 0, "effective durability: fsync")
        self.assert_rejected(server.url + "_absent", "does not exist")
        self.assert_rejected(server.url, "waits for 0 standbys", DURABILITY="replicas:1")

        server.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        server.sql("SELECT pg_reload_conf()")
        wait_until(lambda: server.sql("SHOW synchronous_standby_names"), "the new setting")
        self.assert_rejected(server.url, "0 are connected")

    def test_a_role_or_schema_that_a_node_cannot_use(self) -> None:
        server = self.start_postgres()
        self.start_node(BROKER_URL=server.url).stop()
        server.sql("CREATE ROLE app LOGIN; CREATE SCHEMA own AUTHORIZATION app; CREATE SCHEMA empty")
        server.sql("CREATE SCHEMA shop AUTHORIZATION app CREATE TABLE orders ()")
        app = server.url.replace("postgres@", "app@")

        self.assert_result(self.check({"BROKER_URL": f"{app}?schema=own"}), 0, "effective durability: fsync")
        self.assert_rejected(f"{app}?schema=absent", "app may not create a schema")
        self.assert_rejected(f"{app}?schema=empty", "app may not create tables")
        self.assert_rejected(f"{app}?schema=shop", "contains other objects")
        self.assert_rejected(app, "permission denied for schema landline")

        server.sql("ALTER ROLE app SET default_transaction_isolation = serializable")
        self.assert_rejected(f"{app}?schema=own", "must be read committed")

        server.sql("INSERT INTO landline.migrations VALUES (99)")
        self.assert_rejected(server.url, "has version 99")

    def test_a_standby_is_rejected_unless_the_primary_may_be_unreachable(self) -> None:
        standby = self.start_postgres(primary_port=self.start_postgres().port)

        self.assert_rejected(standby.url, "the URL must include the primary")
        self.assert_result(self.check({"BROKER_URL": standby.url.replace("@", f"@{CLOSED},")}), 0, "durability: unknown")
