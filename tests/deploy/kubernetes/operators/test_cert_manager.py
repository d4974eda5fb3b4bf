"""cert-manager issues the certificate that `landline init --issuer` requests, and renews it under traffic."""

import base64
import json
import os
import ssl

from guide import report
from installation import BUILT, Installation, define
from release import wait_for
from traffic import Traffic

# A certificate lasts 90 days by default, so this renews it when it is two minutes old.
RENEW_BEFORE = f"{90 * 24 * 60 - 2}m"


class CertManager(Installation):
    def test_the_certificate_is_issued_and_renewed_under_traffic(self) -> None:
        self.create_issuer()
        save_ca = self.generate_files("--issuer company --name pubsub.googleapis.com").splitlines()[-1]
        self.install_chart()
        self.follow(save_ca)
        self.assertEqual((self.directory / "ca.crt").read_text(), (self.directory / "company.crt").read_text())

        first = self.secret_certificate()
        self.assertEqual(self.served_certificates(), {first})
        containers = self.containers()
        report("issued")

        with Traffic(f"{self.service_ip}:443", self.directory / "admin.json") as traffic:
            self.kubectl(
                "patch", "certificate/landline", "--type=merge", "--patch", json.dumps({"spec": {"renewBefore": RENEW_BEFORE}})
            )
            wait_for("the renewal", lambda: self.secret_certificate() != first)
            wait_for("the nodes to reload", lambda: first not in self.served_certificates())
            report("renewed")

        self.assertEqual(traffic.failed_acks, [])
        self.assertEqual(self.containers(), containers)

    def create_issuer(self) -> None:
        define(*(BUILT / "cert-manager-source/deploy/crds").glob("cert-manager.io_*.yaml"))
        self.start_controller("cert-manager", os.environ["KUBECONFIG"])

        self.shell("""
        openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN=company -keyout company.key -out company.crt
        kubectl create secret tls company --cert company.crt --key company.key
        """)
        spec = {"ca": {"secretName": "company"}}
        self.apply({"apiVersion": "cert-manager.io/v1", "kind": "Issuer", "metadata": {"name": "company"}, "spec": spec})

    def secret_certificate(self) -> str:
        return base64.b64decode(self.get("secret/landline-tls")["data"]["tls.crt"]).decode()

    def served_certificates(self) -> set[str]:
        """The certificates of every node's API port and admin port, which must be signed by the issuer."""
        addresses = [(pod["status"]["podIP"], port) for pod in self.pods() for port in (8085, 9090)]
        return {ssl.get_server_certificate(address, ca_certs=str(self.directory / "ca.crt")) for address in addresses}
