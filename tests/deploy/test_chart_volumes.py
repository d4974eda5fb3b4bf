"""Argo CD and Flux keep every volume that Helm keeps. They decide by the annotations of the live object."""

import http.server
import json
import threading
import unittest

import helm
import yaml
from test_chart import CHART, one, render
from test_chart_values import BACKUP

SYNC_OPTIONS = "argocd.argoproj.io/sync-options"
KEPT = {
    "helm.sh/resource-policy": "keep",
    SYNC_OPTIONS: "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
    "kustomize.toolkit.fluxcd.io/prune": "disabled",
}
MAY_BE_PENDING = {"argocd.argoproj.io/ignore-healthcheck": "true"}


def resources(group_version, *kinds):
    listed = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get", "list"]} for kind in kinds]
    return {"kind": "APIResourceList", "groupVersion": group_version, "resources": listed}


class EmptyCluster(http.server.BaseHTTPRequestHandler):
    """A mock of the Kubernetes API that answers `lookup`."""

    def do_GET(self):
        body = {
            "/version": {"major": "1", "minor": "33", "gitVersion": "v1.33.0"},
            "/api": {"versions": ["v1"]},
            "/apis": {"groups": [{"name": "apps", "versions": [{"groupVersion": "apps/v1", "version": "v1"}]}]},
            "/api/v1": resources("v1", "ConfigMap", "PersistentVolumeClaim", "Secret", "Service", "ServiceAccount"),
            "/apis/apps/v1": resources("apps/v1", "Deployment", "StatefulSet"),
            "/apis/apps/v1/namespaces/default/statefulsets": {"apiVersion": "apps/v1", "kind": "StatefulSetList", "items": []},
        }.get(self.path.split("?")[0])
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body or {}).encode())

    def log_message(self, *_):
        pass


def annotations(values, kind="PersistentVolumeClaim"):
    return one(render(values), kind)["metadata"].get("annotations", {})


def claim(name, annotations):
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "annotations": annotations}}


class Volumes(unittest.TestCase):
    def test_the_backups_are_kept(self):
        self.assertEqual(annotations(BACKUP), KEPT | MAY_BE_PENDING)

    def test_common_annotations_are_added_and_cannot_end_that(self):
        common = {SYNC_OPTIONS: "ServerSideApply=true", "kustomize.toolkit.fluxcd.io/prune": "enabled", "owner": "shop"}
        values = BACKUP | {"commonAnnotations": common}

        expected = KEPT | MAY_BE_PENDING | {SYNC_OPTIONS: "Prune=false,Delete=false,ServerSideApply=true", "owner": "shop"}
        self.assertEqual(annotations(values), expected)
        for kind in ("CronJob", "StatefulSet"):
            self.assertEqual(annotations(values, kind), common)

    def test_the_claim_of_a_restore_is_kept(self):
        server = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyCluster))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)

        cluster = ["--dry-run=server", "--disable-openapi-validation", f"--kube-apiserver=http://127.0.0.1:{server.server_port}"]
        values = {"restore": {"archive": "monday.backup", "existingClaim": "archives"}}
        text = helm.run("template", "landline", CHART, "--show-only=templates/restore.yaml", *cluster, values=values)

        found = one(list(yaml.safe_load_all(text)), "PersistentVolumeClaim")["metadata"]["annotations"]
        self.assertLessEqual((KEPT | {"helm.sh/hook": "pre-install,pre-upgrade"}).items(), found.items())

    def test_an_extra_claim_is_kept_if_helm_keeps_it(self):
        kept, plain = claim("kept", {"helm.sh/resource-policy": "keep"}), claim("plain", {"note": "a\n---\nb\n"})
        for extra in ([kept, plain], [yaml.safe_dump_all([plain, kept], explicit_start=True), ""]):
            claims = [item for item in render({"extraResources": extra}) if item["kind"] == "PersistentVolumeClaim"]
            self.assertCountEqual(claims, [claim("kept", KEPT), plain])

    def test_a_statefulset_that_takes_its_volume_along_is_pruned_only_after_a_confirmation(self):
        deleted = {"whenDeleted": "Delete"}
        self.assertEqual(annotations({"persistence": deleted}, "StatefulSet"), {SYNC_OPTIONS: "Prune=confirm"})
        for persistence in ({}, deleted | {"existingClaim": "mine"}):
            self.assertEqual(annotations({"persistence": persistence}, "StatefulSet"), {})

    def test_the_immutable_claim_template_has_no_annotation_of_the_chart(self):
        [template] = one(render({}), "StatefulSet")["spec"]["volumeClaimTemplates"]
        self.assertEqual(template["metadata"], {"name": "data"})
