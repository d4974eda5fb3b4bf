#!/usr/bin/env python3
"""Authenticates Google's Python client with a pod's service account token, issued by a real Kubernetes API server.

Needs etcd, kube-apiserver and openssl on PATH (conda-forge: etcd, kubernetes-server) and google-cloud-pubsub.
LANDLINE_BINARY names the binary. Everything listens on loopback. No kubelet runs: the script requests the pod-bound token from
the TokenRequest API and writes it to a file, as the kubelet does for a projected volume.
"""

import contextlib
import json
import os
import re
import tempfile
from collections.abc import Callable
from pathlib import Path

import requests
from api_server import Cluster, prepare, running
from google.api_core import exceptions
from google.cloud import pubsub_v1
from support import BINARY, ROOT, free_port

TOPIC, SUBSCRIPTION = "projects/shop/topics/orders", "projects/shop/subscriptions/billing"


def use_pod(name: str, port: int) -> dict:
    """Installs the manual's credentials file as the application default credentials. Returns the client options."""
    page = (ROOT / "docs/operating/authentication.md").read_text()
    credentials = json.loads(re.findall(r"```json\n(.*?)```", page, re.DOTALL)[0])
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
    serve, url = [BINARY, "serve", *(f"--set={setting}" for setting in settings.split())], f"https://localhost:{port}/"

    def get_topic(pod: str) -> None:
        pubsub_v1.PublisherClient(client_options=use_pod(pod, port)).get_topic(topic=TOPIC, retry=None)

    with running(serve, url):
        headers = {"Authorization": f"Bearer {Path('orders.token').read_text()}"}
        assert requests.get(f"{url}v1/{TOPIC}", headers=headers, timeout=60).status_code == 503
        assert "HTTP status 403" in Path(f"{Path(BINARY).name}.log").read_text()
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
