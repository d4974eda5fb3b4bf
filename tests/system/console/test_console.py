"""The console in headless Chromium. With CONSOLE_PICTURES=1, pictures of its pages are saved in target/console."""

import base64
import http.server
import json
import os
import re
import shutil
import tempfile
import threading
import unittest
import urllib.request

from playwright.sync_api import expect, sync_playwright
from support import ROOT, Node, free_port, wait_until

BROWSER = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
PICTURES = ROOT / "target/console"
PASSWORD = "correct horse battery staple"
SECONDS = 60
expect.set_options(timeout=SECONDS * 1000)


def message(text, **attributes):
    return {"data": base64.b64encode(text.encode()).decode(), "attributes": attributes}


class BlankPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


class Console(unittest.TestCase):
    api: str
    url: str

    @classmethod
    def setUpClass(cls):
        os.makedirs(PICTURES, exist_ok=True)
        cls.folder = tempfile.TemporaryDirectory(prefix="landline-console-")
        password = os.path.join(cls.folder.name, "password")
        with open(password, "w", encoding="utf-8") as file:
            file.write(PASSWORD + "\n")
        cls.api, cls.url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        settings = {
            "PORT": cls.api.rsplit(":", 1)[1],
            "ADMIN_ADDRESS": cls.url.removeprefix("http://"),
            "ADMIN_PASSWORD_FILE": password,
            "BROKER_URL": "memory:",
            "PRELOAD": "demo,orders:billing:shipping,dead:morgue,evil:victim,payments:ledger:receipts,events,feed",
        }
        log = PICTURES / "server.log"
        log.unlink(missing_ok=True)
        cls.server = Node(settings, log)
        wait_until(cls.server.is_ready, "the node", cls.server.output)
        cls.playwright = sync_playwright().start()
        cls.browser = cls.playwright.chromium.launch(
            executable_path=BROWSER,
            args=["--disable-background-networking", "--disable-gpu", "--host-resolver-rules=MAP *.example 127.0.0.1"],
        )

    @classmethod
    def tearDownClass(cls):
        cls.browser.close()
        cls.playwright.stop()
        cls.server.stop()
        cls.folder.cleanup()

    def setUp(self):
        self.context = self.browser.new_context(viewport={"width": 1200, "height": 800})
        self.page = self.context.new_page()
        self.page.set_default_timeout(SECONDS * 1000)
        self.complaints = []
        # A breach of the content security policy is told on the browser's console.
        self.page.on("console", self.note_error)
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("dialog", lambda dialog: self.complaints.append(f"dialog: {dialog.message}") or dialog.dismiss())
        self.page.on("request", lambda request: self.assertTrue(request.url.startswith(self.url), request.url))

    def note_error(self, said):
        # A refresh can overlap with a search, a deletion or signing out, and is then aborted or rejected.
        expected = r"(status of|Error Code) 40[014]|^htmx:(sendAbort|afterRequest)"
        if said.type == "error" and not re.search(expected, said.text):
            self.complaints.append(said.text)

    def tearDown(self):
        self.context.close()
        self.assertEqual(self.complaints, [])

    def rest(self, method, path, **body):
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"{self.api}/v1/projects/demo/{path}", data, method=method)
        with urllib.request.urlopen(request, timeout=SECONDS) as response:
            return json.load(response)

    def publish(self, topic, *messages):
        self.rest("POST", f"topics/{topic}:publish", messages=messages)

    def sign_in(self, path="/"):
        self.page.goto(self.url + path)
        self.page.get_by_label("Your name").fill("anna")
        self.page.get_by_label("Password").fill(PASSWORD)
        self.page.get_by_role("button", name="Sign in").click()
        self.page.wait_for_url(self.url + path)

    def picture(self, name):
        # No test reads the pictures, and Chromium sometimes cannot capture a page that has just loaded.
        if os.environ.get("CONSOLE_PICTURES"):
            self.page.screenshot(path=os.path.join(PICTURES, f"{name}.png"))

    def click(self, role, name):
        self.page.get_by_role(role, name=name, exact=True).first.click()

    def fill(self, values):
        for label, value in values.items():
            self.page.get_by_label(label, exact=True).first.fill(value)

    def test_an_operator_works_through_the_console(self):
        self.sign_in()
        self.page.get_by_text("serving", exact=True).wait_for()
        self.click("link", "Topics")
        self.click("link", "orders")
        self.page.get_by_text("Publish a test message").click()
        self.page.get_by_label("Data").fill('{"order": 7, "text": "<b>hot</b>"}')
        self.page.get_by_label("Attributes").fill("colour")
        self.click("button", "Publish")
        expect(self.page.get_by_role("alert")).to_contain_text("must be key=value")
        self.page.get_by_label("Attributes").fill("colour=blue")
        self.click("button", "Publish")
        self.page.get_by_text("Published message").wait_for()
        self.picture("topic")
        self.click("link", "billing")
        self.click("link", "Messages")
        self.page.get_by_text('"text": "<b>hot</b>"').wait_for()
        self.picture("messages")
        self.click("link", "Status")
        self.page.locator("summary", has_text="Purge").click()
        self.page.get_by_label("Confirm: acknowledge").check()
        self.click("button", "Purge")
        self.page.get_by_text("counts as acknowledged.").wait_for()
        self.click("link", "Overview")
        self.page.get_by_text("Largest backlogs").wait_for()
        self.picture("overview")
        self.click("button", "Sign out")
        self.page.wait_for_url(f"{self.url}/login")

    def test_a_subscription_is_created_edited_and_deleted(self):
        self.sign_in("/topics/demo/orders")
        self.click("link", "Create subscription")
        code = "\nfunction keep(message) {\n  return message;\n}\n"
        self.fill({"ID": "audit", "Dead-letter topic": "dead", "Function name": "keep", "JavaScript code": code})
        self.fill({"Minimum backoff": "soon"})
        self.page.get_by_label("Exactly-once").check()
        self.click("button", "Create")
        expect(self.page.get_by_role("alert")).to_contain_text("Minimum backoff: must be a duration")
        self.picture("editor")
        self.fill({"Minimum backoff": "5s"})
        self.click("button", "Create")
        expect(self.page.locator(".flow a")).to_have_text(["orders", "audit", "dead", "morgue"])
        expected = self.rest("GET", "subscriptions/audit")
        self.assertEqual(expected["messageTransforms"][0]["javascriptUdf"]["code"], code)
        self.assertTrue(expected.pop("enableExactlyOnceDelivery"))
        self.click("link", "Edit")
        self.page.get_by_label("Exactly-once").uncheck()
        self.rest("PATCH", "subscriptions/audit", subscription={"labels": {"by": "other"}}, updateMask="labels")
        self.click("button", "Save")
        self.page.get_by_text("was updated").wait_for()
        self.assertEqual(self.rest("GET", "subscriptions/audit"), {**expected, "labels": {"by": "other"}})
        self.page.locator("summary", has_text="Delete").click()
        self.page.get_by_label("Enter audit to confirm").fill("audit")
        self.click("button", "Delete")
        self.page.get_by_text("audit was deleted").wait_for()
        expect(self.page.get_by_role("link", name="audit")).to_have_count(0)

    def test_selected_filtered_and_all_dead_letters_are_redriven(self):
        source = {"CloudPubSubDeadLetterSourceSubscription": "ledger", "CloudPubSubDeadLetterSourceSubscriptionProject": "demo"}
        self.publish("dead", *(message(f"payment {number:02}", **source) for number in range(30)))
        self.sign_in("/subscriptions/demo/morgue/messages")
        expect(self.page.get_by_label("Source subscription only")).to_be_checked()
        self.page.get_by_label("Select message").nth(1).press("Enter")
        self.page.get_by_label("Select message").nth(1).check()
        self.picture("redrive")
        self.click("button", "Redrive messages")
        self.click("button", "Redrive 1 message")
        self.page.get_by_text("Moved 1 message. 29 are left").wait_for()
        self.page.get_by_label("Contains").fill("payment 2")
        self.click("button", "Search")
        expect(self.page.locator("article")).to_have_count(10)
        expect(self.page.locator("#matches")).to_have_text("10 of 29 messages match.")
        self.click("button", "Redrive messages")
        self.click("button", "Redrive 10 messages")
        self.page.get_by_text("Moved 10 messages. 19 are left").wait_for()
        self.click("link", "Clear the search")
        self.page.get_by_label("Destination topic").fill("nowhere")
        self.click("button", "Redrive messages")
        expect(self.page.get_by_role("alert")).to_contain_text("topics/nowhere does not exist")
        expect(self.page.get_by_label("Destination topic")).to_have_value("nowhere")
        self.page.get_by_label("Destination topic").clear()
        self.page.get_by_label("Source subscription only").check()
        self.click("button", "Redrive messages")
        self.picture("confirmation")
        self.click("button", "Redrive 19 messages")
        self.page.get_by_text("Moved 19 messages. 0 are left").wait_for()
        self.page.goto(f"{self.url}/topics/demo/payments")
        expect(self.page.locator("#details td:nth-child(6)")).to_have_text(["30", "0"])

    def test_the_diagnosis_and_the_charts_update_without_a_new_page(self):
        push = {"pushEndpoint": f"{self.api}/no-such-endpoint"}
        self.rest("PUT", "subscriptions/webhook", topic="projects/demo/topics/events", pushConfig=push)
        self.addCleanup(self.rest, "DELETE", "subscriptions/webhook")
        self.sign_in("/subscriptions/demo/webhook")
        link = self.page.locator(".flow").get_by_role("link", name="events")
        link.focus()
        self.publish("events", *[message("event")] * 3)
        expect(self.page.get_by_label("Diagnosis")).to_contain_text("404")
        expect(self.page.locator("#consumers")).to_contain_text("push")
        expect(self.page.locator(".tiles b").first).to_have_text("3")
        expect(self.page.locator(".u-series", has_text="Unacknowledged").locator(".u-value")).to_have_text("3")
        expect(link).to_be_focused()
        self.picture("subscription")
        self.click("link", "Overview")
        expect(self.page.get_by_label("Needs attention").locator("li", has_text="demo/webhook")).to_contain_text("HTTP 404")
        self.page.get_by_role("link", name="in error").click()
        self.page.get_by_label("Search").fill("events")
        expect(self.page.locator("#list td:nth-child(2)")).to_have_text(["webhook"])
        self.page.wait_for_url(re.compile("q=events.*state=error"))
        self.page.get_by_label("Filter by state").get_by_role("link", name="ok").click()
        self.page.get_by_text("No subscription is in this state.").wait_for()

    def test_a_list_is_sorted_and_searched_with_the_keyboard(self):
        self.sign_in("/subscriptions?sort=name")
        self.page.get_by_role("link", name="Subscription", exact=True).press("Enter")
        self.page.wait_for_url("**sort=-name")
        self.page.evaluate("window.same = true")
        self.page.keyboard.type("/ING")
        expect(self.page.locator("#list td:nth-child(2)")).to_have_text(["shipping", "billing"])
        self.page.get_by_label("Project").select_option("demo")
        self.page.wait_for_url(re.compile("project=demo"))
        self.page.get_by_label("Search").fill("x")
        self.page.get_by_text("No matches.").wait_for()
        self.assertTrue(self.page.evaluate("window.same"))

    def test_the_live_tail_shows_messages_unchanged(self):
        self.sign_in("/topics/demo/feed/tail")
        expect(self.page.locator("#tail-state")).to_have_text("live")
        data = '{"n":98765432109876543210987,"n":[20.50,{}],"s":"<img src=x onerror=alert(1)> \\" ,"}'
        self.publish("feed", *[message("filler")] * 120, {"data": "/wA="}, message(data, **{"<i>": "<b>"}))
        expect(self.page.locator("#tail-count")).to_contain_text("122 received")
        shown = self.page.locator("article pre").all_text_contents()
        lines = ['"n": 98765432109876543210987,', '"n": [', "  20.50,", "  {}", "],", '"s": "<img src=x onerror=alert(1)> \\" ,"']
        self.assertEqual(shown, ["{\n  " + "\n  ".join(lines) + "\n}", "ff 00 "] + ["filler"] * 98)
        expect(self.page.locator("article dl")).to_have_text("<i><b>")
        self.picture("tail")
        self.click("button", "Pause")
        self.click("button", "Clear")
        self.publish("feed", message("missed"))
        self.click("button", "Resume")
        expect(self.page.locator("#tail-state")).to_have_text("live")
        self.publish("feed", message("resumed"))
        expect(self.page.locator("article pre")).to_have_text(["resumed"])
        self.page.get_by_label("Contains").fill("a&b")
        self.click("button", "Apply")
        self.page.wait_for_url(re.compile("q=a"))
        expect(self.page.locator("#tail-state")).to_have_text("live")
        self.publish("feed", message("a"), message("a&b"))
        expect(self.page.locator("article pre")).to_have_text(["a&b"])

    def test_pages_fit_a_phone_and_remember_the_theme(self):
        self.page.set_viewport_size({"width": 360, "height": 740})
        self.sign_in()
        self.click("button", "Switch between light and dark")
        pages = ["/subscriptions/new", "/topics/demo/orders", "/topics/demo/orders/policy", "/subscriptions/demo/shipping"]
        for path in ["/", "/topics", "/subscriptions", *pages]:
            self.page.goto(self.url + path)
            self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), 360, path)
            expect(self.page.locator("html")).to_have_css("color-scheme", "dark")
        self.picture("phone")

    def test_lists_show_state_and_backlog_beside_a_long_name(self) -> None:
        name = "long-" + "n" * 200
        self.rest("PUT", f"topics/{name}")
        self.addCleanup(self.rest, "DELETE", f"topics/{name}")
        self.rest("PUT", f"subscriptions/{name}", topic=f"projects/demo/topics/{name}")
        self.addCleanup(self.rest, "DELETE", f"subscriptions/{name}")
        self.publish(name, *[message("waiting")] * 37)
        self.sign_in()
        for width in 360, 900, 1200:
            self.page.set_viewport_size({"width": width, "height": 800})
            for kind in "subscriptions", "topics":
                self.page.goto(f"{self.url}/{kind}?sort=-backlog")
                row = self.page.locator("#list tr", has_text=name)
                expect(row.locator(".badge.error")).to_be_in_viewport(ratio=1)
                expect(row.get_by_text("37", exact=True)).to_be_in_viewport(ratio=1)
                self.assertEqual(self.page.locator("#list .scroll").evaluate("list => list.scrollWidth - list.clientWidth"), 0)
                self.picture(f"{kind}-{width}")

    def test_the_live_tail_escapes_direction_overrides(self) -> None:
        self.sign_in("/topics/demo/feed/tail")
        expect(self.page.locator("#tail-state")).to_have_text("live")
        self.publish("feed", message('["a\u202eb"]', file="a\u202eb"))
        expect(self.page.locator("article pre .string")).to_have_text('"a\\u202eb"')
        expect(self.page.locator("article dd")).to_have_text("a\\u202eb")

    def test_another_site_cannot_use_the_api(self) -> None:
        self.rest("PUT", "topics/guarded")
        self.addCleanup(self.rest, "DELETE", "topics/guarded")
        self.rest("PUT", "subscriptions/guarded", topic="projects/demo/topics/guarded")
        self.addCleanup(self.rest, "DELETE", "subscriptions/guarded")
        self.publish("guarded", message("kept"))
        site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), BlankPage)
        threading.Thread(target=site.serve_forever, daemon=True).start()
        self.addCleanup(site.server_close)
        self.addCleanup(site.shutdown)
        page = self.context.new_page()
        changes = {
            "topics/guarded:publish": {"messages": [message("forged")]},
            "subscriptions/guarded:seek": {"time": "2100-01-01T00:00:00Z"},
        }
        # After DNS rebinding, the page and the node have the same origin.
        rebound = self.api.replace("127.0.0.1", "rebound.example")
        for origin, api in (f"http://other.example:{site.server_port}", self.api), (rebound, rebound):
            page.goto(origin)
            for path, body in changes.items():
                with page.expect_response(f"**/{path}") as response:
                    post = "([url, body]) => fetch(url, {method: 'POST', mode: 'no-cors', body}).then(() => null)"
                    page.evaluate(post, [f"{api}/v1/projects/demo/{path}", json.dumps(body)])
                self.assertEqual(response.value.status, 403, origin)
        self.assertEqual(page.evaluate("fetch('/v1/projects/demo/topics').then(response => response.status)"), 403)
        pulled = self.rest("POST", "subscriptions/guarded:pull", maxMessages=9, returnImmediately=True)
        self.assertEqual([item["message"]["data"] for item in pulled["receivedMessages"]], [message("kept")["data"]])

    def test_a_page_says_when_it_is_out_of_date(self):
        self.sign_in("/topics")
        self.context.clear_cookies()
        expect(self.page.get_by_role("alert")).to_contain_text("your session has ended")

    def test_a_form_leads_to_the_sign_in_page_after_its_session_has_ended(self) -> None:
        self.sign_in("/subscriptions/demo/receipts")
        self.context.clear_cookies()
        self.click("button", "Pause delivery")
        expect(self.page.get_by_role("alert")).to_contain_text("Nothing was changed")

        self.page.get_by_label("Password").fill(PASSWORD)
        self.click("button", "Sign in")
        expect(self.page.get_by_role("button", name="Pause delivery")).to_be_visible()

    def test_nothing_in_a_message_runs(self):
        evil = "<script>alert(1)</script><img src=x onerror=alert(2)><div hx-get=/topics hx-trigger=load>"
        data = base64.b64encode(evil.encode()).decode()
        self.publish("evil", {"data": data, "attributes": {"<svg onload=alert(3)>": '"><script>alert(4)</script>'}})
        self.sign_in("/subscriptions/demo/victim/messages")
        self.page.get_by_text("<script>alert(1)</script>").wait_for()
        self.picture("hostile")

    def test_pages_work_without_scripts(self):
        context = self.browser.new_context(java_script_enabled=False)
        self.page = context.new_page()
        self.sign_in("/subscriptions")
        self.page.get_by_label("Search").fill("bill")
        self.page.get_by_role("button", name="Search").click()
        expect(self.page.locator("#list tbody tr")).to_have_count(1)
        self.page.get_by_role("link", name="billing").click()
        self.page.get_by_role("heading", name="Settings").wait_for()
        context.close()


if __name__ == "__main__":
    unittest.main()
