"""The console on two nodes with PostgreSQL. Ben's node lacks one key, and the newer version of another."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright
from support import BINARY, Node, Postgres, free_port, wait_until
from test_console import BROWSER, PASSWORD, SECONDS, message
from test_pages import click, picture

KEY = "projects/shop/locations/global/keyRings/landline/cryptoKeys/cards"
NEW_KEY = f"{KEY}-new"
WAITING = "Messages wait for an encryption key"
UNSEARCHED = "2 messages could not be searched"


def change_keys(file: Path, *arguments: str) -> None:
    command = [BINARY, "encryption-keys", *arguments, f"--set=ENCRYPTION_KEYS_FILE={file}"]
    subprocess.run(command, check=True, capture_output=True, timeout=SECONDS)


class Encryption(unittest.TestCase):
    password: Path

    @classmethod
    def setUpClass(cls):
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="landline-keys-")))
        cls.password, older, newer = (directory / name for name in ("password", "older.yaml", "newer.yaml"))
        cls.password.write_text(PASSWORD, encoding="utf-8")
        change_keys(older, "create", KEY)
        shutil.copy(older, newer)
        change_keys(newer, "rotate", KEY)
        change_keys(newer, "create", NEW_KEY)

        postgres = Postgres(free_port(), directory / "postgres.log")
        cls.addClassCleanup(postgres.kill)

        def start(file: Path) -> Node:
            settings = {"BROKER_URL": postgres.url, "ADMIN_PASSWORD_FILE": cls.password, "ENCRYPTION_KEYS_FILE": file}
            node = Node({**settings, "ADMIN_ADDRESS": f"127.0.0.1:{free_port()}"}, directory / "nodes.log")
            cls.enterClassContext(node)
            wait_until(node.is_ready, "the node", node.output)
            return node

        # A version encrypts only while every running node has it.
        lacking = start(older)
        for name in "cards", "plain", "retry", "dead":
            topic = lacking.call("PUT", f"topics/{name}", {"kmsKeyName": "" if name == "plain" else KEY})["name"]
            lacking.call("PUT", f"subscriptions/{name}", {"topic": topic})
        for topic in "plain", "cards":
            lacking.call("POST", f"topics/{topic}:publish", {"messages": [message("order-1")]})
        lacking.stop()

        complete = start(newer)
        complete.call("PUT", "topics/unread", {"kmsKeyName": NEW_KEY})
        later = [message("order-2", region="eu"), message("order-3", region="us")]
        complete.call("POST", "topics/cards:publish", {"messages": later})
        source = {"CloudPubSubDeadLetterSourceSubscription": "retry", "CloudPubSubDeadLetterSourceSubscriptionProject": "shop"}
        complete.call("POST", "topics/dead:publish", {"messages": [message("letter", **source)]})
        lacking.start()
        wait_until(lacking.is_ready, "the node", lacking.output)
        cls.nodes = [complete, lacking]

        options = ["--disable-background-networking", "--disable-gpu"]
        browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=options)
        cls.addClassCleanup(browser.close)
        cls.anna, cls.ben = (browser.new_context(base_url=node.admin).new_page() for node in cls.nodes)
        for page in cls.anna, cls.ben:
            page.set_default_timeout(SECONDS * 1000)
            page.goto("/login?next=/schemas")
            page.get_by_label("Password").fill(PASSWORD)
            click(page, "button", "Sign in")
            page.wait_for_url("/schemas")

    def row(self, page: Page, name: str):
        return page.locator("#list tr", has=page.locator("td:nth-child(2)").get_by_role("link", name=name, exact=True))

    def test_a_topic_gets_its_key_in_the_form_or_says_that_it_has_none(self):
        anna, field = self.anna, self.anna.get_by_label("Encryption key")
        anna.goto("/topics/new?project=shop&id=created")
        field.fill(f"{KEY}-unknown")
        click(anna, "button", "Create")
        expect(anna.get_by_role("alert")).to_contain_text("is not available")
        expect(field).to_have_attribute("aria-invalid", "true")
        field.fill(KEY)
        click(anna, "button", "Create")
        expect(anna.locator("#settings")).to_contain_text(KEY)
        expect(anna.locator("main")).not_to_contain_text("not encrypted")

        self.nodes[0].call("PUT", "topics/forgotten", {})
        anna.goto("/topics")
        expect(self.row(anna, "forgotten")).to_contain_text("not encrypted")
        expect(self.row(anna, "created")).not_to_contain_text("not encrypted")
        click(anna, "link", "forgotten")
        expect(anna.locator("#live")).to_contain_text("not encrypted")
        picture(anna, "keys-plain-topic")
        click(anna, "link", "Set an encryption key")
        field.fill(KEY)
        click(anna, "button", "Save")
        expect(anna.get_by_role("status")).to_contain_text("was updated")
        self.assertEqual(self.nodes[0].call("GET", "topics/forgotten")["kmsKeyName"], KEY)

    def test_a_missing_key_comes_first(self):
        ben = self.ben
        ben.goto("/")
        expect(ben.locator(".finding", has_text="topics/unread")).to_contain_text("lacks its encryption key")
        expect(ben.locator(".finding").first).to_contain_text("encryption key")
        # The backlog of `plain` is older, and has no consumer either.
        expect(ben.locator(".attention li").first).to_contain_text(WAITING)
        picture(ben, "keys-overview")

        ben.goto("/subscriptions")
        expect(self.row(ben, "cards")).to_contain_text(WAITING)
        ben.goto("/topics")
        for topic in "cards", "unread":
            expect(self.row(ben, topic).locator(".badge").first).to_have_text("key missing")
        picture(ben, "keys-topics")

        for path, text in ("topics/shop/unread", NEW_KEY), ("topics/shop/cards", WAITING), ("subscriptions/shop/cards", WAITING):
            ben.goto(f"/{path}")
            finding = ben.locator(".finding").first
            expect(finding).to_contain_text(text)
            expect(finding.locator("code").first).to_have_text("ENCRYPTION_KEYS_FILE")
            expect(finding).not_to_contain_text("`")

    def test_a_search_says_what_it_could_not_read(self):
        anna, ben, path = self.anna, self.ben, "/subscriptions/shop/cards/messages?redrive"
        anna.goto(f"{path}&q=order-2")
        expect(anna.locator("#matches")).to_have_text("1 of 3 messages matches.")
        expect(anna.locator("#unsearched")).to_have_count(0)

        ben.goto(f"{path}&q=order-2")
        expect(ben.locator("#unsearched")).to_contain_text(UNSEARCHED)
        expect(ben.locator("main")).not_to_contain_text("No matches")
        picture(ben, "keys-search")

        ben.goto(path)
        expect(ben.locator("article").last).to_contain_text(f"Cannot decrypt without version 2 of {KEY}")
        expect(ben.locator("article").last).not_to_contain_text("0 B")
        picture(ben, "keys-messages")

        ben.goto(f"{path}&q=order")
        ben.get_by_label("Destination topic").fill("retry")
        click(ben, "button", "Redrive messages")
        expect(ben.locator("#confirmation")).to_contain_text("Redrive the 1 message")
        expect(ben.get_by_role("alert")).to_contain_text(UNSEARCHED)

    def test_peek_says_what_it_could_not_read(self):
        for selection, code, text in [
            ([], 2, UNSEARCHED),
            (["--filter", 'attributes.region = "eu"'], 2, "1 message could not be searched"),
            (["--filter", 'attributes.region = "au"'], 0, "No messages found."),
        ]:
            options = ["--admin", self.nodes[1].admin, "--password-file", self.password]
            command = [BINARY, "peek", "shop/cards", "--contains", "order-2", *selection, *options]
            result = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
            self.assertEqual((result.returncode, result.stderr[: len(text)]), (code, text))

    def test_a_tail_says_what_it_could_not_read(self):
        """A redrive keeps the key version of each message."""
        searching, watching = self.ben, self.ben.context.new_page()
        self.addCleanup(watching.close)
        for page, query in (searching, "?q=letter"), (watching, ""):
            page.goto(f"/subscriptions/shop/retry/tail{query}")
            expect(page.locator("#tail-state")).to_have_text("live")

        self.anna.goto("/subscriptions/shop/dead/messages")
        click(self.anna, "button", "Redrive messages")
        click(self.anna, "button", "Redrive 1 message")
        expect(searching.locator("#tail-count")).to_contain_text("1 could not be searched")
        expect(watching.locator("article")).to_contain_text("Cannot decrypt without version 2")
