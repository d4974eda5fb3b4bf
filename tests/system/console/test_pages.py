"""Two operators keep the console's pages open during an incident, each on one of two nodes with PostgreSQL."""

import json
import os
import re
import signal
import tempfile
import unittest
from pathlib import Path

from playwright.sync_api import Browser, Page, expect, sync_playwright
from support import Node, Postgres, free_port, wait_until
from test_console import BROWSER, PASSWORD, PICTURES, SECONDS, message

# Lists the elements that reach beyond the window, or that cut their own content off.
OVERFLOWING = """selector => [...document.querySelectorAll(selector)]
    .filter(element => element.getBoundingClientRect().right > innerWidth || element.scrollWidth > element.clientWidth + 1)
    .map(element => element.outerHTML.slice(0, 100))"""


def click(page: Page, role, name: str) -> None:
    page.get_by_role(role, name=name, exact=True).click()


def refresh(page: Page) -> None:
    """As when the user returns to the tab, which saves waiting for the next refresh."""
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


def resize(page: Page, width: int) -> None:
    """The charts follow the window in the next frame, so this waits for the start of the one after it."""
    page.set_viewport_size({"width": width, "height": 800})
    page.evaluate("new Promise(drawn => requestAnimationFrame(() => requestAnimationFrame(drawn)))")


def picture(page: Page, name: str) -> None:
    if os.environ.get("CONSOLE_PICTURES"):
        page.screenshot(path=PICTURES / f"{name}.png", full_page=True)


class Pages(unittest.TestCase):
    browser: Browser
    nodes: list[Node]

    @classmethod
    def setUpClass(cls):
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="landline-pages-")))
        postgres = Postgres(free_port(), directory / "postgres.log")
        cls.addClassCleanup(postgres.kill)

        (directory / "password").write_text(PASSWORD, encoding="utf-8")
        settings = {
            "BROKER_URL": postgres.url,
            "ADMIN_PASSWORD_FILE": directory / "password",
            "AUDIT_TOPIC": "projects/ops/topics/audit",
            "UNDO_WINDOW": "1h",
        }
        addresses = [{"ADMIN_ADDRESS": f"127.0.0.1:{free_port()}"} for _ in range(2)]
        cls.nodes = [cls.enterClassContext(Node(settings | address, directory / "nodes.log")) for address in addresses]
        wait_until(lambda: all(node.is_ready() for node in cls.nodes), "the nodes", cls.nodes[0].output)

        options = ["--disable-background-networking", "--disable-gpu"]
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=options)
        cls.addClassCleanup(cls.browser.close)

    def setUp(self):
        self.errors = []
        self.addCleanup(self.assertEqual, self.errors, [])

    def sign_in(self, page: Page, name: str, url: str) -> Page:
        page.goto(url)
        page.get_by_label("Your name").fill(name)
        page.get_by_label("Password").fill(PASSWORD)
        click(page, "button", "Sign in")
        page.wait_for_url(url)
        return page

    def user(self, name: str, path: str) -> Page:
        """Ben uses the second node, and everyone else the first."""
        context = self.browser.new_context(viewport={"width": 1200, "height": 800})
        self.addCleanup(context.close)
        context.set_default_timeout(SECONDS * 1000)
        context.on("weberror", lambda error: self.errors.append(str(error.error)))
        return self.sign_in(context.new_page(), name, self.nodes[name == "ben"].admin + path)

    def tab(self, page: Page, path: str) -> Page:
        tab = page.context.new_page()
        tab.goto(self.nodes[0].admin + path)
        return tab

    def create(self, name: str, project: str = "shop", **fields) -> None:
        """A topic and a subscription of this name."""
        topic = self.nodes[1].call("PUT", f"/v1/projects/{project}/topics/{name}", fields)["name"]
        subscription = {"topic": topic, "ackDeadlineSeconds": 600, **fields}
        self.nodes[1].call("PUT", f"/v1/projects/{project}/subscriptions/{name}", subscription)

    def publish(self, topic: str, *texts: str) -> None:
        self.nodes[1].call("POST", f"topics/{topic}:publish", {"messages": [message(text) for text in texts]})

    def pull(self, subscription: str, count: int) -> list[dict]:
        return self.nodes[1].call("POST", f"subscriptions/{subscription}:pull", {"maxMessages": count})["receivedMessages"]

    def test_a_selection_survives_formats_and_pages(self):
        self.create("letters")
        self.create("retry")
        self.publish("letters", *(f"letter {number:02}" for number in range(45)))
        anna = self.user("anna", "/subscriptions/shop/letters/messages?q=letter")

        anna.get_by_label("Select message").nth(1).check()
        anna.get_by_label("Destination topic").fill("retyr")
        click(anna, "link", "Text")
        expect(anna.get_by_label("Select message").nth(1)).to_be_checked()
        click(anna, "link", "Next page")
        expect(anna.locator("#selected")).to_have_text("(1, of which 1 not on this page)")
        anna.get_by_label("Select message").nth(2).check()
        anna.go_back()
        expect(anna.locator("#selected")).to_have_text("(2, of which 1 not on this page)")
        picture(anna, "selection")

        click(anna, "button", "Redrive messages")
        expect(anna.get_by_role("alert")).to_contain_text("topics/retyr does not exist")
        anna.get_by_label("Destination topic").fill("retry")
        click(anna, "button", "Redrive messages")
        click(anna, "link", "Cancel")
        expect(anna.locator("#selected")).to_contain_text("(2,")
        click(anna, "button", "Redrive messages")
        click(anna, "button", "Redrive 2 messages")
        expect(anna.get_by_role("status")).to_have_text("Moved 2 messages. 43 are left in the subscription.")
        expect(anna.locator("#selected")).to_have_text("(0)")

        ben = self.user("ben", "/subscriptions/shop/retry/messages")
        expect(ben.locator("article pre")).to_have_text(["letter 01", "letter 22"])

    def test_only_confirmed_matches_move_and_those_that_stay_are_reported(self):
        self.create("orders")
        self.create("again")
        self.publish("orders", *[r'{"id":7,"name":"M\u00fcller"}'] * 3, '{"id":8}')
        anna = self.user("anna", "/subscriptions/shop/orders/messages?redrive")

        anna.get_by_label("Contains").fill(anna.locator("article pre").first.inner_text())
        click(anna, "button", "Search")
        expect(anna.locator("#matches")).to_have_text("3 of 4 messages match.")
        anna.get_by_label("Contains").fill(" müller ")
        click(anna, "button", "Search")
        anna.wait_for_url("**ller+&*")
        anna.locator("summary", has_text="Redrive").click()
        anna.get_by_label("Destination topic").fill("again")
        click(anna, "button", "Redrive messages")
        expect(anna.locator("#confirmation")).to_contain_text("3 of 4 messages match.")
        picture(anna, "confirmation-of-search")

        self.pull("orders", 1)
        self.publish("orders", "Müller, who came later")
        click(anna, "button", "Redrive 3 messages")
        for part in "Moved 2 messages. 1 message stayed", "in flight":
            expect(anna.get_by_role("status")).to_contain_text(part)
        expect(anna.locator("article pre").last).to_have_text("Müller, who came later")

    def sign_in_again(self, page: Page, button: str) -> None:
        """Sends a form after its session has ended."""
        page.wait_for_load_state()
        page.context.clear_cookies()
        click(page, "button", button)
        page.wait_for_url("**/login?*")
        page.get_by_label("Password").fill(PASSWORD)
        click(page, "button", "Sign in")
        expect(page.get_by_role("alert")).to_contain_text("has not been sent")

    def test_forms_keep_their_input_through_a_sign_in(self):
        self.create("typed")
        anna = self.user("anna", "/topics/shop/typed")
        anna.get_by_text("Publish a test message").click()
        anna.get_by_label("Data").fill("two\nlines")
        self.sign_in_again(anna, "Publish")
        expect(anna.get_by_label("Data")).to_have_value("two\nlines")
        picture(anna, "draft")
        click(anna, "button", "Publish")
        expect(anna.get_by_role("status")).to_contain_text("Published message")
        anna.wait_for_load_state()
        self.assertNotIn("lines", anna.evaluate("JSON.stringify(sessionStorage)"))

        click(anna, "link", "Create subscription")
        anna.get_by_label("ID", exact=True).fill("drafted")
        anna.get_by_label("Exactly-once").check()
        self.sign_in_again(anna, "Create")
        click(anna, "button", "Create")

        click(anna, "link", "Edit")
        anna.get_by_label("Labels").fill("by=anna")
        update = {"subscription": {"ackDeadlineSeconds": 77}, "updateMask": "ackDeadlineSeconds"}
        self.nodes[1].call("PATCH", "subscriptions/drafted", update)
        self.sign_in_again(anna, "Save")
        click(anna, "button", "Save")
        expect(anna.get_by_role("status")).to_contain_text("was updated")
        saved = self.nodes[1].call("GET", "subscriptions/drafted")
        self.assertTrue(saved["enableExactlyOnceDelivery"])
        self.assertEqual((saved["labels"], saved["ackDeadlineSeconds"]), ({"by": "anna"}, 77))

    def test_a_redrive_keeps_its_selection_and_search_through_a_sign_in(self):
        self.create("chosen")
        self.create("target")
        self.publish("chosen", "apple", "pear", "plum")
        anna = self.user("anna", "/subscriptions/shop/chosen/messages?redrive&q=pl")
        anna.get_by_label("Destination topic").fill("target")
        self.sign_in_again(anna, "Redrive messages")
        expect(anna.get_by_label("All that match the search")).to_be_checked()

        anna.get_by_label("Select message").last.check()
        click(anna, "button", "Redrive messages")
        self.sign_in_again(anna, "Redrive 1 message")
        expect(anna.get_by_label("Those selected")).to_be_checked()
        click(anna, "button", "Redrive messages")
        click(anna, "button", "Redrive 1 message")
        expect(anna.locator("article pre")).to_have_text(["apple"])
        expect(anna.locator("#selected")).to_have_text("(0)")

    def test_a_tail_marks_a_pause_and_stops_without_its_topic(self):
        self.create("watched")
        anna = self.user("anna", "/subscriptions/shop/watched/tail")
        tails = [anna, self.tab(anna, "/topics/shop/watched/tail")]
        for tail in tails:
            expect(tail.locator("#tail-state")).to_have_text("live")
        click(anna, "button", "Pause")
        click(anna, "button", "Resume")
        expect(anna.locator("#tail")).to_contain_text("may be missing")

        self.nodes[1].call("DELETE", "topics/watched")
        for tail in tails:
            expect(tail.locator("#tail-state")).to_have_text("stopped")
        expect(anna.get_by_role("alert")).to_contain_text("was deleted")

    def test_show_more_opens_no_other_message(self):
        self.create("large")
        self.publish("large", "a" * 5000, "b" * 5000)
        anna = self.user("anna", "/subscriptions/shop/large/messages")
        self.nodes[1].call("POST", "subscriptions/large:acknowledge", {"ackIds": [self.pull("large", 1)[0]["ackId"]]})

        anna.get_by_role("link", name="Show more").first.click()
        expect(anna.locator("#list")).to_contain_text("no longer in the backlog")
        click(anna, "link", "Show all messages")
        click(anna, "link", "Show more")
        expect(anna.locator("article pre")).to_have_text("b" * 5000)

    def test_a_page_follows_a_colleague_or_says_that_it_does_not(self):
        self.create("shared")
        anna, ben = (self.user(name, "/subscriptions/shop/shared") for name in ("anna", "ben"))

        anna.locator("h1").select_text()
        click(ben, "button", "Pause delivery")
        expect(anna.get_by_role("button", name="Resume delivery")).to_be_visible()
        expect(anna.locator("#settings")).to_contain_text("landline-paused")

        anna.locator(".tiles span").first.select_text()
        self.publish("shared", "one")
        refresh(anna)
        expect(anna.get_by_role("alert")).to_contain_text("while text is selected")
        self.assertEqual(anna.evaluate("getSelection().toString()"), "unacknowledged")
        picture(anna, "selected-text")

        anna.locator("h1").click()
        refresh(anna)
        expect(anna.locator(".tiles b").first).to_have_text("1")
        expect(anna.locator("#stale")).to_be_hidden()

    def test_tabs_report_an_outage_and_work_after_a_new_sign_in(self):
        self.create("outage")
        node = self.nodes[0]
        status = self.user("anna", "/subscriptions/shop/outage")
        tail, editor = (self.tab(status, f"/topics/shop/outage/{page}") for page in ("tail", "edit"))
        state = tail.locator("#tail-state")
        expect(state).to_have_text("live")
        old_token = status.locator("[name=csrf]").first.input_value()
        status.locator(".tiles span").first.select_text()

        node.process.send_signal(signal.SIGSTOP)
        try:
            refresh(status)
            expect(state).to_have_text("no response")
            expect(status.get_by_role("alert")).to_contain_text("the node is not responding")
        finally:
            node.kill()
            node.start()
        expect(tail.get_by_role("alert")).to_contain_text("session has ended")

        self.sign_in(status.context.new_page(), "anna again", f"{node.admin}/topics")
        expect(state).to_have_text("live")
        self.publish("outage", "afterwards")
        expect(tail.locator("#tail > *")).to_contain_text(["afterwards", "may be missing"])
        picture(tail, "tail-reconnected")

        post = "csrf => fetch(location + '/pause', {method: 'POST', body: new URLSearchParams({csrf})}).then(r => r.status)"
        self.assertEqual(status.evaluate(post, old_token), 403)
        click(status, "button", "Pause delivery")
        expect(status.get_by_role("status")).to_contain_text("was paused")
        expect(editor.locator(".session")).to_contain_text("anna again")
        click(editor, "button", "Sign out")
        editor.wait_for_url(f"{node.admin}/login")

    def test_six_tails_leave_connections_for_other_pages(self):
        self.create("busy")
        anna = self.user("anna", "/topics")
        tails = [self.tab(anna, "/topics/shop/busy/tail") for _ in range(6)]

        def expect_states(*states: str) -> None:
            for tail, state in zip(tails, states, strict=True):
                expect(tail.locator("#tail-state")).to_have_text(state)

        expect_states("waiting", "waiting", "live", "live", "live", "live")
        click(anna, "link", "busy")
        expect(anna.locator("h1")).to_have_text("busy")
        picture(tails[0], "tail-waiting")

        click(tails[0], "button", "Resume")
        expect_states("live", "waiting", "waiting", "live", "live", "live")
        tails.pop().close(run_before_unload=True)
        expect_states("live", "waiting", "live", "live", "live")

    def test_the_brokers_figures_have_grouped_digits(self):
        def enlarge(route) -> None:
            html = re.sub(r"(?<=Publish commits</dt><dd>)\d+", "1234567", route.fetch().text())
            route.fulfill(body=html, content_type="text/html")

        anna = self.user("anna", "/")
        anna.route(anna.url, enlarge)
        anna.reload()
        expect(anna.locator("dt:text('Publish commits') + dd")).to_have_text("1,234,567")

    def test_long_names_hide_nothing(self):
        project, name, function = "p" * 30, "n" * 255, "f" * 200
        transform = {"javascriptUdf": {"functionName": function, "code": f"function {function}(message) {{ return message; }}"}}
        self.create(name, project, messageTransforms=[transform], labels={"k" * 63: "v" * 63})
        call, parent = self.nodes[1].call, f"/v1/projects/{project}"
        call("PUT", f"{parent}/snapshots/{name}", {"subscription": f"projects/{project}/subscriptions/{name}"})
        record = json.dumps({"type": "record", "name": name, "fields": [{"name": name, "type": "int"}]})
        call("POST", f"{parent}/schemas?schemaId={name}", {"type": "AVRO", "definition": record})
        call("POST", f"{parent}/topics/{name}:publish", {"messages": [message(name, **{name: name}) | {"orderingKey": name}]})
        self.create("d" * 255, project)
        call("DELETE", f"{parent}/topics/{'d' * 255}")

        anna = self.user("a" * 64, "/storage")
        warning = anna.get_by_text("That discards the audit log")
        wait_until(lambda: anna.reload() and warning.count(), "the audit log's size")

        topic, subscription, schema = (f"/{kind}/{project}/{name}" for kind in ("topics", "subscriptions", "schemas"))
        lists = ["/storage", "/activity", "/", "/topics", "/subscriptions", "/snapshots", "/schemas", "/undo"]
        views = [topic, f"{topic}/edit", subscription, f"{subscription}/messages?redrive", f"{subscription}/edit", schema]
        for number, path in enumerate(lists + views):
            anna.goto(self.nodes[0].admin + path)
            anna.evaluate("document.querySelectorAll('details').forEach(details => details.open = true)")
            for width in 1200, 990, 360:
                resize(anna, width)
                picture(anna, f"long-{number}-{width}")
                with self.subTest(path=path.replace(name, "NAME"), width=width):
                    checked = "html, .card, .notice, article, .scroll:has(.records, .resources), .records td, .holders td"
                    self.assertEqual(anna.evaluate(OVERFLOWING, checked), [])
