"""A real Kubernetes API server with etcd, on loopback. Its files go to the working directory."""

import contextlib
import http.server
import os
import secrets
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import requests
from support import free_port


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
