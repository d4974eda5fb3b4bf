"""Two operators use the console's forms at once, each on one of two nodes with PostgreSQL."""

import base64
import json
import os
import tempfile
import unittest
from pathlib import Path
from urllib.parse import urlencode

from playwright.sync_api import Locator, Page, expect, sync_playwright
from support import Node, Postgres, free_port, wait_until
from test_console import BROWSER, PASSWORD, PICTURES, SECONDS, message

PAUSED = "landline-paused"


def transform(name, body="return message;"):
    return {"javascriptUdf": {"functionName": name, "code": f"function {name}(message) {{ {body} }}"}}


def record(*names):
    fields = [{"name": name, "type": "string", "default": ""} for name in names]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


def fields_of(button: Locator) -> dict[str, str]:
    return button.evaluate("button => Object.fromEntries(new FormData(button.form))")


class Forms(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="landline-forms-")))
        (directory / "password").write_text(PASSWORD, encoding="utf-8")
        postgres = Postgres(free_port(), directory / "postgres.log")
        cls.addClassCleanup(postgres.kill)
        settings = {
            "BROKER_URL": postgres.url,
            "ADMIN_PASSWORD_FILE": directory / "password",
            "AUDIT_TOPIC": "projects/audit/topics/log",
            "UNDO_WINDOW": "1h",
            "LIMIT_STORED_BYTES": "1MB",
        }
        cls.nodes = [
            cls.enterClassContext(Node({**settings, "ADMIN_ADDRESS": f"127.0.0.1:{free_port()}"}, directory / "nodes.log"))
            for _ in range(2)
        ]
        options = ["--disable-background-networking", "--disable-gpu"]
        browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=options)
        cls.addClassCleanup(browser.close)

        pages = []
        for name, node in zip(["anna", "ben"], cls.nodes, strict=True):
            wait_until(node.is_ready, "the node", node.output)
            page = browser.new_context(base_url=node.admin, viewport={"width": 1200, "height": 800}).new_page()
            page.set_default_timeout(SECONDS * 1000)
            page.goto("/login?next=/schemas")
            page.get_by_label("Your name").fill(name)
            page.get_by_label("Password").fill(PASSWORD)
            page.get_by_role("button", name="Sign in").click()
            page.wait_for_url("/schemas")
            pages.append(page)
        cls.anna, cls.ben = pages

    def call(self, method, path, **body):
        return self.nodes[0].call(method, path, body or None)

    def create(self, name, messages=0, **settings):
        """Creates a topic and a subscription with this ID, and returns the path of the subscription's page."""
        self.call("PUT", f"topics/{name}")
        self.call("PUT", f"subscriptions/{name}", topic=f"projects/shop/topics/{name}", **settings)
        self.publish(name, messages)
        return f"/subscriptions/shop/{name}"

    def publish(self, topic, count):
        if count:
            self.call("POST", f"topics/{topic}:publish", messages=[message("order")] * count)

    def pull(self, subscription):
        pulled = self.call("POST", f"subscriptions/{subscription}:pull", maxMessages=99, returnImmediately=True)
        return [received["message"] for received in pulled.get("receivedMessages", [])]

    def picture(self, page, name):
        if os.environ.get("CONSOLE_PICTURES"):
            page.screenshot(path=PICTURES / f"forms-{name}.png", full_page=True)

    def field(self, page: Page, name: str) -> Locator:
        return page.locator(f"[name='{name}']:visible")

    def fill(self, page: Page, **values):
        for name, value in values.items():
            field = self.field(page, name)
            field.set_checked(value) if isinstance(value, bool) else field.fill(value)

    def submit(self, page: Page, button: str, **values):
        self.fill(page, **values)
        with page.expect_navigation():
            page.get_by_role("button", name=button, exact=True).click()

    def open_action(self, page: Page, path: str, summary: str):
        page.goto(path)
        page.locator("summary", has_text=summary).click()

    def edit_together(self, path, ben, anna):
        """Both open the form, and Ben saves first."""
        for page in self.anna, self.ben:
            page.goto(f"{path}/edit")
        self.submit(self.ben, "Save", **ben)
        expect(self.ben.get_by_role("status")).to_contain_text("was updated")
        self.submit(self.anna, "Save", **anna)

    def assert_rejected(self, text, marked, **kept):
        expect(self.anna.get_by_role("alert")).to_contain_text(text)
        self.assertEqual(self.anna.locator("[aria-invalid]").evaluate_all("all => all.map(field => field.name)"), [marked])
        self.assertEqual({name: self.field(self.anna, name).input_value() for name in kept}, kept)

    def click_twice(self, name):
        """Anna presses a button, and the same form reaches the other node. Returns the result, which both nodes show."""
        button = self.anna.get_by_role("button", name=name, exact=True)
        action = button.evaluate("button => new URL(button.form.action).pathname")
        self.ben.goto("/schemas")
        body = urlencode({**fields_of(button), "csrf": self.ben.locator("[name=csrf]").first.input_value()})

        self.ben.evaluate("([url, body]) => { window.sent = fetch(url, {method: 'POST', body}) }", [action, body])
        with self.anna.expect_navigation():
            button.dblclick()
        result = self.anna.get_by_role("status").inner_text().removeprefix("This form was already submitted. ")
        self.assertIn(result.removesuffix(" Undo"), self.ben.evaluate("sent.then(response => response.text())"))
        return result

    def test_transforms_are_merged_by_their_names(self):
        def stored():
            return self.call("GET", "topics/masked")["messageTransforms"]

        self.call("PUT", "topics/masked", messageTransforms=[transform("debug"), transform("redact")])
        path, cleared = "/topics/shop/masked", {"function_0": "", "code_0": ""}
        self.edit_together(path, cleared, cleared)
        self.assertEqual(stored(), [transform("redact")])

        added = [{"function_1": name, "code_1": transform(name)["javascriptUdf"]["code"]} for name in ("first", "second")]
        self.edit_together(path, *added)
        self.assertEqual(stored(), [transform("redact"), transform("first"), transform("second")])

        changed = transform("second", "return null;")
        self.edit_together(path, {"function_1": "", "code_1": ""}, {"code_2": changed["javascriptUdf"]["code"]})
        self.assertEqual(stored(), [transform("redact"), changed])

        self.edit_together(path, {"code_1": transform("second")["javascriptUdf"]["code"]}, {"function_1": "", "code_1": ""})
        self.assert_rejected("conflict", "code_1")
        self.assertEqual(stored(), [transform("redact"), transform("second")])

    def test_labels_are_merged_and_a_conflict_shows_both_values(self):
        path = self.create("labelled", labels={"team": "a", "tier": "1"})
        self.anna.goto(f"{path}/edit")
        self.ben.goto(path)
        self.submit(self.ben, "Pause delivery")
        self.submit(self.anna, "Save", labels="team")
        self.submit(self.anna, "Save", labels="team = b")
        self.assertEqual(self.call("GET", "subscriptions/labelled")["labels"], {"team": "b", PAUSED: "true"})

        self.edit_together(path, {"ack_deadline_seconds": "20", "labels": "team=b"}, {"ack_deadline_seconds": "30"})
        self.assert_rejected("someone else changed Ack deadline", "ack_deadline_seconds", ack_deadline_seconds="30")
        expect(self.anna.locator("#hint-ack_deadline_seconds pre")).to_have_text("20")
        self.picture(self.anna, "conflict")
        self.anna.reload()
        self.assertEqual(self.call("GET", "subscriptions/labelled")["ackDeadlineSeconds"], 20)
        self.submit(self.anna, "Save")
        saved = self.call("GET", "subscriptions/labelled")
        self.assertEqual((saved["ackDeadlineSeconds"], saved["labels"]), (30, {"team": "b"}))

    def test_a_schema_keeps_a_colleagues_field_and_is_attached_again(self):
        self.call("POST", "schemas?schemaId=order", type="AVRO", definition=record("id"))
        self.edit_together("/schemas/shop/order", {"definition": record("id", "ben")}, {"definition": record("id", "anna")})
        self.assert_rejected("conflict", "definition", definition=record("id", "anna"))
        self.assertEqual(self.call("GET", "schemas/order")["definition"], record("id", "ben"))

        self.call("PUT", "topics/typed", schemaSettings={"schema": "projects/shop/schemas/order", "encoding": "JSON"})
        self.call("DELETE", "schemas/order")
        self.anna.goto("/topics/shop/typed/edit")
        self.submit(self.anna, "Save")
        self.assert_rejected("Schema: projects/shop/schemas/order does not exist", "schema")
        self.picture(self.anna, "schema")
        self.call("POST", "schemas?schemaId=order", type="AVRO", definition=record("id"))
        self.submit(self.anna, "Save")
        self.call("POST", "topics/typed:publish", messages=[message('{"id": "7"}')])

    def test_a_form_leaves_a_new_resource_of_the_same_name_alone(self):
        path = self.create("reborn")
        self.open_action(self.anna, path, "Delete")
        self.ben.goto(f"{path}/edit")
        self.call("DELETE", "subscriptions/reborn")
        self.submit(self.ben, "Save", labels="kept=yes")
        expect(self.ben.get_by_role("alert")).to_contain_text("does not exist")

        self.call("PUT", "subscriptions/reborn", topic="projects/shop/topics/reborn")
        self.submit(self.anna, "Delete", confirm="reborn")
        self.submit(self.ben, "Save")
        for page in self.anna, self.ben:
            expect(page.get_by_role("alert")).to_contain_text("created")
        expect(self.field(self.ben, "labels")).to_have_value("kept=yes")
        self.assertNotIn("labels", self.call("GET", "subscriptions/reborn"))

    def test_a_publish_a_purge_and_its_undo_take_effect_once(self):
        path = self.create("twice", messages=4, filter='NOT attributes:region OR attributes.region = "eu"')
        self.open_action(self.anna, "/topics/shop/twice", "Publish")
        self.fill(self.anna, data=" kept ", attributes=" region = eu ", ordering_key=" k ")
        self.assertRegex(self.click_twice("Publish"), "^Published message")

        self.open_action(self.anna, path, "Purge")
        self.fill(self.anna, sure=True)
        purge = fields_of(self.anna.get_by_role("button", name="Purge"))
        self.click_twice("Purge")
        self.anna.get_by_role("status").get_by_role("link", name="Undo").click()
        self.assertIn("5 messages", self.click_twice("Undo"))

        self.assertIn("already submitted", self.anna.request.post(f"{path}/purge", form=purge).text())
        received = self.pull("twice")
        typed = [(base64.b64decode(item["data"]), item["attributes"], item["orderingKey"]) for item in received[4:]]
        self.assertEqual(typed, [(b" kept ", {"region": "eu"}, "k")])

    def test_an_error_keeps_the_input_and_marks_its_field(self):
        path = self.create("faulty")
        self.anna.goto(f"{path}/edit")
        for name, value, text in [
            ("dead_letter_topic", "daed", "Dead-letter topic: projects/shop/topics/daed does not exist."),
            ("message_retention_duration", "32d", "Message retention: must be between 10m and 31d."),
            ("expiration_policy", "1h", "Expire after inactivity: must be at least 1d."),
            ("push_endpoint", "shop.example", "Push endpoint: must be an absolute http or https URL."),
            ("labels", "a=1\na=2", 'Labels: the key "a" has two values.'),
            ("code_0", "function", "Function name: must not be empty."),
        ]:
            before = self.field(self.anna, name).input_value()
            self.submit(self.anna, "Save", **{name: value})
            self.assert_rejected(text, name.replace("code", "function"), **{name: value})
            self.picture(self.anna, name)
            self.fill(self.anna, **{name: before})

        self.submit(self.anna, "Save", dead_letter_topic="faulty", max_delivery_attempts="0")
        self.assert_rejected("must not be 0", "max_delivery_attempts", max_delivery_attempts="0")

        for page, button, more, name, value, text in [
            (path, "Seek", {"sure": True}, "time", "yesterday", "must be a time"),
            (path, "Seek", {"sure": True}, "snapshot", "absent", "Snapshot: absent does not exist"),
            (path, "Create snapshot", {}, "snapshot", "a b", "Name: the ID must have"),
            (path, "Delete", {}, "confirm", "fautly", "Enter faulty to confirm"),
            ("/topics/shop/faulty", "Publish", {"data": "x"}, "attributes", "goog=1", "Attributes: "),
        ]:
            self.open_action(self.anna, page, button.split()[-1])
            self.submit(self.anna, button, **more, **{name: value})
            self.assert_rejected(text, name, **{name: value})
            self.picture(self.anna, button)

    def test_a_seek_to_the_snapshot_of_another_subscription_asks_first(self):
        path = self.create("behind", messages=8)
        self.call("PUT", "subscriptions/ahead", topic="projects/shop/topics/behind")
        for name in "ahead", "behind":
            self.call("PUT", f"snapshots/of-{name}", subscription=f"projects/shop/subscriptions/{name}")
        self.anna.goto("/snapshots")
        expect(self.anna.locator("tr", has_text="of-ahead").get_by_role("link", name="ahead", exact=True)).to_be_visible()
        self.picture(self.anna, "snapshots")

        self.open_action(self.anna, path, "Seek")
        self.submit(self.anna, "Seek", snapshot="of-ahead", sure=True)
        for text in "subscriptions/ahead", "8 unacknowledged messages", "cannot be undone":
            expect(self.anna.get_by_role("alert")).to_contain_text(text)
        self.picture(self.anna, "question")
        self.submit(self.anna, "Seek and remove messages")
        self.assertEqual(self.pull("behind"), [])

        self.open_action(self.anna, path, "Seek")
        self.submit(self.anna, "Seek", snapshot="of-behind", sure=True)
        self.assertEqual(len(self.pull("behind")), 8)

    def test_a_seek_to_a_snapshot_after_an_undo_asks_first(self):
        path = self.create("undone", messages=3)
        self.call("PUT", "snapshots/of-undone", subscription="projects/shop/subscriptions/undone")
        self.open_action(self.anna, path, "Purge")
        self.submit(self.anna, "Purge", sure=True)
        self.anna.get_by_role("status").get_by_role("link", name="Undo").click()
        self.submit(self.anna, "Undo")

        self.open_action(self.anna, path, "Seek")
        self.submit(self.anna, "Seek", snapshot="of-undone", sure=True)
        expect(self.anna.get_by_role("alert")).to_contain_text("delivers those messages twice")
        self.assertEqual(len(self.pull("undone")), 3)
        self.submit(self.anna, "Seek anyway")
        self.assertEqual(len(self.pull("undone")), 6)

    def test_a_stale_publish_and_a_stale_pause_leave_a_new_resource_alone(self):
        path = self.create("replaced")
        self.open_action(self.anna, "/topics/shop/replaced", "Publish")
        self.ben.goto(path)
        for kind in "subscriptions", "topics":
            self.call("DELETE", f"{kind}/replaced")
        self.create("replaced")

        self.submit(self.anna, "Publish", data="typed")
        self.submit(self.ben, "Pause delivery")
        for page in self.anna, self.ben:
            expect(page.get_by_role("alert")).to_contain_text("deleted and created again")
        self.assertEqual(self.pull("replaced"), [])
        self.submit(self.anna, "Publish")
        self.assertEqual([item["data"] for item in self.pull("replaced")], [message("typed")["data"]])

    def test_a_large_message_is_published_or_stays_in_its_form(self):
        self.call("PUT", "/v1/projects/large/topics/large")
        self.open_action(self.anna, "/topics/large/large", "Publish")
        data, button = self.field(self.anna, "data"), self.anna.get_by_role("button", name="Publish")
        data.fill(json.dumps(list(range(200)), separators=(",", ":")))
        self.assertLessEqual(self.anna.evaluate("document.documentElement.scrollWidth"), 1200)

        # Laying out megabytes of text would take most of the test's time.
        enter = "(field, count) => { field.hidden = true; field.value = '€'.repeat(count) }"
        data = self.anna.locator("[name=data]")
        data.evaluate(enter, 500_000)
        button.click()
        expect(self.anna.get_by_role("alert")).to_contain_text("too large")
        self.assertEqual(data.evaluate("field => field.value.length"), 500_000)

        data.evaluate(enter, 120_000)
        button.click()
        expect(self.anna.get_by_role("status")).to_contain_text("Published message")

    def test_a_page_shows_a_disabled_transform_and_pinned_revisions(self):
        revision = self.call("POST", "schemas?schemaId=pinned", type="AVRO", definition=record("id"))["revisionId"]
        settings = {"schema": "projects/shop/schemas/pinned", "encoding": "JSON", "lastRevisionId": revision}
        transforms = [transform("active"), transform("idle") | {"disabled": True}]
        self.call("PUT", "topics/pinned", schemaSettings=settings, messageTransforms=transforms)

        self.anna.goto("/topics/shop/pinned")
        expect(self.anna.locator("#settings summary")).to_have_text(["Transform active", "Transform idle disabled"])
        expect(self.anna.locator("dt:text('Last allowed revision') + dd")).to_have_text(revision)

    def test_a_deletion_at_the_storage_quota_is_announced_as_final(self):
        project, path = "/v1/projects/full", "/subscriptions/full/holder"
        self.call("PUT", f"{project}/topics/large")
        self.call("PUT", f"{project}/subscriptions/holder", topic="projects/full/topics/large")
        self.open_action(self.anna, path, "Delete")
        expect(self.anna.locator("details[open]")).to_contain_text("You can undo")

        self.call("POST", f"{project}/topics/large:publish", messages=[{"data": base64.b64encode(os.urandom(900_000)).decode()}])
        wait_until(lambda: "This is final" in self.anna.request.get(path).text(), "the measurement")
        self.submit(self.anna, "Delete", confirm="holder")
        expect(self.anna.get_by_role("alert")).to_contain_text("Nothing was changed")
        expect(self.anna.locator(".card")).to_contain_text("This is final")
        self.picture(self.anna, "final")
        self.submit(self.anna, "Delete")
        expect(self.anna.get_by_role("status")).to_have_text(f"The subscription {project[4:]}/subscriptions/holder was deleted.")

    def test_the_audit_log_is_not_offered_and_has_a_warning(self):
        path = "/subscriptions/audit/landline-activity"
        wait_until(lambda: self.anna.goto(path).ok, "the audit log's subscription")
        for action in "Purge", "Delete":
            details = self.anna.locator("details", has=self.anna.locator("summary", has_text=action))
            details.locator("summary").click()
            expect(details.get_by_text("holds the audit log")).to_be_visible()
        self.picture(self.anna, "audit")

        self.anna.goto("/topics/new")
        self.assertNotEqual(self.field(self.anna, "project").input_value(), "audit")
