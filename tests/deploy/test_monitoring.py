"""Rules and dashboard against the table of metrics, by the eyes of Prometheus' own tool."""

import json
import os
import re
import subprocess
import tempfile
import unittest

import helm
import yaml

ROOT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..")
FILES = os.path.join(ROOT, "deploy", "helm", "files")
RULES = os.path.join(FILES, "rules.yaml")


def table():
    """The metrics by name: type, labels and Google's name."""
    with open(os.path.join(ROOT, "docs", "reference", "metrics.md"), encoding="utf-8") as file:
        text = file.read()
    full = re.findall(r"^\| `(\S+)` \| (\w+) \| ([^|`]*) \| (?:`([^`]*)`)? ?\| .* \|$", text, re.MULTILINE)
    short = re.findall(r"^\| `(landline_broker_\S+)` \| (\w+) \| [^|]* \|$", text, re.MULTILINE)
    metrics = {name: (kind, {label for label in labels.split(", ") if label}, google) for name, kind, labels, google in full}
    metrics.update({name: (kind, set(), "") for name, kind in short})
    return metrics


def series(metrics):
    names = set()
    for name, (kind, _, _) in metrics.items():
        names |= {name + suffix for suffix in ("_bucket", "_sum", "_count")} if kind == "histogram" else {name}
    return names


def used(expression):
    """Names of series in an expression."""
    return set(re.findall(r"\b(?:landline|process)_[a-z0-9_]+", expression))


def rules():
    with open(RULES, encoding="utf-8") as file:
        return [rule for group in yaml.safe_load(file)["groups"] for rule in group["rules"]]


def release_groups(name, namespace, values):
    """The rule groups of a release. Its rules get the label `owner`."""
    values = values | {"metrics": {"prometheusRule": {"enabled": True}, **values.get("metrics", {})}}
    flags = ["--namespace", namespace, "--show-only=templates/monitoring.yaml"]
    objects = yaml.safe_load_all(helm.run("template", name, os.path.dirname(FILES), *flags, values=values))
    [item] = [item for item in objects if item["kind"] == "PrometheusRule"]

    for group in item["spec"]["groups"]:
        group["name"] += f"-{namespace}-{name}"
        for rule in group["rules"]:
            rule["labels"]["owner"] = f"{namespace}/{name}"
    return item["spec"]["groups"]


def dashboard():
    with open(os.path.join(FILES, "dashboard.json"), encoding="utf-8") as file:
        return json.load(file)


def promtool(*arguments):
    return subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)


class Monitoring(unittest.TestCase):
    def test_the_table_is_read(self):
        metrics = table()
        self.assertGreater(len(metrics), 35)
        self.assertEqual(metrics["landline_ready"], ("gauge", set(), ""))
        self.assertEqual(metrics["landline_broker_free_bytes"][0], "gauge")

    def test_prometheus_takes_the_rules(self):
        checked = promtool("check", "rules", RULES)
        self.assertEqual(checked.returncode, 0, checked.stdout + checked.stderr)

    def test_every_metric_with_a_google_name_is_recorded_under_it(self):
        recorded = {rule["record"]: rule for rule in rules() if "record" in rule}
        expected = {
            "pubsub_googleapis_com:" + google.replace("/", "_"): name
            for name, (kind, _, google) in table().items()
            if google and kind != "histogram"
        }
        self.assertEqual(set(recorded), set(expected))
        for record, name in expected.items():
            self.assertEqual(used(recorded[record]["expr"]), {name})
            resource = "pubsub_topic" if ":topic_" in record else "pubsub_subscription"
            self.assertEqual(recorded[record]["labels"], {"monitored_resource": resource})

    def test_rules_and_panels_use_metrics_that_exist(self):
        known = series(table())
        expressions = [rule["expr"] for rule in rules() if "kube_cronjob_" not in rule["expr"]]
        targets = [target["expr"] for panel in dashboard()["panels"] for target in panel.get("targets", [])]
        queries = [item["query"]["query"] for item in dashboard()["templating"]["list"] if item["type"] == "query"]
        self.assertGreater(len(targets), 25)
        for expression in expressions + targets + queries:
            with self.subTest(expression=expression):
                self.assertTrue(used(expression))
                self.assertLessEqual(used(expression), known)

    def test_prometheus_takes_the_panels_queries(self):
        found = []
        for panel in dashboard()["panels"]:
            for target in panel.get("targets", []):
                text = re.sub(r"\$(namespace|job|project|subscription)", ".*", target["expr"].replace("$__rate_interval", "5m"))
                self.assertNotIn("$", text)
                found.append({"record": f"q{len(found)}", "expr": text})
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            yaml.safe_dump({"groups": [{"name": "panels", "rules": found}]}, file)
            file.flush()
            checked = promtool("check", "rules", file.name)
        self.assertEqual(checked.returncode, 0, checked.stdout + checked.stderr)

    def test_every_aggregation_and_match_keeps_the_installation(self):
        targets = [target["expr"] for panel in dashboard()["panels"] for target in panel.get("targets", [])]
        for expression in [rule["expr"] for rule in rules()] + targets:
            with self.subTest(expression=expression):
                self.assertNotRegex(expression, r"\b(sum|min|max|avg|count|group|topk) ?\(")
                expected = {"namespace", "cronjob" if "kube_cronjob_" in expression else "job"}
                for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", expression):
                    self.assertLessEqual(expected, set(labels.split(", ")))

        for expression in targets:
            self.assertNotRegex(expression, r'\b(landline|process)_\w+\b(?!\{namespace=~"\$namespace",job=~"\$job")')

    def test_a_pause_in_one_installation_does_not_silence_another(self):
        for production, staging in [
            ('namespace="production",job="landline"', 'namespace="staging",job="landline"'),
            ('namespace="shared",job="production"', 'namespace="shared",job="staging"'),
            ('job="production"', 'job="staging"'),
        ]:
            inputs = {
                f'landline_subscription_oldest_unacked_message_age_seconds{{{production},subscription_id="s"}}': 3600,
                f'landline_subscription_oldest_unacked_message_age_seconds{{{staging},subscription_id="s"}}': 3600,
                f'landline_subscription_paused{{{staging},subscription_id="s"}}': 1,
            }
            query = {
                "expr": 'count by (namespace, job) (ALERTS{alertname="LandlineBacklogOld",alertstate="firing"})',
                "eval_time": "10m",
                "exp_samples": [{"labels": f"{{{production}}}", "value": 1}],
            }
            samples = [{"series": key, "values": f"{value}x10"} for key, value in inputs.items()]
            test = {"interval": "1m", "input_series": samples, "promql_expr_test": [query]}

            with tempfile.NamedTemporaryFile("w") as file:
                yaml.safe_dump({"rule_files": [os.path.abspath(RULES)], "tests": [test]}, file)
                tested = promtool("test", "rules", file.name)
            self.assertEqual(tested.returncode, 0, tested.stdout + tested.stderr)

    def test_panels_have_ids_and_places_of_their_own(self):
        panels = dashboard()["panels"]
        self.assertEqual(len({panel["id"] for panel in panels}), len(panels))
        taken = set()
        for panel in panels:
            place = panel["gridPos"]
            cells = {
                (x, y)
                for x in range(place["x"], place["x"] + place["w"])
                for y in range(place["y"], place["y"] + place["h"])
            }
            self.assertLessEqual(place["x"] + place["w"], 24)
            self.assertFalse(cells & taken, panel["title"])
            taken |= cells

    def test_alerts_report_pods_and_jobs_that_never_reach_a_node(self):
        """The other alerts are tested with running nodes, in tests/deploy/alerts."""
        for name in ("landline", "queue"):
            values = {"fullnameOverride": name, "backup": {"maxAgeHours": 2}}
            namespaces = ["crashing", "unrelated", "good", "running", "failed", "first", "stale", "never"]
            groups = [group for namespace in namespaces for group in release_groups("landline", namespace, values)]

            inputs = {'up{namespace="crashing",container="landline"}': 0, 'up{namespace="unrelated",container="web"}': 0}
            for namespace, succeeded_at, active in [("good", 110, 0), ("running", 10, 1), ("failed", 10, 0), ("first", None, 0)]:
                labels = f'{{namespace="{namespace}",cronjob="{name}-backup"}}'
                inputs[f"kube_cronjob_status_last_schedule_time{labels}"] = 100
                inputs[f"kube_cronjob_status_active{labels}"] = active
                if succeeded_at:
                    inputs[f"kube_cronjob_status_last_successful_time{labels}"] = succeeded_at

            for namespace in ("good", "stale", "never"):
                inputs[f'kube_cronjob_created{{namespace="{namespace}",cronjob="{name}-backup"}}'] = -9000
            inputs[f'kube_cronjob_status_last_successful_time{{namespace="stale",cronjob="{name}-backup"}}'] = -8000

            expected = {"crashing": "LandlineDown", "failed": "LandlineBackupJobFailed", "first": "LandlineBackupJobFailed"}
            expected |= {"stale": "LandlineBackupTooOld", "never": "LandlineBackupTooOld"}
            query = {
                "expr": 'count by (namespace, alertname) (ALERTS{alertstate="firing"})',
                "eval_time": "10m",
                "exp_samples": [{"labels": f'{{namespace="{n}",alertname="{a}"}}', "value": 1} for n, a in expected.items()],
            }
            self.evaluate(groups, inputs, query)

    def evaluate(self, groups, inputs, query):
        samples = [{"series": key, "values": f"{value}x10"} for key, value in inputs.items()]
        test = {"interval": "1m", "input_series": samples, "promql_expr_test": [query]}

        with tempfile.NamedTemporaryFile("w") as rule_file, tempfile.NamedTemporaryFile("w") as test_file:
            yaml.safe_dump({"groups": groups}, rule_file)
            yaml.safe_dump({"rule_files": [rule_file.name], "tests": [test]}, test_file)
            tested = promtool("test", "rules", test_file.name)
        self.assertEqual(tested.returncode, 0, tested.stdout + tested.stderr)

    def test_the_rules_of_a_release_see_only_that_release(self):
        releases = [("landline", "production", 36), ("landline", "staging", 192), ("landline-2", "production", 192)]
        groups, inputs = [], {}
        for name, namespace, hours in releases:
            values = {"backup": {"maxAgeHours": hours}, "metrics": {"serviceMonitor": {"enabled": True}}}
            groups += release_groups(name, namespace, values)
            inputs[f'kube_cronjob_status_last_successful_time{{namespace="{namespace}",cronjob="{name}-backup"}}'] = -72 * 3600
            inputs[f'landline_ready{{namespace="{namespace}",job="{name}-pods"}}'] = int(namespace != "staging")

        expected = {"production/landline": "LandlineBackupTooOld", "staging/landline": "LandlineNotReady"}
        samples = [{"labels": f'{{owner="{owner}",alertname="{alert}"}}', "value": 1} for owner, alert in expected.items()]
        query = {"expr": 'count by (owner, alertname) (ALERTS{alertstate="firing"})', "eval_time": "10m", "exp_samples": samples}
        self.evaluate(groups, inputs, query)

        for rule in (rule for group in groups for rule in group["rules"]):
            # What remains has no name of a series, each of which is `up` or has an underscore.
            rest = re.sub(r'\w+\{(exported_)?namespace="\w+",(job|cronjob)=".*?\}|\b(by|on) \(.*?\)|\w+\(', "", rule["expr"])
            self.assertNotRegex(rest, r"_|\bup\b")

    def test_the_backup_alerts_work_if_kube_state_metrics_is_scraped_without_honor_labels(self):
        """The label `namespace` is then that of kube-state-metrics, where a release can run too."""
        groups, inputs = [], {}
        for namespace, succeeded_at in [("monitoring", 110), ("production", -72 * 3600), ("staging", 110)]:
            groups += release_groups("landline", namespace, {})
            labels = f'{{namespace="monitoring",exported_namespace="{namespace}",cronjob="landline-backup"}}'
            inputs["kube_cronjob_status_last_schedule_time" + labels] = 100
            inputs["kube_cronjob_status_last_successful_time" + labels] = succeeded_at

        labels = '{{owner="production/landline",namespace="production",alertname="LandlineBackup{}"}}'
        samples = [{"labels": labels.format(alert), "value": 1} for alert in ("JobFailed", "TooOld")]
        firing = 'count by (owner, namespace, alertname) (ALERTS{alertstate="firing"})'
        self.evaluate(groups, inputs, {"expr": firing, "eval_time": "10m", "exp_samples": samples})

    def test_with_another_scrape_configuration_a_release_sees_its_namespace_and_series_without_one(self):
        scraped = ['job="pods",namespace="production"', 'job="static"', 'job="pods",namespace="staging"']
        samples = [{"labels": f"{{{labels}}}", "value": 1} for labels in scraped[:2]]
        query = {"expr": 'count by (namespace, job) (ALERTS{alertstate="firing"})', "eval_time": "10m", "exp_samples": samples}
        self.evaluate(release_groups("landline", "production", {}), {f"landline_ready{{{item}}}": 0 for item in scraped}, query)

    def test_alerts_tell_an_incident_from_its_harmless_neighbour(self):
        day = 86400
        inputs = {
            'landline_project_quota_usage{project_id="bad"}': "80x20",
            'landline_project_quota_limit{project_id="bad"}': "100x20",
            'landline_project_quota_usage{project_id="good"}': "79x20",
            'landline_project_quota_limit{project_id="good"}': "100x20",
            'landline_project_quota_refusals_total{project_id="bad"}': "0+1x20",
            'landline_project_quota_refusals_total{project_id="good"}': "0 5x19",
            'landline_audit_unpublished_records_total{instance="bad"}': "0 1x19",
            'landline_audit_unpublished_records_total{instance="good"}': "1x20",
            'landline_key_expiry_timestamp_seconds{job="bad"}': f"{6 * day}x20",
            'landline_key_expiry_timestamp_seconds{job="good"}': f"{8 * day}x20",
            'landline_encryption_key_missing{key="bad",instance="a"}': "1x20",
            'landline_encryption_key_missing{key="good",instance="a"}': "_x19 1x1",
            'landline_encryption_keys_differ{job="bad",instance="a"}': "1x20",
            'landline_encryption_keys_differ{job="good",instance="a"}': "0x17 1x2",
            'landline_broker_stale_sentinels{job="bad"}': "1x20",
            'landline_broker_stale_sentinels{job="good"}': "0x17 1x2",
            'landline_durability_risks{job="bad",instance="a"}': "1x20",
            'landline_durability_risks{job="bad",instance="b"}': "0x20",
            'landline_durability_risks{job="good"}': "0x18 1x1",
            'landline_tls_handshake_failures_total{job="bad"}': "0+1x20",
            'landline_tls_handshake_failures_total{job="good",cause="reset"}': "0+1x20",
            'landline_subscription_oldest_unacked_message_age_seconds{subscription_id="bad"}': f"{day}x20",
            'landline_subscription_oldest_unacked_message_age_seconds{subscription_id="retained"}': f"{day}x20",
            'landline_audit_subscription_info{subscription_id="retained"}': "1x20",
            'landline_audit_subscription_info{project_id="other",subscription_id="bad"}': "1x20",
        }
        expected = {
            "QuotaNearLimit": "project_id",
            "QuotaExceeded": "project_id",
            "AuditRecordsUnpublished": "instance",
            "KeyExpiresSoon": "job",
            "EncryptionKeyMissing": "key",
            "EncryptionKeysDiffer": "job",
            "StaleSentinels": "job",
            "DurabilityAtRisk": "job",
            "HandshakesFail": "job",
            "BacklogOld": "subscription_id",
        }
        firing = [{"labels": f'{{alertname="Landline{name}",{label}="bad"}}', "value": 1} for name, label in expected.items()]
        query = {"expr": 'count without (alertstate, severity) (ALERTS{alertstate="firing"})', "eval_time": "20m"}
        samples = [{"series": key, "values": values} for key, values in inputs.items()]
        test = {"interval": "1m", "input_series": samples, "promql_expr_test": [query | {"exp_samples": firing}]}

        with tempfile.NamedTemporaryFile("w") as file:
            yaml.safe_dump({"rule_files": [os.path.abspath(RULES)], "tests": [test]}, file)
            tested = promtool("test", "rules", file.name)
        self.assertEqual(tested.returncode, 0, tested.stdout + tested.stderr)

    def test_rules_do_what_they_say(self):
        labels = 'project_id="p",subscription_id="s"'
        paused = 'project_id="p",subscription_id="paused"'
        case = {
            "rule_files": [os.path.abspath(RULES)],
            "evaluation_interval": "1m",
            "tests": [
                {
                    "interval": "1m",
                    "input_series": [
                        {"series": f'landline_subscription_num_undelivered_messages{{{labels},instance="a"}}', "values": "7x30"},
                        {"series": f'landline_subscription_num_undelivered_messages{{{labels},instance="b"}}', "values": "7x30"},
                        {"series": f'landline_subscription_oldest_unacked_message_age_seconds{{{labels}}}', "values": "0+60x30"},
                        {"series": f'landline_subscription_ack_messages_total{{{labels},instance="a"}}', "values": "0+60x30"},
                        {"series": f'landline_subscription_ack_messages_total{{{labels},instance="b"}}', "values": "0+120x30"},
                        {"series": f"landline_subscription_paused{{{labels}}}", "values": "0x30"},
                        {"series": f"landline_subscription_paused{{{paused}}}", "values": "1x30"},
                        {"series": f"landline_subscription_oldest_unacked_message_age_seconds{{{paused}}}", "values": "0+60x30"},
                        {"series": f"landline_subscription_retention_used_ratio{{{paused}}}", "values": "0+0.05x30"},
                        {"series": f"landline_subscription_waiting_keys_limit_reached{{{paused}}}", "values": "0x15 1x15"},
                        {"series": 'landline_ready{instance="a"}', "values": "1x10 0x20"},
                        {"series": 'landline_ready{instance="b"}', "values": "1x30"},
                        {"series": 'landline_broker_short_of_space{instance="a"}', "values": "0x10 1x20"},
                        {"series": f"landline_subscription_backlog_bytes{{{labels}}}", "values": "2048x30"},
                        {"series": 'landline_subscription_backlog_bytes{project_id="p",subscription_id="t"}', "values": "9x30"},
                    ],
                    "promql_expr_test": [
                        {
                            "expr": "pubsub_googleapis_com:subscription_num_undelivered_messages",
                            "eval_time": "10m",
                            "exp_samples": [
                                {
                                    "labels": "pubsub_googleapis_com:subscription_num_undelivered_messages"
                                    f'{{{labels},monitored_resource="pubsub_subscription"}}',
                                    "value": 7,
                                }
                            ],
                        },
                        {
                            "expr": "sum by (subscription_id) (rate(pubsub_googleapis_com:subscription_ack_message_count[5m]))",
                            "eval_time": "20m",
                            "exp_samples": [{"labels": '{subscription_id="s"}', "value": 3}],
                        },
                    ],
                    "alert_rule_test": [
                        {"eval_time": "9m", "alertname": "LandlineLargestBacklog", "exp_alerts": []},
                        {
                            "eval_time": "14m",
                            "alertname": "LandlineLargestBacklog",
                            "exp_alerts": [
                                {
                                    "exp_labels": {"severity": "warning", "project_id": "p", "subscription_id": "s"},
                                    "exp_annotations": {
                                        "summary": "The broker is out of space, and p/s has the largest backlog",
                                        "description": "It holds 2kiB. Consume it, purge it, shorten its retention or delete it.",
                                        "runbook_url": "docs/operating/runbooks.md#landlinelargestbacklog",
                                    },
                                }
                            ],
                        },
                        {"eval_time": "9m", "alertname": "LandlineNotReady", "exp_alerts": []},
                        {
                            "eval_time": "14m",
                            "alertname": "LandlineNotReady",
                            "exp_alerts": [
                                {
                                    "exp_labels": {"severity": "critical", "instance": "a"},
                                    "exp_annotations": {
                                        "summary": "a is not ready",
                                        "description": "The broker is unavailable or the node is draining. "
                                        "Run landline diagnose.",
                                        "runbook_url": "docs/operating/runbooks.md#landlinenotready",
                                    },
                                }
                            ],
                        },
                        {"eval_time": "12m", "alertname": "LandlinePausedBacklogExpires", "exp_alerts": []},
                        {
                            "eval_time": "20m",
                            "alertname": "LandlinePausedBacklogExpires",
                            "exp_alerts": [
                                {
                                    "exp_labels": {"severity": "warning", "project_id": "p", "subscription_id": "paused"},
                                    "exp_annotations": {
                                        "summary": "paused is paused, and its oldest messages will expire soon",
                                        "description": "Resume it, or increase its message retention.",
                                        "runbook_url": "docs/operating/runbooks.md#landlinepausedbacklogexpires",
                                    },
                                }
                            ],
                        },
                        {"eval_time": "12m", "alertname": "LandlineWaitingKeysLimit", "exp_alerts": []},
                        {
                            "eval_time": "20m",
                            "alertname": "LandlineWaitingKeysLimit",
                            "exp_alerts": [
                                {
                                    "exp_labels": {"severity": "critical", "project_id": "p", "subscription_id": "paused"},
                                    "exp_annotations": {
                                        "summary": "paused delivers no new messages, because too many ordering keys wait",
                                        "description": "Raise the memory limit of the nodes, or publish scheduled messages "
                                        "without ordering keys.",
                                        "runbook_url": "docs/operating/runbooks.md#landlinewaitingkeyslimit",
                                    },
                                }
                            ],
                        },
                        {"eval_time": "12m", "alertname": "LandlineBacklogOld", "exp_alerts": []},
                        {
                            "eval_time": "17m",
                            "alertname": "LandlineBacklogOld",
                            "exp_alerts": [
                                {
                                    "exp_labels": {"severity": "warning", "project_id": "p", "subscription_id": "s"},
                                    "exp_annotations": {
                                        "summary": "Messages of s have been unacknowledged for over ten minutes",
                                        "description": "Subscribers are missing or cannot keep up: see open_streaming_pulls "
                                        "and sent_messages.",
                                        "runbook_url": "docs/operating/runbooks.md#landlinebacklogold",
                                    },
                                }
                            ],
                        },
                    ],
                }
            ],
        }
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            yaml.safe_dump(case, file)
            file.flush()
            tested = promtool("test", "rules", file.name)
        self.assertEqual(tested.returncode, 0, tested.stdout + tested.stderr)


if __name__ == "__main__":
    unittest.main()
