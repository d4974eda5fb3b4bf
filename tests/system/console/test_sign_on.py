"""Two teams sign in through a real OpenID Connect provider, and use two nodes. `tests/run console` installs the provider."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright
from support import Node, Postgres, RedisProcess, accepts, free_port, wait_until
from test_console import BROWSER, PICTURES, SECONDS

PROVIDER = Path(__file__).parent / "provider/provider.mjs"
SECRET = "the client's secret"
ROLES = {"shop": "editor", "bank": "viewer"}


class OnRedis(unittest.TestCase):
    def start_broker(self) -> str:
        redis = RedisProcess(self.directory, [])
        self.addCleanup(redis.kill)
        return f"redis://127.0.0.1:{redis.port}"

    def start_provider(self) -> str:
        port = free_port()
        command = ["node", str(PROVIDER), str(port), f"{self.urls[0]}/login/callback", SECRET]
        log = self.directory / "provider.log"
        with log.open("w") as output:
            process = self.enterContext(subprocess.Popen(command, stdout=output, stderr=output))
        self.addCleanup(process.kill)
        wait_until(lambda: accepts(port), "the provider", log.read_text)
        return f"http://127.0.0.1:{port}"

    def grant(self, roles: dict[str, str]) -> None:
        projects = {team: [{"role": f"roles/pubsub.{role}", "members": [f"group:{team}"]}] for team, role in roles.items()}
        policy = {"projects": projects, "quotas": {"shop": {"topics": 10, "backlog_bytes": "1GiB"}, "bank": {"topics": 1}}}
        (self.directory / "policy.json").write_text(json.dumps(policy), encoding="utf-8")

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="landline-sign-on-")))
        ports = [free_port(), free_port()]
        # The console is on another site than the provider, so SameSite applies. Cookies ignore ports, so both nodes receive them.
        self.urls = [f"http://console.example:{port}" for port in ports]
        issuer = self.start_provider()

        self.grant(ROLES)
        (self.directory / "secret").write_text(SECRET + "\n", encoding="utf-8")
        settings = {
            "BROKER_URL": self.start_broker(),
            "PRELOAD": "shop,orders:billing:shipping;bank,payments:ledger",
            "AUDIT_TOPIC": "projects/ops/topics/audit",
            "AUTH": "enforce",
            "AUTH_POLICY_FILE": self.directory / "policy.json",
            "AUTH_OIDC_ISSUERS": issuer,
            "AUTH_AUDIENCES": "landline",
            "CONSOLE_URL": self.urls[0],
            "CONSOLE_OIDC_ISSUER": issuer,
            "CONSOLE_OIDC_CLIENT_ID": "console",
            "CONSOLE_OIDC_CLIENT_SECRET_FILE": self.directory / "secret",
            "CONSOLE_OIDC_SCOPES": "email,groups",
        }
        log = self.directory / "nodes.log"
        self.nodes = [self.enterContext(Node({**settings, "CONSOLE_ADDRESS": f"127.0.0.1:{port}"}, log)) for port in ports]

        options = ["--disable-background-networking", "--disable-gpu", "--host-resolver-rules=MAP *.example 127.0.0.1"]
        self.browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=options)
        self.addCleanup(self.browser.close)

    def open_provider(self, url: str) -> Page:
        page = self.browser.new_context(viewport={"width": 1200, "height": 800}).new_page()
        page.set_default_timeout(SECONDS * 1000)
        page.goto(url)
        if "/login/start" not in url:
            page.get_by_role("link", name="single sign-on").click()
        page.get_by_label("Name").wait_for()
        return page

    def sign_in(self, team: str, url: str) -> Page:
        page = self.open_provider(url)
        page.get_by_label("Name").fill(team)
        page.get_by_role("button").click()
        expect(page.locator(".session")).to_contain_text(f"{team}@shop.example")
        return page

    def show(self, page: Page, path: str, picture: str) -> str:
        page.goto(self.urls[1] + path)
        if os.environ.get("CONSOLE_PICTURES"):
            page.screenshot(path=PICTURES / f"{picture}.png", full_page=True)
        return page.inner_text("main")

    def test_two_teams_share_two_nodes(self) -> None:
        shop = self.sign_in("shop", f"{self.urls[0]}/topics/shop/orders")
        # This sign-in starts on the second node and ends on the first.
        bank = self.sign_in("bank", f"{self.urls[1]}/login/start")

        shop.get_by_text("Publish a test message").click()
        shop.get_by_label("Data").fill("an order")
        shop.get_by_role("button", name="Publish").click()
        shop.get_by_text("Published message").wait_for()

        shop.goto(f"{self.urls[0]}/subscriptions/shop/billing")
        shop.locator("summary", has_text="Purge").click()
        shop.get_by_label("Confirm: acknowledge").check()
        shop.get_by_role("button", name="Purge").click()
        expect(shop.get_by_role("status")).to_contain_text("counts as acknowledged")
        self.assertNotIn("counts as acknowledged", self.show(shop, "/subscriptions/shop/billing", "shop-subscription"))
        self.assertNotIn("Purge", self.show(bank, "/subscriptions/bank/ledger", "bank-subscription"))

        without_token = "fetch('/subscriptions/shop/billing/purge', {method: 'POST', body: 'sure=yes'}).then(r => r.status)"
        self.assertEqual(shop.evaluate(without_token), 403)

        for node in self.nodes:
            node.stop()
            node.start()
        self.assertRegex(self.show(shop, "/activity", "shop-activity"), r"(?s)Purge\s+billing.*shop@shop.example.*backlog: 1\b")

        for page, own, other in [(shop, "shop", "bank"), (bank, "bank", "shop")]:
            for name in ["", "topics", "subscriptions", "activity"]:
                text = self.show(page, f"/{name}", f"{own}-{name or 'overview'}")
                self.assertIn(own, text)
                self.assertNotIn(other, text)

        self.assertRegex(self.show(bank, "/account", "bank-account"), r"projects/bank\s+roles/pubsub.viewer\s+group:bank")
        self.grant({"shop": "editor"})
        wait_until(lambda: "denied" in self.show(bank, "/subscriptions/bank/ledger", "bank-denied"), "the denial", seconds=30)

        self.check_new_sign_in(shop)
        self.check_forms(shop)
        self.check_draft(shop)
        self.check_sign_out(shop)
        self.check_failed_attempts()
        self.assertNotIn(SECRET, self.nodes[0].output())

    def check_new_sign_in(self, page: Page) -> None:
        """A tab on the other node has the earlier session's token in its forms."""
        page.goto(f"{self.urls[1]}/subscriptions/shop/shipping")
        token = page.locator("#delivery [name=csrf]")
        earlier = token.input_value()

        # A session that replaces a current one keeps its token, so this one must be lost. The provider still knows the user.
        page.context.clear_cookies(name="landline_console")
        other = page.context.new_page()
        other.goto(f"{self.urls[0]}/login/start")
        expect(other.locator(".session")).to_contain_text("shop@shop.example")
        other.close()

        expect(token).not_to_have_value(earlier)
        page.get_by_role("button", name="Pause delivery").click()
        expect(page.get_by_role("status")).to_contain_text("was paused")

    def check_forms(self, page: Page) -> None:
        """One session sends a form to both nodes, and saves two tabs that were opened together."""
        tab = page.context.new_page()
        for url, own in zip(self.urls, [page, tab], strict=True):
            own.goto(f"{url}/topics/shop/orders/edit")
        for own, label in (page, "first=1"), (tab, "second=2"):
            own.get_by_label("Labels").fill(label)
            own.get_by_role("button", name="Save").click()
            expect(own.get_by_role("status")).to_contain_text("was updated")

        page.get_by_text("Publish a test message").click()
        page.get_by_label("Data").fill("once")
        button = page.get_by_role("button", name="Publish")
        body = button.evaluate("button => new URLSearchParams(new FormData(button.form)).toString()")
        button.click()
        published = page.get_by_role("status").inner_text()
        again = tab.evaluate("body => fetch('orders/publish', {method: 'POST', body}).then(r => r.text())", body)
        self.assertIn(f"already submitted. {published}", again)

        tab.goto(f"{self.urls[1]}/topics/shop/orders/edit")
        expect(tab.get_by_label("Labels")).to_have_value("first=1\nsecond=2")
        tab.close()

    def check_draft(self, page: Page) -> None:
        """A form keeps its input while the tab visits the provider."""
        page.goto(f"{self.urls[0]}/topics/shop/orders")
        page.get_by_text("Publish a test message").click()
        page.get_by_label("Data").fill("a draft")
        page.context.clear_cookies(name="landline_console")
        page.get_by_role("button", name="Publish").click()
        page.wait_for_url("**/login?*")
        page.get_by_role("link", name="single sign-on").click()

        expect(page.get_by_label("Data")).to_have_value("a draft")
        page.get_by_role("button", name="Publish").click()
        expect(page.get_by_role("status")).to_contain_text("Published message")

    def check_sign_out(self, page: Page) -> None:
        """It ends the session on every node, also for an open tail and for a copy of the cookie."""
        copy = self.browser.new_context(storage_state=page.context.storage_state()).new_page()
        with copy.expect_response("**/api/v1/**") as tail:
            copy.goto(f"{self.urls[0]}/topics/shop/orders/tail")
        self.assertEqual(tail.value.status, 200)

        page.get_by_role("button", name="Sign out").click()
        expect(copy.locator("#tail-error")).to_contain_text("session has ended")
        self.assertIn("single sign-on", self.show(copy, "/", "sign-in"))

    def check_failed_attempts(self) -> None:
        page = self.open_provider(self.urls[0])
        page.get_by_role("button").click()
        expect(page.get_by_role("alert")).to_contain_text("access_denied")

        page.goto(page.url.replace("error=", "code="))
        expect(page.get_by_role("alert")).to_contain_text("invalid_grant")

        page.goto(page.url.replace("state=", "state=other"))
        expect(page.get_by_role("alert")).to_contain_text("another browser")


class OnPostgres(OnRedis):
    def start_broker(self) -> str:
        postgres = Postgres(free_port(), self.directory / "postgres.log", ())
        self.addCleanup(postgres.kill)
        return postgres.url
