#!/usr/bin/env python3
"""Authenticates Google's Python client with a pod's service account token, issued by a real Kubernetes API server.

Needs etcd, kube-apiserver and openssl on PATH (conda-forge: etcd, kubernetes-server) and google-cloud-pubsub.
LANDLINE_BIN names the binary. Everything listens on loopback. No kubelet runs: the script requests the pod-bound token from the
TokenRequest API and writes it to a file, as the kubelet does for a projected volume.
"""

import contextlib
import http.server
import json
import os
import re
import secrets
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import requests
from google.api_core import exceptions
from google.cloud import pubsub_v1

ROOT = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ.get("LANDLINE_BIN", ROOT / "target/release/landline")).resolve()
TOPIC, SUBSCRIPTION = "projects/shop/topics/orders", "projects/shop/subscriptions/billing"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextlib.contextmanager
def running(command: list[str], ready_url: str) -> Iterator[None]:
    log = Path(f"{Path(command[0]).name}.log")
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            deadline = time.monotonic() + 300
            while True:
                with contextlib.suppress(requests.RequestException):
                    if requests.get(ready_url, timeout=10).ok:
                        break
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-3000:]
                time.sleep(0.5)
            yield
        finally:
            process.kill()


class Cluster:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        etcd, port = f"http://127.0.0.1:{free_port()}", free_port()
        self.url, self.admin = f"https://localhost:{port}", secrets.token_hex()
        Path("users.csv").write_text(f"{self.admin},admin,admin,system:masters\n")
        command = f"etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls=http://127.0.0.1:0"
        stack.enter_context(running(command.split(), f"{etcd}/health"))
        command = f"""kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24
            --tls-cert-file=server.pem --tls-private-key-file=server.key --authorization-mode=RBAC --token-auth-file=users.csv
            --service-account-issuer={self.url} --service-account-key-file=sa.key --service-account-signing-key-file=sa.key"""
        stack.enter_context(running(command.split(), f"{self.url}/readyz"))
        self.create("", {"metadata": {"name": "shop"}})

    def create(self, path: str, body: dict) -> dict:
        headers = {"Authorization": f"Bearer {self.admin}"}
        response = requests.post(f"{self.url}/api/v1/namespaces{path}", json=body, headers=headers, timeout=60)
        assert response.ok, response.text
        return response.json()

    def project_token(self, name: str, audiences: list[str]) -> None:
        """Creates a service account and a pod, and writes the pod's token to NAME.token."""
        self.create("/shop/serviceaccounts", {"metadata": {"name": name}})
        pod = {"serviceAccountName": name, "containers": [{"name": "app", "image": "app"}]}
        self.create("/shop/pods", {"metadata": {"name": name}, "spec": pod})
        spec = {"audiences": audiences, "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}}
        Path(f"{name}.token").write_text(self.create(f"/shop/serviceaccounts/{name}/token", {"spec": spec})["status"]["token"])


def prepare() -> None:
    """Creates the certificates, and sends any request for Google's own services to a local server that rejects it."""
    new = "req -x509 -newkey rsa:2048 -nodes"
    for command in [
        "genrsa -out sa.key 2048",
        f"{new} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign",
        f"""{new} -subj /CN=localhost -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key
            -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -addext basicConstraints=CA:FALSE""",
    ]:
        subprocess.run(["openssl", *command.split()], check=True, capture_output=True)
    sink = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
    threading.Thread(target=sink.serve_forever, daemon=True).start()
    address = f"127.0.0.1:{sink.server_port}"
    proxy = {"http_proxy": f"http://{address}", "https_proxy": f"http://{address}", "no_proxy": "localhost,127.0.0.1"}
    os.environ.update(proxy | {name.upper(): value for name, value in proxy.items()})
    os.environ.update(GCE_METADATA_HOST=address, GCE_METADATA_IP=address, GOOGLE_CLOUD_PROJECT="shop")
    os.environ.update(REQUESTS_CA_BUNDLE="ca.pem", GRPC_DEFAULT_SSL_ROOTS_FILE_PATH="ca.pem")
    os.environ.pop("PUBSUB_EMULATOR_HOST", None)


def use_pod(name: str, port: int) -> dict:
    """Installs the manual's credentials file as the application default credentials. Returns the client options."""
    credentials = json.loads(re.findall(r"```json\n(.*?)```", (ROOT / "docs/security.md").read_text(), re.DOTALL)[0])
    credentials.update(token_url=f"https://localhost:{port}/token", credential_source={"file": f"{name}.token"})
    Path(f"{name}.json").write_text(json.dumps(credentials))
    os.environ["GOOGLE_APPLICATION_CREDENTIALS"] = f"{name}.json"
    return {"api_endpoint": f"localhost:{port}"}


def expect_error(text: str, call: Callable[[], object]) -> None:
    try:
        call()
    except exceptions.GoogleAPICallError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"expected an error with {text!r}")


def check(cluster: Cluster) -> None:
    for name, audiences in [("landline", []), ("orders", ["landline"]), ("no-role", ["landline"])]:
        cluster.project_token(name, audiences)
    member = f"principal://{cluster.url.removeprefix('https://')}/subject/system:serviceaccount:shop:orders"
    Path("policy.json").write_text(json.dumps({"projects": {"shop": [{"role": "roles/pubsub.editor", "members": [member]}]}}))
    port = free_port()
    settings = f"""PORT={port} BROKER_URL=memory: ADMIN_ADDRESS= TLS_CERT_FILE=server.pem TLS_KEY_FILE=server.key AUTH=enforce
        AUTH_POLICY_FILE=policy.json AUTH_OIDC_ISSUERS={cluster.url} AUTH_AUDIENCES=landline AUTH_OIDC_CA_FILE=ca.pem"""
    serve, url = [str(BINARY), "serve", *(f"--set={setting}" for setting in settings.split())], f"https://localhost:{port}/"

    def get_topic(pod: str) -> None:
        pubsub_v1.PublisherClient(client_options=use_pod(pod, port)).get_topic(topic=TOPIC, retry=None)

    with running(serve, url):
        headers = {"Authorization": f"Bearer {Path('orders.token').read_text()}"}
        assert requests.get(f"{url}v1/{TOPIC}", headers=headers, timeout=60).status_code == 503
        assert "HTTP status 403" in Path(f"{BINARY.name}.log").read_text()
        print("ok: the API server rejects anonymous discovery, and callers get 503")

    with running([*serve, f"--set=AUTH_OIDC_TOKEN_FILES={cluster.url}=landline.token"], url):
        options = use_pod("orders", port)
        publisher = pubsub_v1.PublisherClient(client_options=options)
        subscriber = pubsub_v1.SubscriberClient(client_options=options)
        publisher.create_topic(name=TOPIC)
        subscriber.create_subscription(name=SUBSCRIPTION, topic=TOPIC)
        publisher.publish(TOPIC, b"keyless").result(60)
        [received] = subscriber.pull(subscription=SUBSCRIPTION, max_messages=1).received_messages
        assert received.message.data == b"keyless"
        subscriber.acknowledge(subscription=SUBSCRIPTION, ack_ids=[received.ack_id])
        assert pubsub_v1.PublisherClient(client_options=options, transport="rest").get_topic(topic=TOPIC).name == TOPIC
        print("ok: the pod publishes, pulls and acknowledges over gRPC, and reads over REST")
        expect_error("Permission 'pubsub.topics.get' denied", lambda: get_topic("no-role"))
        print("ok: a pod without a role is denied")
        expect_error("another audience", lambda: get_topic("landline"))
        print("ok: a token for the API server is not exchanged")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory), contextlib.ExitStack() as processes:
        prepare()
        check(Cluster(processes))
