"""The examples of docs/operating/kubernetes.md and manual-setup.md, from their text, and variations of them."""

import requests
import yaml
from external_brokers import PostgreSQL, Redis
from release import BINARY, Release, manual, run, wait_for

PAGE = "operating/kubernetes.md"
BY_HAND = "operating/manual-setup.md"
PRELOAD = {"PRELOAD": "shop,reports:mailer"}
SCHEDULER = yaml.safe_load(manual("using/recipes.md", "Cloud Scheduler", "yaml")[0])["scheduler"]
# It runs only when a test starts it.
SCHEDULER["jobs"]["nightly-report"]["paused"] = True
REPORT = (b'{"period": "day"}', {"origin": "schedule"})
ADMIN = ["--ca-file=ca.crt", "--key-file=admin.json"]


class Examples(Release):
    def create_secrets(self) -> None:
        commands = manual(BY_HAND, "Certificates")[:3] + manual(BY_HAND, "Secrets for Kubernetes")[:2]
        self.shell("".join(commands), NAMESPACE=self.namespace)

    def install_and_use(self, heading: str, pods: int, url: str = "", flags: str = "") -> None:
        self.create_secrets()
        flags += f" --values={self.base} --set=settings.ADVERTISED_ENDPOINT=landline.{self.namespace}:8085"
        self.assertNotIn("WARNING", self.shell(manual(BY_HAND, heading)[0], flags, IMAGE="localhost/landline", URL=url))
        self.assertEqual(len(self.pods()), pods)
        self.helm("test", "landline")

        topics = f"https://{self.forward(8085)}/v1/projects/shop/topics"
        self.assertEqual(requests.get(topics, verify=str(self.directory / "ca.crt"), timeout=60).status_code, 401)
        for password, status in (((self.directory / "password").read_text().strip(), 200), ("wrong", 401)):
            headers = {"Authorization": f"Bearer {password}"}
            self.assertEqual(requests.get(f"http://{self.forward(9090)}/topics", headers=headers, timeout=60).status_code, status)

        self.secret("cron", {"key.json": (self.directory / "admin.json").read_text()})
        self.deploy({"settings": PRELOAD, "scheduler": SCHEDULER | {"keySecret": "cron"}}, "--reuse-values")
        self.run_job("landline-publish-nightly-report")
        self.assertEqual(self.pull("shop/mailer", f"--endpoint=https://{self.forward(8085)}", *ADMIN), [REPORT])

    def test_embedded(self) -> None:
        self.install_and_use("Embedded broker", 1)

    def test_redis(self) -> None:
        redis = Redis(self)
        self.install_and_use("Redis or Valkey", 2, redis.url, f"--set-json=networkPolicy.brokerPorts=[{redis.server.port}]")

    def test_postgres(self) -> None:
        postgres = PostgreSQL(self)
        self.install_and_use("PostgreSQL", 2, postgres.url, f"--set=postgres.port={postgres.server.port}")

    def test_every_job_works_with_client_certificates_and_a_custom_role(self) -> None:
        self.create_secrets()
        self.shell("""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cron -keyout client.key -out client.crt \\
            -CA issuer.crt -CAkey issuer.key -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE
        cat issuer.crt >>client.crt
        kubectl create secret tls client --cert client.crt --key client.key
        """)
        role = "projects/shop/roles/reporter"
        policy = {
            "roles": {role: ["pubsub.topics.publish"]},
            "projects": {"shop": [{"role": role, "members": ["principal://tls/cron"]}]},
        }
        values = {
            "settings": {"AUTH": "enforce", **PRELOAD},
            "auth": {"keysSecret": "landline-keys", "admins": ["serviceAccount:admin@shop.example"], "policy": policy},
            "tls": {"secretName": "landline-tls", "clientAuth": "required"},
            "metrics": {"tls": True},
            "console": {"passwordSecret": "landline-console"},
            "backup": {"enabled": True},
            "scheduler": SCHEDULER | {"clientCertSecretName": "client"},
            "test": {"clientCertSecretName": "client"},
        }
        self.deploy(values)

        self.run_job("landline-publish-nightly-report")
        self.assertIn("Saved", self.run_job("landline-backup"))
        self.helm("test", "landline")

        client = ["--client-cert-file=client.crt", "--client-key-file=client.key"]
        self.assertEqual(self.pull("shop/mailer", f"--endpoint=https://{self.forward(8085)}", *client, *ADMIN), [REPORT])
        delete = [BINARY, "topics", "delete", "shop/reports", f"--endpoint=https://{self.forward(8085)}", "--ca-file=ca.crt"]
        self.assertIn("denied", run(*delete, *client, cwd=self.directory, succeeds=False))

    def test_helm_test_passes_only_while_a_node_serves(self) -> None:
        self.create_secrets()
        own_certificate = {
            "settings": {"TLS_CERT_FILE": "/etc/own/tls.crt", "TLS_KEY_FILE": "/etc/own/tls.key"},
            "extraVolumes": [{"name": "own", "secret": {"secretName": "landline-tls"}}],
            "extraVolumeMounts": [{"name": "own", "mountPath": "/etc/own"}],
        }
        for values in (own_certificate, {}):
            self.deploy(values)
            self.helm("test", "landline")

        self.kubectl("scale", "statefulset/landline", "--replicas=0")
        wait_for("the pod to stop", lambda: not self.pods())
        self.helm("test", "landline", succeeds=False)

    def test_a_node_finds_the_credentials_and_the_claim_of_its_exports(self) -> None:
        self.secret("warehouse", {"password": "c"})
        self.secret("lake-keys", {"id": "a", "secret": "b"})
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "exports"}, "spec": spec})
        # A node reads the credential files at startup, but contacts only destinations that a subscription uses.
        self.deploy(yaml.safe_load(manual(PAGE, "Exports", "yaml")[0]) | {"settings": PRELOAD})

        body = {"topic": "projects/shop/topics/reports", "cloudStorageConfig": {"bucket": "archive"}}
        response = requests.put(f"http://{self.address()}/v1/projects/shop/subscriptions/files", json=body, timeout=60)
        self.assertEqual(response.json()["cloudStorageConfig"]["state"], "ACTIVE")

    def test_a_node_runs_as_the_user_that_openshift_would_assign(self) -> None:
        self.submit(yaml.safe_load(manual(PAGE, "OpenShift", "yaml")[0]) | {"nodeSelector": {"no": "machine"}})
        context = self.get("statefulset/landline")["spec"]["template"]["spec"]["securityContext"]
        self.assertEqual(context.keys() & {"runAsUser", "runAsGroup", "fsGroup"}, set())

        self.create_secrets()
        assigned = {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}
        self.deploy({"podSecurityContext": assigned, "tls": {"secretName": "landline-tls"}, "settings": PRELOAD})
        self.helm("test", "landline")

    def test_additional_containers_and_a_node_port_can_be_added_and_rolled_back(self) -> None:
        self.deploy({})
        [pod] = self.pods()
        image = pod["spec"]["containers"][0]["image"]
        sidecar = ["serve", "--set=BIND=127.0.0.1", "--set=PORT=8086", "--set=BROKER_URL=memory:", "--set=ADMIN_ADDRESS="]
        values = {
            "commonLabels": {"team": "shop"},
            "commonAnnotations": {"example.com/owner": "shop"},
            "initContainers": [{"name": "first", "image": image, "args": ["--version"]}],
            "extraContainers": [{"name": "second", "image": image, "args": sidecar}],
            "service": {"type": "NodePort", "nodePort": 30080, "externalTrafficPolicy": "Local"},
        }
        self.deploy(values)

        self.assertIn("landline", self.kubectl("logs", "--selector=team=shop", "--container=first"))
        self.assertEqual(len(self.containers()), 2)
        self.address()
        run(BINARY, "healthcheck", f"--address={pod['status']['hostIP']}:30080")

        self.roll_back()
        self.assertEqual(len(self.containers()), 1)
