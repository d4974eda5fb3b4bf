"""The CronJobs of `scheduler`. tests/deploy/kubernetes runs them."""

import re
import unittest

import helm
from test_chart import one, render

JOB = {"schedule": "0 3 * * *", "topic": "projects/shop/topics/reports", "data": "go"}


def jobs(**changes: object) -> dict:
    return {"scheduler": {"jobs": {"report": JOB | changes}}}


class Scheduler(unittest.TestCase):
    def test_another_endpoint_is_not_verified_with_the_nodes_ca(self) -> None:
        values = {"tls": {"secretName": "tls"}, "scheduler": jobs()["scheduler"] | {"endpoint": "https://pubsub.example"}}
        [container] = one(render(values), "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["args"][3:], ["--message=go", "--endpoint=https://pubsub.example"])

    def test_names_are_valid_and_distinct(self) -> None:
        ids = ["a", "A", "a_", "backup", "x" * 500, "x" * 499, "é"]
        for fullname in ("landline", "n" * 60):
            objects = render({"fullnameOverride": fullname, "scheduler": {"jobs": dict.fromkeys(ids, JOB)}})
            names = {item["metadata"]["name"] for item in objects if item["kind"] == "CronJob"}
            self.assertEqual(len(names), len(ids))
            for name in names:
                self.assertRegex(name, r"^[a-z][a-z0-9-]{0,50}[a-z0-9]$")

    def test_a_job_that_could_not_publish_is_rejected(self) -> None:
        for values, cause in [
            (jobs(data=""), "needs data"),
            (jobs(dataBase64="AA=="), "not both"),
            (jobs(data="", dataBase64="text!"), "report/dataBase64"),
            (jobs(data="a\0"), "Use dataBase64"),
            (jobs(data="a" * 140000), "Use dataBase64"),
            (jobs(attributes={"a=b": "c"}), "cannot be empty or contain ="),
            (jobs(attributes={"version": 1.10}), "want string"),
            (jobs(topic="reports"), "report/topic"),
            (jobs(schedule="every 5 minutes"), "report/schedule"),
            (jobs() | {"settings": {"AUTH": "enforce"}, "auth": {"admins": ["user:a@b"]}}, "needs scheduler.keySecret"),
            (jobs() | {"tls": {"secretName": "tls", "clientAuth": "required"}}, "needs scheduler.clientCertSecretName"),
            (jobs() | {"settings": {"TLS_CERT_FILE": "/a", "TLS_KEY_FILE": "/b"}}, "needs scheduler.caSecret"),
            ({"scheduler": jobs()["scheduler"] | {"clientCertSecretName": "client"}}, "needs tls.clientAuth"),
        ]:
            with self.subTest(cause):
                self.assertRaisesRegex(helm.HelmError, re.escape(cause), render, values)
