#!/usr/bin/env python3
"""The cluster's DNS records and its default storage class. cluster.sh runs this on the node, in CLUSTER_DIR."""

import http.client
import json
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

context = ssl.create_default_context(cafile="ca.crt")
context.load_cert_chain("node.crt", "node.key")
connection = http.client.HTTPSConnection(sys.argv[1], 6443, context=context, timeout=60)


def api(path: str, body: dict | None = None) -> dict:
    connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, {"content-type": "application/json"})
    return json.load(connection.getresponse())


def items(path: str) -> list[dict]:
    return api(f"{path}?resourceVersion=0")["items"]


def records() -> Iterator[tuple[str, str]]:
    """Like CoreDNS, a headless Service resolves only to its ready pods."""
    for service in items("/api/v1/services"):
        if service["spec"].get("clusterIP", "None") != "None":
            yield service["spec"]["clusterIP"], "{name}.{namespace}".format(**service["metadata"])
    for group in items("/apis/discovery.k8s.io/v1/endpointslices"):
        labels = group["metadata"].get("labels", {})
        for endpoint in group.get("endpoints") or []:
            if "service.kubernetes.io/headless" in labels and endpoint["conditions"].get("ready"):
                name = f"{labels['kubernetes.io/service-name']}.{group['metadata']['namespace']}"
                yield endpoint["addresses"][0], name
                if "hostname" in endpoint:
                    yield endpoint["addresses"][0], f"{endpoint['hostname']}.{name}"


def provision(claim: dict) -> None:
    """Like a new ext4 disk, a volume belongs to root and has lost+found. Unlike hostPath, a local volume gets the fsGroup."""
    metadata = claim["metadata"]
    spec = claim["spec"]
    if spec.get("volumeName") or "volume.kubernetes.io/selected-node" not in metadata.get("annotations", {}):
        return
    path = Path("volumes", f"{metadata['name']}-{metadata['uid'][:8]}").resolve()
    (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
    volume = {
        "storageClassName": spec["storageClassName"],
        "accessModes": spec["accessModes"],
        "capacity": spec["resources"]["requests"],
        "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(path)},
        "nodeAffinity": {
            "required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}
        },
    }
    api("/api/v1/persistentvolumes", {"metadata": {"name": path.name}, "spec": volume})


default = {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
storage = {"provisioner": "landline.test/local", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": True}
api("/apis/storage.k8s.io/v1/storageclasses", {"metadata": default, **storage})
hosts = Path("hosts").resolve()
dns = subprocess.Popen(
    ["dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/", f"--addn-hosts={hosts}"]
)
# SIGHUP would end dnsmasq before it has installed its handler.
time.sleep(3)
while dns.poll() is None:
    try:
        text = "".join(f"{address} {name}.svc.cluster.local\n" for address, name in sorted(records()))
        if text != hosts.read_text():
            hosts.write_text(text)
            dns.send_signal(signal.SIGHUP)
        for claim in items("/api/v1/persistentvolumeclaims"):
            provision(claim)
    except (OSError, KeyError, http.client.HTTPException) as error:
        print(repr(error), flush=True)
        connection.close()
    time.sleep(1)
