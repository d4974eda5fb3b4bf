"""How the chart reads its values, what it warns about, and its optional objects. tests/deploy/kubernetes uses a cluster."""

import re
import shutil
import tempfile
import unittest
from pathlib import Path

import helm
import yaml
from test_chart import CHART, cases, one, render

REDIS = {"mode": "redis", "redis": {"url": "redis://redis"}}
NODE_SCOPE = {**REDIS, "settings": {"EXACTLY_ONCE_SCOPE": "Node"}}
INGRESS = {"ingress": {"enabled": True, "hosts": ["pubsub.example"]}}
BACKUP = {"backup": {"enabled": True}, "console": {"passwordSecret": {"name": "console"}}}
ENFORCE = {"settings": {"AUTH": "enforce"}, "auth": {"admins": ["user:a@b"], "keysSecret": "keys"}}
NGINX = "nginx.ingress.kubernetes.io/"


def route(controller=""):
    return {"grpcRoute": {"enabled": True, "parentRefs": [{"name": "public"}], "controller": controller}}


def postgres(**values: object) -> dict:
    return {"mode": "postgres", "postgres": {"urlSecret": "database", **values}}


def policy(**values: object) -> dict:
    return {"networkPolicy": {"enabled": True, **values}}


def settings(values):
    return {key.removeprefix("CONNECTORS_GCP_"): value for key, value in one(render(values), "ConfigMap")["data"].items()}


def notes(values):
    return " ".join(helm.run("install", "x", CHART, "--dry-run=client", values=values).split("NOTES:")[1].split())


class Values(unittest.TestCase):
    def test_an_unquoted_off_means_off(self):
        found = settings(yaml.safe_load("settings: {AUTH: off, LOG: off, OTLP_TRACES: off, ENABLE_REFLECTION: off}"))
        self.assertEqual([found[key] for key in ("AUTH", "LOG", "OTLP_TRACES", "ENABLE_REFLECTION")], ["off"] * 3 + ["false"])
        found = settings(yaml.safe_load("{tls: {secretName: a, clientAuth: off}, otlp: {endpoint: 'http://o:1', traces: off}}"))
        self.assertEqual((found["OTLP_TRACES"], found.get("TLS_CLIENT_AUTH")), ("off", None))

    def test_numbers_keep_their_digits(self):
        found = settings({"settings": {"OTLP_TRACES": 0.00025, "LIMIT_BACKLOG_BYTES": 2**40}})
        self.assertEqual((found["OTLP_TRACES"], found["LIMIT_BACKLOG_BYTES"]), ("0.00025", "1099511627776"))
        # --set passes a fraction as a string.
        found = settings({"otlp": {"endpoint": "http://o:1", "traces": "0.25", "resourceAttributes": {"build": 20260101}}})
        self.assertEqual(found["OTLP_TRACES"], "0.25")
        self.assertIn("build=20260101,", found["OTLP_RESOURCE_ATTRIBUTES"])

    def test_names_that_look_like_other_types_remain_strings(self):
        reference = {"name": "2026", "key": "on"}
        pod = one(render({"secretSettings": {"LOG": reference}}), "StatefulSet")["spec"]["template"]["spec"]
        self.assertEqual(pod["containers"][0]["env"][-1]["valueFrom"], {"secretKeyRef": reference})

    def test_every_reference_to_a_secret_can_be_a_name(self) -> None:
        def values(reference: object) -> dict:
            return {
                "redis": {"urlSecret": reference},
                "postgres": {"urlSecret": reference},
                "auth": {"keysSecret": reference},
                "console": {"passwordSecret": reference},
                "otlp": {"endpoint": "https://otel", "headersSecret": reference, "caSecret": reference},
                "backup": {"enabled": True, "caSecret": reference},
                "tls": {"secretName": "tls"},
                "metrics": {"tls": True},
            }

        for mode, key in (("redis", "url"), ("postgres", "uri")):
            objects = render({"mode": mode, **values("cluster-app")})
            self.assertEqual(objects, render({"mode": mode, **values({"name": "cluster-app"})}))
            self.assertIn(str({"secretKeyRef": {"name": "cluster-app", "key": key}}), str(objects))

    def test_mistakes_are_rejected_with_their_cause(self):
        for values, cause in [
            ({"settings": {"LOG_LEVEL": "debug"}}, "settings.LOG_LEVEL: unknown setting"),
            ({"secretSettings": {"OTLP_HEADER": {"name": "a", "key": "b"}}}, "secretSettings.OTLP_HEADER: unknown setting"),
            ({"auth": {"admins": ["user:a@b"]}, "settings": {"AUTH_ADMINS": "user:c@d"}}, "AUTH_ADMINS: set one"),
            ({"auth": {"policy": {"project": {}}}}, "'project' not allowed"),
            ({"ingress": {"enabled": True}}, "needs ingress.hosts"),
            ({"grpcRoute": {"enabled": True}}, "needs grpcRoute.parentRefs"),
            ({"backup": {"enabled": True}}, "needs console.passwordSecret"),
            ({"backup": {"keep": 0}}, "backup/keep"),
        ]:
            with self.subTest(values=values), self.assertRaisesRegex(helm.HelmError, re.escape(cause)):
                render(values)

    def test_a_forgotten_mode_fails_an_install_and_warns_on_upgrade(self):
        secret = {"urlSecret": {"name": "url"}}
        for values in [{"redis": REDIS["redis"]}, {"redis": secret}, {"postgres": secret}]:
            with self.subTest(values=values):
                text = f"mode is embedded.* ignores {next(iter(values))}"
                self.assertRaisesRegex(helm.HelmError, text, render, values)
                self.assertRegex(helm.run("template", CHART, "--is-upgrade", values=values), f"WARNING: {text}")

    def test_a_parent_chart_can_switch_it_on_and_off(self):
        parent = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(CHART, parent / "charts/landline")
        dependency = "{name: landline, version: '*', condition: landline.enabled}"
        (parent / "Chart.yaml").write_text(f"{{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{dependency}]}}")
        for enabled in (True, False):
            text = helm.run("template", str(parent), values={"landline": {"enabled": enabled, "settings": {"AUTH": False}}})
            self.assertEqual('CONNECTORS_GCP_AUTH: "off"' in text, enabled)

    def test_reusing_the_values_of_an_older_chart_names_the_other_flag(self):
        copy = Path(self.enterContext(tempfile.TemporaryDirectory())) / "chart"
        shutil.copytree(CHART, copy)

        defaults = yaml.safe_load((copy / "values.yaml").read_text())
        without_section = {key: value for key, value in defaults.items() if key not in ("stickyRouting", "backup")}
        without_value = defaults | {"backup": {key: value for key, value in defaults["backup"].items() if key != "maxAgeHours"}}
        for older in (without_section, without_value):
            (copy / "values.yaml").write_text(yaml.safe_dump(older))
            self.assertRaisesRegex(helm.HelmError, "use --reset-then-reuse-values", helm.run, "template", str(copy), values={})

    def test_an_unused_section_can_be_null(self):
        sections = ["redis", "postgres", "auth", "console", "ingress", "grpcRoute", "backup", "restore", "scheduler", "exports"]
        self.assertEqual(render(dict.fromkeys(sections)), render({}))
        self.assertEqual(render(BACKUP | {"backup": {"enabled": True, "s3": None}}), render(BACKUP))
        self.assertRaisesRegex(helm.HelmError, "postgres.port", render, postgres(port=None) | policy())

    def test_a_null_does_not_become_a_zero_with_which_every_job_fails(self):
        jobs = {"report": {"schedule": "0 3 * * *", "topic": "projects/shop/topics/reports", "data": "run"}}
        used = BACKUP | {"restore": {"archive": "monday.backup"}, "scheduler": {"jobs": jobs}}
        for section, key in [
            ("backup", "keep"),
            ("backup", "schedule"),
            *((name, "activeDeadlineSeconds") for name in ("backup", "restore", "scheduler")),
        ]:
            values = used | {section: used[section] | {key: None}}
            self.assertRaisesRegex(helm.HelmError, f"{section}.{key} is null", render, values)

    def test_the_readme_lists_every_value_with_its_default(self):
        def leaves(path, value):
            if isinstance(value, dict) and value and path not in rows:
                for key, item in value.items():
                    yield from leaves(f"{path}.{key}".lstrip("."), item)
            else:
                yield path, value

        rows = dict(re.findall(r"^\| `([\w.]+)` \| (.*?) \|", Path(CHART, "README.md").read_text(), re.MULTILINE))
        defaults = dict(leaves("", yaml.safe_load(Path(CHART, "values.yaml").read_text())))
        self.assertEqual(set(rows), set(defaults))
        for path, cell in rows.items():
            if cell.startswith("`"):
                self.assertEqual(yaml.safe_load(cell.strip("`")), defaults[path], path)


class Notes(unittest.TestCase):
    def test_the_emulator_variable_is_suggested_only_where_it_works(self):
        self.assertIn("export PUBSUB_EMULATOR_HOST=x-landline.default:8085", notes({}))
        for values, expected in [
            ({"tls": {"secretName": "tls"}}, "https://x-landline.default:8085"),
            ({"settings": {"TLS_CERT_FILE": "/a", "TLS_KEY_FILE": "/b", "TLS_CLIENT_AUTH": "required"}}, "must present"),
            (ENFORCE, "need credentials"),
        ]:
            text = notes(values)
            self.assertIn(expected, text)
            self.assertNotIn("PUBSUB_EMULATOR_HOST", text)

    def test_each_warning_goes_away_with_its_remedy(self):
        balancer = {"service": {"type": "LoadBalancer"}}
        variable = {"auth": ENFORCE["auth"], "extraEnv": [{"name": "CONNECTORS_GCP_AUTH", "value": "enforce"}]}
        sentinel = {"mode": "redis", "redis": {"url": "redis+sentinel://a/main"}}
        for values, warning, remedy in [
            (balancer, "no authentication", ENFORCE),
            ({**balancer, "settings": {"AUTH": "audit"}}, "no authentication", cases()["embedded-tls"]),
            (INGRESS, "no authentication", variable),
            ({"replicas": 3}, "ignores replicas", REDIS),
            (postgres() | {"replicas": 10}, "PostgreSQL allows", postgres(parameters={"pool_size": "7"})),
            (postgres(maxConnections=89) | {"autoscaling": {"enabled": True}}, "can open 90 ", postgres(maxConnections=90)),
            (route(), "no authentication", ENFORCE),
            ({"auth": {"admins": ["user:a@b"]}}, "restrict nothing", ENFORCE),
            (sentinel | policy(brokerPorts=[6379]), "does not allow port 26379", policy()),
            (NODE_SCOPE, "acks fail", {"service": {"sessionAffinity": "ClientIP"}}),
            (NODE_SCOPE | {"ingress": INGRESS["ingress"] | {"className": "traefik"}}, "acks fail", INGRESS),
            (NODE_SCOPE | route(), "acks fail", route("istio")),
        ]:
            with self.subTest(values=values):
                self.assertIn(warning, notes(values))
                self.assertNotIn(warning, notes(values | remedy))


class Objects(unittest.TestCase):
    def test_the_example_for_sticky_routing_sets_the_scope_and_the_affinity(self) -> None:
        objects = render(cases()["example-sticky-routing"])

        self.assertEqual(one(objects, "ConfigMap")["data"]["CONNECTORS_GCP_EXACTLY_ONCE_SCOPE"], "node")
        self.assertEqual(one(objects, "Service")["spec"]["sessionAffinity"], "ClientIP")

    def test_routes_are_sticky_for_node_scope_or_on_request(self):
        header = "x-goog-request-params"
        for values, nginx, envoy, istio in [
            (NODE_SCOPE, "$remote_addr", {"type": "SourceIP"}, {"useSourceIp": True}),
            (
                {"stickyRouting": "subscription"},
                "$http_x_goog_request_params",
                {"type": "Header", "header": {"name": header}},
                {"httpHeaderName": header},
            ),
        ]:
            objects = render(values | INGRESS | route("envoyGateway"))
            self.assertEqual(one(objects, "Ingress")["metadata"]["annotations"][NGINX + "upstream-hash-by"], nginx)
            self.assertEqual(one(objects, "BackendTrafficPolicy")["spec"]["loadBalancer"]["consistentHash"], envoy)
            rule = one(render(values | route("istio")), "DestinationRule")
            self.assertEqual(rule["spec"]["trafficPolicy"]["loadBalancer"]["consistentHash"], istio)
        self.assertNotIn("hash", str(render(REDIS | INGRESS | route("envoyGateway"))).lower())

    def test_routes_follow_the_port_and_protocol_of_the_service(self):
        ingress = INGRESS["ingress"] | {"annotations": {NGINX + "proxy-read-timeout": "99"}}
        objects = render({**route(), "ingress": ingress, "service": {"port": 443}, "tls": {"secretName": "tls"}})
        annotations = one(objects, "Ingress")["metadata"]["annotations"]
        self.assertEqual((annotations[NGINX + "backend-protocol"], annotations[NGINX + "proxy-read-timeout"]), ("GRPCS", "99"))
        backend = {"name": one(objects, "Service")["metadata"]["name"], "port": 443}
        self.assertEqual(one(objects, "GRPCRoute")["spec"]["rules"], [{"backendRefs": [backend]}])

    def test_the_network_policy_allows_the_ports_in_the_urls_unless_ports_are_given(self) -> None:
        def redis(url: str) -> dict:
            return {"mode": "redis", "redis": {"url": url}}

        for values, ports in [
            (REDIS, {6379}),
            (redis("redis+sentinel://a,b/main"), {6379, 26379}),
            (redis("valkeys+sentinel://user@a:5000,[::1]/main?tls_ca=/a:1"), {6379, 5000, 26379}),
            (redis("redis+cluster://a:7000,b:7001"), {6379, 7000, 7001}),
            ({"mode": "redis", "redis": {"urlSecret": "url"}}, {6379, 26379}),
            (redis("redis+sentinel://a/main") | policy(brokerPorts=[7000]), {7000}),
            ({"otlp": {"endpoint": "http://otel:4318/otlp"}}, {4317, 4318}),
            ({"otlp": {"endpoint": "http://otel:4318", "port": 5000}}, {5000}),
        ]:
            with self.subTest(values=values):
                egress = one(render(policy() | values), "NetworkPolicy")["spec"]["egress"]
                self.assertEqual({port["port"] for rule in egress for port in rule["ports"]} - {53, 443}, ports)

    def test_an_existing_claim_replaces_the_claim_template(self):
        spec = one(render({"persistence": {"existingClaim": "mine"}}), "StatefulSet")["spec"]
        self.assertNotIn("volumeClaimTemplates", spec)
        self.assertEqual(spec["template"]["spec"]["volumes"], [{"name": "data", "persistentVolumeClaim": {"claimName": "mine"}}])

    def test_extra_resources_are_templates(self):
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "{{ .Release.Name }}-extra"}}
        for item in (secret, yaml.safe_dump(secret)):
            self.assertEqual(one(render({"extraResources": [item]}), "Secret")["metadata"]["name"], "release-extra")

    def test_a_policy_change_does_not_restart_the_pods(self):
        first, second = (render({"auth": {"policy": {"projects": {name: []}}}}) for name in ("shop", "bank"))
        self.assertNotEqual(one(first, "ConfigMap", "-policy"), one(second, "ConfigMap", "-policy"))
        self.assertEqual(one(first, "StatefulSet"), one(second, "StatefulSet"))

    def test_job_pods_pass_the_network_policy_and_receive_no_traffic(self):
        objects = list(filter(None, yaml.safe_load_all(helm.run("template", CHART, values=cases()["postgres-exposed"]))))
        backup, publish = (item["spec"]["jobTemplate"]["spec"]["template"] for item in objects if item["kind"] == "CronJob")
        for port, pod in [("pubsub", one(objects, "Pod")), ("metrics", backup), ("pubsub", publish)]:
            labels = pod["metadata"]["labels"]
            rule = {"from": [{"podSelector": {"matchLabels": labels}}], "ports": [{"port": port, "protocol": "TCP"}]}
            self.assertIn(rule, one(objects, "NetworkPolicy")["spec"]["ingress"])
            self.assertFalse(one(objects, "Service")["spec"]["selector"].items() <= labels.items())

    def test_the_admin_port_accepts_the_host_name_of_the_backup_job(self):
        found = settings({**BACKUP, "settings": {"ADMIN_HOSTS": "console.example"}})
        self.assertEqual(found["ADMIN_HOSTS"], "console.example,release-landline-pods.somewhere.svc")

    def test_unready_pods_can_be_evicted_where_kubernetes_supports_it(self) -> None:
        for version, supported in (("1.26.9", False), ("1.27.0-gke.1", True)):
            text = helm.run("template", CHART, f"--kube-version={version}", values=REDIS)
            self.assertEqual("unhealthyPodEvictionPolicy: AlwaysAllow" in text, supported)

    def test_immutable_fields_change_only_on_request_without_a_cluster(self) -> None:
        self.assertNotIn("podManagementPolicy", one(render({}), "StatefulSet")["spec"])
        spec = one(render({"podManagementPolicy": "Parallel"}), "StatefulSet")["spec"]
        self.assertEqual(spec["podManagementPolicy"], "Parallel")

    def test_a_pod_delays_its_drain_only_if_another_can_take_over(self) -> None:
        self.assertEqual([settings(values)["DRAIN_DELAY_SECONDS"] for values in ({}, REDIS)], ["0", "5"])

    def test_frequent_startup_probes_do_not_shorten_a_configured_time_limit(self) -> None:
        for startup, expected in (({}, (1, 600)), ({"failureThreshold": 360}, (5, 360))):
            pod = one(render({"probes": {"startup": startup}}), "StatefulSet")["spec"]["template"]["spec"]
            probe = pod["containers"][0]["startupProbe"]
            self.assertEqual((probe["periodSeconds"], probe["failureThreshold"]), expected)

    def test_common_metadata_reaches_every_object_and_pod_but_no_immutable_field(self) -> None:
        common = {"commonLabels": {"cost": "12", "app.kubernetes.io/name": "other"}, "commonAnnotations": {"owner": "shop"}}
        for name in ("postgres-exposed", "redis-full", "embedded-full"):
            objects = list(filter(None, yaml.safe_load_all(helm.run("template", CHART, values=cases()[name] | common))))
            objects = [item for item in objects if not item["metadata"]["name"].endswith("-clients")]
            for item in objects:
                spec = item.get("spec", {})
                objects += [spec[key] for key in ("template", "jobTemplate") if key in spec]
                metadata = item["metadata"]
                self.assertEqual((metadata["labels"]["cost"], metadata["annotations"]["owner"]), ("12", "shop"))
                self.assertIn("landline", metadata["labels"]["app.kubernetes.io/name"])
                self.assertNotRegex(str([spec.get("selector"), spec.get("volumeClaimTemplates")]), "cost|owner")

    def test_the_service_has_only_the_fields_that_its_type_allows(self) -> None:
        service = cases()["redis-full"]["service"]
        for kind, expected in (("LoadBalancer", [30085, "Local", ["192.0.2.0/24"]]), ("ClusterIP", [None] * 3)):
            spec = one(render({"service": service | {"type": kind}}), "Service")["spec"]
            found = [spec["ports"][0].get("nodePort"), spec.get("externalTrafficPolicy"), spec.get("loadBalancerSourceRanges")]
            self.assertEqual(found, expected)
        self.assertRaisesRegex(helm.HelmError, "does not restrict", render, {"service": service | {"type": "NodePort"}})

    def test_without_a_cluster_the_restore_is_not_a_hook_and_precedes_only_the_charts_own_objects(self) -> None:
        wave = "argocd.argoproj.io/sync-wave"
        mounted = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "mounted"}}
        for name in ("embedded-full", "redis-full", "postgres-teams", "postgres-exposed"):
            for common, expected in (({}, (None, "1")), ({wave: "-3"}, ("-3", "-2"))):
                with self.subTest(name, common=common):
                    values = cases()[name] | {"commonAnnotations": common, "extraResources": [mounted]}
                    objects = render(values | {"restore": {"archive": "monday.backup"}})
                    self.assertNotIn("helm.sh/hook", str(objects))

                    job = one(objects, "Job")
                    objects.remove(job)
                    objects.remove(mounted)
                    [later] = {item["metadata"]["annotations"][wave] for item in objects}
                    self.assertEqual((job["metadata"].get("annotations", {}).get(wave), later), expected)

    def test_the_restore_waits_for_no_claim_that_it_does_not_mount(self) -> None:
        """With many storage classes, such a claim is pending until a node starts."""
        wave = "argocd.argoproj.io/sync-wave"
        given = {"data": {}, "archives": {}, "exports": {}, "kept": {"helm.sh/resource-policy": "keep"}, "own": {wave: "5"}}
        claims = [
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "annotations": annotations}}
            for name, annotations in given.items()
        ]

        def waves(restore: dict) -> dict:
            objects = render({"extraResources": claims, "persistence": {"existingClaim": "data"}, "restore": restore})
            found = [item["metadata"] for item in objects if item["kind"] == "PersistentVolumeClaim"]
            return {item["name"]: item["annotations"][wave] for item in found if wave in item["annotations"]}

        self.assertEqual(waves({}), {"own": "5"})
        self.assertEqual(waves({"archive": "a.backup", "existingClaim": "archives"}), {"exports": "1", "kept": "1", "own": "5"})

    def test_argo_cd_applies_large_objects_on_the_server_side(self) -> None:
        text = "x" * (300 << 10)
        job = {"schedule": "0 3 * * *", "topic": "projects/shop/topics/reports"}
        values = {
            "preload": {"schemas": [{"name": "projects/shop/schemas/order", "definition": text}]},
            "auth": {"policy": {"projects": {"shop": [{"role": "roles/pubsub.viewer", "members": [f"user:{text}"]}]}}},
            "scheduler": {"jobs": {"bytes": job | {"dataBase64": text}}},
            "commonAnnotations": {"argocd.argoproj.io/sync-options": "Validate=false"},
        }
        large = [item["metadata"]["annotations"] for item in render(values) if len(str(item)) > 256 << 10]
        self.assertEqual(large, [{"argocd.argoproj.io/sync-options": "ServerSideApply=true,Validate=false"}] * 3)

    def test_the_end_of_a_restore_restarts_no_node(self) -> None:
        for values, kind in (({}, "StatefulSet"), (postgres(), "Deployment")):
            restoring = render(values | {"restore": {"archive": "monday.backup"}})
            self.assertEqual(one(restoring, kind)["spec"], one(render(values), kind)["spec"])

    def test_a_secret_does_not_replace_the_credentials_of_an_overriding_url(self) -> None:
        override = {"extraEnv": [{"name": "CONNECTORS_GCP_BROKER_URL", "value": "postgres://other@database/app"}]}
        self.assertIn("LANDLINE_BROKER_URL_FILE", str(render(postgres())))
        self.assertNotIn("LANDLINE_BROKER_URL_FILE", str(render(postgres() | override)))
