"""Single sign-on with Keycloak, in Chromium, through nginx to two nodes. Run it with `tests/run keycloak`."""

import json
import os
import signal
import subprocess
import tempfile
import unittest
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, expect, sync_playwright
from support import ROOT, Node, RedisProcess, accepts, free_port, http_status, wait_until
from support.loopback import WITHOUT_PROXY
from test_console import BROWSER, PICTURES, SECONDS

VERSION = "26.4.7"
ARCHIVE = ROOT / f"target/tools/keycloak/keycloak-quarkus-dist-{VERSION}.tar.gz"
SECRET = "the-secret-of-the-client"
PASSWORD = "the password of every user"
MANY = [f"APP-Prod-EMEA-Finance-Reporting-ReadOnly-{number:03}-of-the-corporate-directory" for number in range(200)]
GROUPS = {"ann": ["shop", *MANY], "ursula": ["shop"], "root": ["operators"], "guest": ["beta"]}
# The nodes get nginx's default Host header, which is the upstream's name.
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    upstream landline {{ server 127.0.0.1:{0}; server 127.0.0.1:{1}; }}
    server {{
        listen 127.0.0.1:{2} ssl; ssl_certificate tls.crt; ssl_certificate_key tls.key;
        location / {{ proxy_pass http://landline; }}
    }}
}}
"""


def user(name: str) -> dict[str, object]:
    return {
        "username": name,
        "firstName": name.title(),
        "lastName": "Example",
        "email": f"{name}@shop.example",
        "emailVerified": name != "ursula",
        "enabled": True,
        "groups": GROUPS[name],
        "credentials": [{"type": "password", "value": PASSWORD}],
    }


def realm(console_url: str) -> dict[str, object]:
    """The manual's recipe, with short tokens and refresh tokens that are valid once."""
    claim = {"claim.name": "groups", "full.path": "true", "id.token.claim": "true", "userinfo.token.claim": "true"}
    mapper = {"name": "groups", "protocol": "openid-connect", "protocolMapper": "oidc-group-membership-mapper", "config": claim}
    client = {"clientId": "console", "secret": SECRET, "redirectUris": [f"{console_url}/login/callback"]}
    return {
        "realm": "shop",
        "enabled": True,
        "accessTokenLifespan": 5,
        "revokeRefreshToken": True,
        "groups": [{"name": name} for name in sorted({name for names in GROUPS.values() for name in names})],
        "users": [user(name) for name in GROUPS],
        "clients": [client | {"protocolMappers": [mapper]}],
    }


class Keycloak(unittest.TestCase):
    def spawn(self, command: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            options: dict[str, Any] = {"cwd": self.directory, "env": os.environ | environment, "stdout": log, "stderr": log}
            process = self.enterContext(subprocess.Popen(command, start_new_session=True, **options))
        self.addCleanup(os.killpg, process.pid, signal.SIGKILL)
        return process

    def start_keycloak(self) -> None:
        if not ARCHIVE.exists():
            copy = ["mvn", "--batch-mode", "--quiet", "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy"]
            copy += [f"-Dartifact=org.keycloak:keycloak-quarkus-dist:{VERSION}:tar.gz", f"-DoutputDirectory={ARCHIVE.parent}"]
            subprocess.run(copy, cwd=self.directory, check=True)
        subprocess.run(["tar", "-xzf", ARCHIVE, "--strip-components=1"], cwd=self.directory, check=True)

        imports = self.directory / "data/import"
        imports.mkdir(parents=True)
        (imports / "shop-realm.json").write_text(json.dumps(realm(self.url)))

        port = free_port()
        self.provider = f"http://127.0.0.1:{port}"
        environment = {
            "KC_BOOTSTRAP_ADMIN_USERNAME": "admin",
            "KC_BOOTSTRAP_ADMIN_PASSWORD": PASSWORD,
            "JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1",
        }
        command = ["bin/kc.sh", "start-dev", "--import-realm", "--http-host=127.0.0.1", f"--http-port={port}"]
        self.keycloak = self.spawn(command, environment)
        wait_until(lambda: http_status(f"{self.provider}/realms/shop") == 200, "Keycloak", self.log.read_text, seconds=600)

    def start_nodes(self, ports: list[int]) -> None:
        redis = RedisProcess(self.directory, [])
        self.addCleanup(redis.kill)

        policy = {"projects": {"shop": [{"role": "roles/pubsub.editor", "members": ["group:/shop"]}]}}
        (self.directory / "policy.json").write_text(json.dumps(policy))
        (self.directory / "secret").write_text(SECRET)
        settings = {
            "BROKER_URL": f"redis://127.0.0.1:{redis.port}",
            "PRELOAD": "shop,orders:billing:shipping:receipts:analytics:fraud-detection",
            "ADMIN_HOSTS": "landline",
            "AUDIT_TOPIC": "projects/ops/topics/audit",
            "AUTH": "enforce",
            "AUTH_ADMINS": "group:/operators",
            "AUTH_POLICY_FILE": self.directory / "policy.json",
            "AUTH_OIDC_ISSUERS": f"{self.provider}/realms/shop",
            "AUTH_AUDIENCES": "landline",
            "CONSOLE_URL": self.url,
            "CONSOLE_OIDC_ISSUER": f"{self.provider}/realms/shop",
            "CONSOLE_OIDC_CLIENT_ID": "console",
            "CONSOLE_OIDC_CLIENT_SECRET_FILE": self.directory / "secret",
        }
        for port in ports:
            self.enterContext(Node({**settings, "CONSOLE_ADDRESS": f"127.0.0.1:{port}"}, self.log))

    def start_nginx(self, ports: list[int]) -> None:
        certificate = ["openssl", "req", "-x509", "-newkey=rsa:2048", "-nodes", "-keyout=tls.key", "-out=tls.crt", "-subj=/CN=x"]
        subprocess.run(certificate, cwd=self.directory, check=True, capture_output=True)
        (self.directory / "nginx.conf").write_text(NGINX.format(*ports))
        self.spawn(["nginx", "-p", str(self.directory), "-c", "nginx.conf", "-e", "stderr"], {})
        wait_until(lambda: accepts(ports[2]), "nginx", self.log.read_text)

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="landline-keycloak-")))
        self.log = self.directory / "all.log"
        ports = [free_port() for _ in range(3)]
        self.url = f"https://console.example:{ports[2]}"

        self.start_keycloak()
        self.start_nodes(ports[:2])
        self.start_nginx(ports)

        options = ["--disable-background-networking", "--disable-gpu", "--host-resolver-rules=MAP *.example 127.0.0.1"]
        self.browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=options)
        self.addCleanup(self.browser.close)

    def administer(self, method: str, path: str, body: dict[str, object] | None = None) -> list[dict[str, str]]:
        form = {"grant_type": "password", "client_id": "admin-cli", "username": "admin", "password": PASSWORD}
        url = f"{self.provider}/realms/master/protocol/openid-connect/token"
        with WITHOUT_PROXY.open(url, urllib.parse.urlencode(form).encode(), SECONDS) as response:
            headers = {"authorization": f"Bearer {json.load(response)['access_token']}", "content-type": "application/json"}

        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"{self.provider}/admin/realms/shop/{path}", data, headers, method=method)
        with WITHOUT_PROXY.open(request, timeout=SECONDS) as response:
            return json.loads(response.read() or "[]")

    def path_of(self, name: str) -> str:
        return "users/" + self.administer("GET", f"users?exact=true&username={name}")[0]["id"]

    def sign_in(self, name: str, path: str = "/") -> Page:
        page = self.browser.new_context(base_url=self.url, ignore_https_errors=True).new_page()
        page.set_default_timeout(SECONDS * 1000)
        page.goto(path)
        page.get_by_role("link", name="single sign-on").click()
        page.locator("#username").fill(name)
        page.locator("#password").fill(PASSWORD)
        page.locator("#kc-login").click()
        page.wait_for_url(f"{self.url}/**")
        return page

    def picture(self, page: Page, name: str) -> None:
        if os.environ.get("CONSOLE_PICTURES"):
            for width in 390, 1280:
                page.set_viewport_size({"width": width, "height": 720})
                page.screenshot(path=PICTURES / f"keycloak-{name}-{width}.png", full_page=True)

    def read(self, page: Page, path: str) -> str:
        page.goto(path)
        return page.inner_text("main")

    def wait_for(self, page: Page, path: str, text: str) -> None:
        wait_until(lambda: text in self.read(page, path), f"{text} on {path}", self.log.read_text, seconds=SECONDS, interval=1)

    def test_sessions_follow_the_provider(self) -> None:
        ann = self.sign_in("ann", "/topics/shop/orders")
        ursula = self.sign_in("ursula", "/subscriptions/shop/billing")
        guest = self.sign_in("guest")
        root = self.sign_in("root")

        self.check_changes(ann, ursula)
        self.check_rotation(ann)
        self.assertIn("/beta", self.read(guest, "/"))
        self.picture(guest, "no-role")

        self.check_ending(root, guest)
        self.check_lost_access(ann, ursula)
        self.check_wrong_secret()

        os.killpg(self.keycloak.pid, signal.SIGSTOP)
        self.wait_for(root, "/account", "cannot confirm your access")
        self.assertIn("billing", self.read(root, "/subscriptions"))
        self.assertNotIn(SECRET, self.log.read_text())

    def check_changes(self, ann: Page, ursula: Page) -> None:
        """Forms pass nginx, and a user without a verified address has a name."""
        ann.get_by_text("Publish a test message").click()
        ann.get_by_label("Data").fill("an order")
        ann.get_by_role("button", name="Publish").click()
        ann.get_by_text("Published message").wait_for()

        ursula.get_by_role("button", name="Pause delivery").click()
        ursula.locator("summary", has_text="Purge").click()
        ursula.get_by_label("Confirm: acknowledge").check()
        ursula.get_by_role("button", name="Purge").click()
        expect(ursula.get_by_role("status")).to_contain_text("counts as acknowledged")
        self.picture(ursula, "subscription")

        self.wait_for(ann, "/activity?caller=ursula&method=purge&resource=billing", "backlog: 1")
        for path, text in ("activity", "Pause"), ("account", MANY[-1]), ("", "No consumer"), ("topics/shop/orders", "billing"):
            self.wait_for(ann, f"/{path}", text)
            self.picture(ann, path.split("/")[0] or "overview")

        ann.set_viewport_size({"width": 360, "height": 740})
        ann.goto("/activity")
        self.assertEqual(ann.locator(".scroll").evaluate("list => list.scrollWidth - list.clientWidth"), 0)

    def check_rotation(self, page: Page) -> None:
        """Parallel requests reach both nodes, for longer than two tokens last."""
        burst = "Promise.all([1, 2, 3, 4].map(() => fetch('/api/v1/history').then(response => response.status)))"
        for _ in range(12):
            self.assertEqual(page.evaluate(burst), [200] * 4)
            page.wait_for_timeout(1000)

    def check_wrong_secret(self) -> None:
        (self.directory / "secret").write_text("an-outdated-secret")
        page = self.sign_in("guest")
        expect(page.get_by_role("alert")).to_contain_text("Invalid client")
        self.assertIn("Invalid client", self.log.read_text())
        (self.directory / "secret").write_text(SECRET)

    def check_ending(self, root: Page, guest: Page) -> None:
        root.goto("/sessions")
        self.picture(root, "sessions")
        root.locator("tr", has_text="guest@shop.example").get_by_role("button", name="End session").click()
        expect(root.get_by_role("status")).to_contain_text("was ended")
        self.assertIn("an administrator ended it", self.read(guest, "/"))

    def check_lost_access(self, ann: Page, ursula: Page) -> None:
        group = self.administer("GET", "groups?exact=true&search=shop")[0]["id"]
        self.administer("DELETE", f"{self.path_of('ann')}/groups/{group}")
        self.wait_for(ann, "/subscriptions/shop/billing", "denied")

        ursula.goto("/subscriptions/shop/shipping")
        self.administer("PUT", self.path_of("ursula"), {"enabled": False})
        expect(ursula.get_by_role("alert")).to_contain_text("your session has ended")
        ursula.get_by_role("button", name="Pause delivery").click()
        expect(ursula.get_by_role("alert")).to_contain_text("User disabled")
        self.picture(ursula, "disabled")


if __name__ == "__main__":
    unittest.main()
