"""The messages that the CronJobs of `scheduler` publish."""

import base64
import json

from release import Release, manual

JOB = {"schedule": "0 3 * * *", "paused": True, "topic": "projects/shop/topics/reports"}
PRELOAD = {"PRELOAD": "shop,reports:mailer"}
AWKWARD = "$(CONNECTORS_GCP_BIND) $$ $$(X) $ {{ .Release.Name }} <no value> \"a\" 'b' \\n\n---\n\t\u2028 é😀 a=b,c=d "


class Scheduler(Release):
    def published(self, values: dict) -> list[tuple[bytes, dict]]:
        self.deploy({"settings": PRELOAD, **values})
        for cronjob in self.get("cronjobs")["items"]:
            self.run_job(cronjob["metadata"]["name"])
        return self.pull("shop/mailer")

    def test_messages_arrive_byte_for_byte(self) -> None:
        messages: list[tuple[bytes, dict]] = [
            (AWKWARD.encode(), {"text": AWKWARD, "a,b": "", "empty": "", " spaces ": " "}),
            (f"{AWKWARD}\x7f".encode(), {"text": f"{AWKWARD}\x85"}),
            (b"--help", {"^;^a": "1;b=2"}),
            (b"", {"only": "attributes", "$(CONNECTORS_GCP_BIND)": "=="}),
        ]
        entries = {
            f"job-{number}": JOB | {"data": data.decode(), "attributes": pairs} for number, (data, pairs) in enumerate(messages)
        }
        entries["binary"] = JOB | {"data": "", "dataBase64": base64.b64encode(bytes(range(256))).decode()}
        self.assertCountEqual(self.published({"scheduler": {"jobs": entries}}), [*messages, (bytes(range(256)), {})])

    def test_the_recipe_converts_the_jobs_of_cloud_scheduler(self) -> None:
        parent = {"schedule": "0 3 29 2 *", "timeZone": "Europe/Berlin", "state": "ENABLED"}
        listed = [
            {
                "name": "projects/shop/locations/l/jobs/Nightly_Report",
                "pubsubTarget": {"topicName": JOB["topic"], "data": "AP8="},
            },
            {"name": "projects/shop/locations/l/jobs/web", "httpTarget": {"uri": "https://shop.example/"}},
            {
                "name": "projects/shop/locations/l/jobs/tick",
                "pubsubTarget": {"topicName": JOB["topic"], "attributes": {"a": "b"}},
            },
        ]
        (self.directory / "listed").write_text(
            json.dumps([parent | job for job in listed[:2]] + [parent | listed[2] | {"state": "PAUSED"}])
        )
        self.shell("gcloud() { cat listed; }\n" + manual("using/recipes.md", "Cloud Scheduler")[0])
        values = json.loads((self.directory / "schedules.json").read_text())
        self.assertCountEqual(self.published(values), [(b"\x00\xff", {}), (b"", {"a": "b"})])
        specs = [item["spec"] for item in self.get("cronjobs")["items"]]
        found = [(spec["schedule"], spec["timeZone"], spec["suspend"]) for spec in specs]
        self.assertEqual(found, [("0 3 29 2 *", "Europe/Berlin", False), ("0 3 29 2 *", "Europe/Berlin", True)])
