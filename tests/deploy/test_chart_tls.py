"""Traefik and Prometheus connect to a pod's address, so they need a CA and a name to verify a node."""

import unittest

import helm
from test_chart import CHART, one, render

TRANSPORT = "traefik.ingress.kubernetes.io/service.serverstransport"
AUTH = {"keysSecret": "keys", "admins": ["user:ann@shop.example"]}
TLS = {"tls": {"secretName": "tls"}, "settings": {"AUTH": "enforce"}, "auth": AUTH}
INGRESS = {"ingress": {"enabled": True, "className": "traefik", "hosts": ["pubsub.example"]}}
CONSOLE = {
    "metrics": {"tls": True},
    "console": {"service": {"enabled": True}, "url": "https://console.example", "ingress": {"enabled": True}},
}
WITH_TRANSPORT = {"tls": {"secretName": "tls", "traefikTransport": True}}


def warnings(values: dict) -> str:
    lines = helm.run("template", "release", CHART, values=values).splitlines()
    return " ".join(line for line in lines if line.startswith("# WARNING"))


class Verification(unittest.TestCase):
    def test_both_services_select_the_transport(self) -> None:
        objects = render(TLS | INGRESS | CONSOLE | WITH_TRANSPORT, "landline")
        self.assertEqual(
            one(objects, "ServersTransport")["spec"], {"serverName": "landline.somewhere", "rootCAsSecrets": ["tls"]}
        )

        for suffix in ("", "-console"):
            annotations = one(objects, "Service", suffix)["metadata"]["annotations"]
            self.assertEqual(annotations[TRANSPORT], "somewhere-landline@kubernetescrd")

    def test_an_ingress_that_traefik_cannot_verify_causes_a_warning(self) -> None:
        for route in (INGRESS, CONSOLE):
            self.assertIn("tls.traefikTransport", warnings(TLS | route))
            self.assertEqual(warnings(TLS | route | WITH_TRANSPORT), "")

        self.assertEqual(warnings(TLS | {"ingress": INGRESS["ingress"] | {"className": "nginx"}}), "")
        self.assertEqual(warnings(TLS | INGRESS | {"service": {"annotations": {TRANSPORT: "own@file"}}}), "")

    def test_the_monitor_trusts_the_ca_of_the_certificate(self) -> None:
        objects = render(TLS | {"metrics": {"tls": True, "serviceMonitor": {"enabled": True}}}, "landline")
        [endpoint] = one(objects, "ServiceMonitor")["spec"]["endpoints"]
        expected = {"ca": {"secret": {"name": "tls", "key": "ca.crt"}}, "serverName": "landline-pods.somewhere.svc"}
        self.assertEqual(endpoint["tlsConfig"], expected)

    def test_a_monitor_without_a_known_ca_causes_a_warning(self) -> None:
        settings = {"ADMIN_TLS_CERT_FILE": "/own/tls.crt", "ADMIN_TLS_KEY_FILE": "/own/tls.key"}
        self.assertIn("tlsConfig", warnings({"settings": settings, "metrics": {"serviceMonitor": {"enabled": True}}}))
