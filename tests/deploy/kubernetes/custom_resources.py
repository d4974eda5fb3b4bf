"""Definitions of the custom resources that the chart and Traefik use. They supply defaults, but do not validate the resources."""

import json

from release import has_condition, run, wait_for

GATEWAY_API = "gateway.networking.k8s.io"
TRAEFIK = "traefik.io"
KINDS = {
    GATEWAY_API: ["GatewayClass", "Gateway", "GRPCRoute", "HTTPRoute", "TLSRoute", "ReferenceGrant", "BackendTLSPolicy"],
    "gateway.envoyproxy.io": ["BackendTrafficPolicy"],
    "monitoring.coreos.com": ["ServiceMonitor", "PrometheusRule"],
    # Traefik's provider starts only when all of them exist.
    TRAEFIK: [
        *("IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP"),
        *("ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService"),
    ],
}
VERSIONS = {"ReferenceGrant": "v1beta1", "BackendTrafficPolicy": "v1alpha1"} | dict.fromkeys(KINDS[TRAEFIK], "v1alpha1")


def any_object(**properties: dict) -> dict:
    return {"type": "object", "x-kubernetes-preserve-unknown-fields": True, "properties": properties}


def list_of(**properties: dict) -> dict:
    return {"type": "array", "items": any_object(**properties)}


def default(value: object) -> dict:
    return {"x-kubernetes-preserve-unknown-fields": True, "default": value}


# Traefik expects the API server to fill in these defaults of the Gateway API.
SPECS = {
    "Gateway": any_object(listeners=list_of(allowedRoutes=default({"namespaces": {"from": "Same"}}))),
    "GRPCRoute": any_object(
        parentRefs=list_of(group=default(GATEWAY_API), kind=default("Gateway")),
        rules=list_of(backendRefs=list_of(group=default(""), kind=default("Service"), weight=default(1))),
    ),
}


def definition(group: str, kind: str) -> dict:
    plural = kind.lower().replace("policy", "policie").replace("class", "classe") + "s"
    version = {
        "name": VERSIONS.get(kind, "v1"),
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": any_object(spec=SPECS.get(kind, any_object()))},
    }
    scope = "Cluster" if kind == "GatewayClass" else "Namespaced"
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        # The API server requires this annotation in groups under k8s.io.
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved, for tests only"}},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    }


def wait_for_definitions() -> None:
    """`kubectl wait` fails for a definition that is too new to have any condition."""

    def are_established() -> bool:
        items = json.loads(run("kubectl", "get", "customresourcedefinitions", "--output=json"))["items"]
        return all(has_condition(item, "Established") for item in items)

    wait_for("the definitions", are_established)


def define_custom_resources() -> None:
    """Creates the definitions that the cluster lacks, and leaves the others unchanged."""
    installed = run("kubectl", "get", "customresourcedefinitions", "--output=jsonpath={.items[*].metadata.name}").split()
    for group, kinds in KINDS.items():
        for kind in kinds:
            item = definition(group, kind)
            if item["metadata"]["name"] not in installed:
                run("kubectl", "create", "--filename=-", stdin=json.dumps(item))

    wait_for_definitions()
