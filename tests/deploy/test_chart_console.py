"""The console for teams: its objects, and a node that runs with the rendered settings and files."""

import base64
import copy
import http.client
import http.server
import json
import re
import tempfile
import threading
import unittest
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import helm
import yaml
from support import ROOT, Node, fetch, free_port, wait_until
from test_chart import cases, one, render
from test_chart_credentials import warnings

SECTION = (ROOT / "docs/operating/kubernetes.md").read_text(encoding="utf-8").split("\n## Console for teams\n")[1]
EXAMPLE = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", SECTION, re.DOTALL)[0])
HOST = "landline.shop.example"
PASSWORD = "a password for tests"


def example(changes: dict) -> dict:
    """The manual's example. The keys of `changes` are paths, as in `helm --set`."""
    values = copy.deepcopy(EXAMPLE)
    for path, value in changes.items():
        *parents, key = path.split(".")
        section = values
        for parent in parents:
            section = section.setdefault(parent, {})
        section[key] = value
    return values


class Objects(unittest.TestCase):
    def test_the_route_leads_to_the_console_port_and_the_load_balancer_does_not(self) -> None:
        timeouts = {"request": "0s"}
        changes = {"console.service.port": 8000, "console.httpRoute.timeouts": timeouts, "service.type": "LoadBalancer"}
        objects = render(example(changes))
        route = one(objects, "HTTPRoute")["spec"]
        service = one(objects, "Service", "-console")

        self.assertEqual((route["hostnames"], route["parentRefs"]), ([HOST], EXAMPLE["console"]["httpRoute"]["parentRefs"]))
        backend = {"name": service["metadata"]["name"], "port": 8000}
        self.assertEqual(route["rules"], [{"backendRefs": [backend], "timeouts": timeouts}])
        self.assertEqual([(port["port"], port["targetPort"]) for port in service["spec"]["ports"]], [(8000, "console")])
        [container] = one(objects, "StatefulSet")["spec"]["template"]["spec"]["containers"]
        self.assertIn({"name": "console", "containerPort": 8000}, container["ports"])

        self.assertNotIn("type", service["spec"])
        self.assertEqual([port["name"] for port in one(objects, "Service")["spec"]["ports"]], ["pubsub"])

    def test_the_ingress_follows_the_port_to_tls(self) -> None:
        for tls, scheme in ((False, "http"), (True, "https")):
            objects = render(cases()["postgres-teams"] | {"metrics": {"tls": tls}})
            ingress = one(objects, "Ingress")
            service = one(objects, "Service", "-console")
            [rule] = ingress["spec"]["rules"]

            self.assertEqual((rule["host"], ingress["spec"]["tls"][0]["hosts"]), ("console.example", ["console.example"]))
            backend = {"name": service["metadata"]["name"], "port": {"name": scheme}}
            self.assertEqual(rule["http"]["paths"][0]["backend"]["service"], backend)
            self.assertEqual(service["spec"]["ports"][0]["name"], scheme)
            self.assertEqual(ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"], scheme.upper())

    def test_the_network_policy_admits_the_gateway_only_to_the_console_and_allows_the_provider(self) -> None:
        values = cases()["postgres-teams"]
        policy = one(render(values), "NetworkPolicy")["spec"]

        peers = {port["port"]: rule["from"] for rule in policy["ingress"] for port in rule["ports"]}
        namespace: list[dict] = [{"podSelector": {}}]
        self.assertEqual(peers, {"pubsub": namespace, "metrics": namespace, "console": values["console"]["from"]})
        self.assertEqual({port["port"] for rule in policy["egress"] for port in rule["ports"]}, {53, 5432, 8443})

    def test_by_default_the_network_policy_admits_the_namespace_and_a_route_warns(self) -> None:
        values = example({"console.from": []})
        rule = {"from": [{"podSelector": {}}], "ports": [{"port": "console", "protocol": "TCP"}]}
        self.assertIn(rule, one(render(values), "NetworkPolicy")["spec"]["ingress"])

        [warning] = warnings(values)
        self.assertIn("console.from", warning)
        self.assertEqual(warnings(EXAMPLE), [])

    def test_the_issuers_can_name_their_keys_or_come_from_a_secret(self) -> None:
        issuers = "https://other.example, https://sso.shop.example=/keys.json"
        self.assertTrue(render(example({"settings.AUTH_OIDC_ISSUERS": issuers})))

        values = example({"secretSettings.AUTH_OIDC_ISSUERS": {"name": "sso", "key": "issuers"}})
        del values["settings"]["AUTH_OIDC_ISSUERS"]
        self.assertTrue(render(values))

    def test_mistakes_are_rejected_with_their_cause(self) -> None:
        for path, value, cause in [
            ("settings.AUTH", "audit", "need settings.AUTH: enforce"),
            ("settings.AUTH_OIDC_ISSUERS", "", "must be listed"),
            ("settings.AUTH_OIDC_ISSUERS", "https://sso.shop.example/other", "must be listed"),
            ("settings.CONSOLE_ADDRESS", "0.0.0.0:8000", "CONSOLE_ADDRESS: set one"),
            ("console.service.port", 9090, "must differ"),
            ("console.service.port", 8085, "must differ"),
            ("console.service.enabled", False, "needs console.service.enabled"),
            ("console.url", "", "and console.url"),
            ("console.url", "https://shop.example/landline", "console/url"),
            ("console.oidc.issuer", "", "single sign-on needs"),
            ("console.oidc.clientId", "", "single sign-on needs"),
            ("console.httpRoute.parentRefs", [], "needs console.httpRoute.parentRefs"),
            ("auth", {"policy": {"quotas": {"billing": {"topics": 1}}}}, "nobody has a role"),
            ("auth.policy.quotas.billing.topic", 1, "'topic' not allowed"),
            ("auth.policy.quotas.billing.topics", -1, "billing/topics"),
        ]:
            with self.subTest(path=path, value=value):
                self.assertRaisesRegex(helm.HelmError, re.escape(cause), render, example({path: value}))


class RunningNode(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.secrets = {"landline-sso": {"client-secret": "first"}, "admin": {"password": PASSWORD}}
        self.port = free_port()

    def start_provider(self, credentials: list[str]) -> str:
        """It records the client's credentials and rejects every code. tests/system/console uses a real provider."""
        port = free_port()
        issuer = f"http://127.0.0.1:{port}"
        endpoints = {name: f"{issuer}/{name}" for name in ("authorization_endpoint", "token_endpoint", "jwks_uri")}

        class Provider(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(json.dumps({"issuer": issuer, "keys": [], **endpoints}).encode())

            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                credentials.append(base64.b64decode(self.headers["Authorization"].removeprefix("Basic ")).decode())
                self.send_response_only(400)
                self.end_headers()

        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", port), Provider))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        return issuer

    def mount_volumes(self) -> None:
        """Writes the pod's ConfigMaps and Secrets where the kubelet would, but under `self.root`."""
        pod = one(self.objects, "StatefulSet")["spec"]["template"]["spec"]
        mounts = {mount["name"]: mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]}
        for volume in pod["volumes"]:
            if secret := volume.get("secret"):
                files = {item["path"]: self.secrets[secret["secretName"]][item["key"]] for item in secret["items"]}
            else:
                files = one(self.objects, "ConfigMap", volume["configMap"]["name"])["data"]

            directory = self.root / mounts[volume["name"]].lstrip("/")
            directory.mkdir(parents=True, exist_ok=True)
            for name, text in files.items():
                (directory / name).write_text(text, encoding="utf-8")

    def start(self, values: dict) -> Node:
        self.objects = render(values | {"metrics": {"port": free_port()}})
        self.mount_volumes()

        rendered = one(self.objects, "ConfigMap")["data"]
        settings = {name: re.sub("^(embedded:)?/", rf"\1{self.root}/", value) for name, value in rendered.items()}
        settings = {name: value.replace("0.0.0.0", "127.0.0.1") for name, value in settings.items()}
        node = self.enterContext(Node(settings | {"CONNECTORS_GCP_PORT": free_port()}, self.root / "node.log"))
        wait_until(node.is_ready, "the node", node.output)
        return node

    def get(self, path: str, host: str = HOST, **headers: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        self.addCleanup(connection.close)
        connection.request("GET", path, headers={"Host": host, **headers})
        return connection.getresponse()

    def test_single_sign_on_uses_the_values_and_the_current_secret(self) -> None:
        credentials: list[str] = []
        issuer = self.start_provider(credentials)
        local = {"settings.AUTH_OIDC_ISSUERS": issuer, "console.oidc.issuer": issuer, "console.service.port": self.port}
        self.start(example(local | {"console.oidc.scopes": ["email", "groups"]}))

        for secret in ("first", "second"):
            self.secrets["landline-sso"]["client-secret"] = secret
            self.mount_volumes()
            redirect = self.get("/login/start").headers
            query = dict(parse_qsl(urlsplit(redirect["Location"]).query))
            self.assertEqual((query["redirect_uri"], query["scope"]), (f"https://{HOST}/login/callback", "openid email groups"))
            self.get(f"/login/callback?code=1&state={query['state']}", Cookie=redirect["Set-Cookie"].split(";")[0])

        self.assertEqual(credentials, ["landline-console:first", "landline-console:second"])

    def test_without_single_sign_on_the_port_serves_its_hosts_and_the_audit_topic_but_no_metrics(self) -> None:
        changes = {"settings.AUTH_OIDC_ISSUERS": "", "console.oidc": {}, "console.passwordSecret": "admin"}
        preload = {"topics": [{"name": "projects/billing/topics/invoices"}]}
        node = self.start(example(changes | {"console.service.port": self.port, "preload": preload}))
        bearer = f"Bearer {PASSWORD}"

        for host, status in ((HOST, 200), ("release-landline-console.somewhere:9091", 200), ("other.example", 421)):
            self.assertEqual(self.get("/topics", host, Authorization=bearer).status, status, host)
        self.assertEqual(self.get("/topics").status, 401)
        self.assertEqual(self.get("/metrics", Authorization=bearer).status, 404)
        wait_until(lambda: b"invoices" in self.get("/api/v1/activity", Authorization=bearer).read(), "a record", node.output)

    def test_quotas_apply_without_authentication(self) -> None:
        quotas = {"billing": {"publish_bytes_per_second": 20_000_000, "backlog_bytes": "10GiB"}}
        values = {"auth": {"policy": {"quotas": quotas}}, "settings": {"PRELOAD": "billing,invoices:mailer"}}
        self.assertEqual(warnings(values), [])

        metrics = fetch(f"{self.start(values).admin}/metrics").decode()
        found = re.findall(r'landline_project_quota_limit{project_id="billing",quota="(\w+)"} (\S+)', metrics)
        limits = {quota: float(limit) for quota, limit in found}
        self.assertEqual(limits, {"publish_bytes_per_second": 20_000_000, "backlog_bytes": 10 * 2**30})
