"""The site that deploy/site/build has written: its links, and its search in headless Chromium."""

import functools
import html.parser
import http.server
import os
import re
import shutil
import threading
import unittest
from pathlib import Path
from urllib.parse import unquote, urlsplit

from playwright.sync_api import expect, sync_playwright
from support import ROOT

SITE = ROOT / "target/site/html"
BROWSER = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
RUNBOOKS = "docs/operating/runbooks.html"
SEARCHES = {
    "dead letter": "docs/using/retries.html",
    "ordering key": "docs/using/ordering.html",
    "backup": "docs/operating/backup.html",
    "LandlineBacklogOld": RUNBOOKS,
}
expect.set_options(timeout=60_000)


class Page(html.parser.HTMLParser):
    """The anchors of a page, the links that a reader can follow, and the files that a browser loads for it."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.loads: list[str] = []
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if name == "id" and value:
                self.anchors.add(value)
            elif name in ("href", "src") and value:
                (self.links if tag == "a" else self.loads).append(value)


class Links(unittest.TestCase):
    pages: dict[Path, Page]

    @classmethod
    def setUpClass(cls):
        cls.pages = {path.resolve(): Page(path) for path in SITE.rglob("*.html")}

    def leads_somewhere(self, source, link):
        url = urlsplit(link)
        target = (source.parent / unquote(url.path)).resolve() if url.path else source
        return target.is_file() and (not url.fragment or unquote(url.fragment) in self.pages[target].anchors)

    def test_every_page_of_the_manual_is_on_the_site(self):
        expected = {(SITE / page.relative_to(ROOT)).with_suffix(".html").resolve() for page in ROOT.glob("docs/**/*.md")}

        self.assertTrue(expected)
        self.assertEqual(expected - set(self.pages), set())

    def test_no_link_is_broken(self):
        links = [(path, link) for path, page in self.pages.items() for link in page.links + page.loads]
        broken = [f"{path}: {link}" for path, link in links if not urlsplit(link).netloc and not self.leads_somewhere(path, link)]

        self.assertTrue(links)
        self.assertEqual(broken, [])

    def test_no_page_loads_a_file_from_another_host(self):
        self.assertEqual([file for page in self.pages.values() for file in page.loads if urlsplit(file).netloc], [])

    def test_every_alert_has_its_anchor_on_the_page_of_runbooks(self):
        rules = (ROOT / "deploy/helm/files/rules.yaml").read_text(encoding="utf-8")
        anchors = set(re.findall(r'runbook_url: "docs/operating/runbooks\.md#(\w+)"', rules))

        self.assertTrue(anchors)
        self.assertEqual(anchors - self.pages[(SITE / RUNBOOKS).resolve()].anchors, set())


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, format, *args):
        pass


class InChromium(unittest.TestCase):
    def setUp(self):
        # The site is not at the server's root, which shows that it works under any path.
        handler = functools.partial(QuietHandler, directory=str(SITE.parent))
        server = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}/{SITE.name}/"

        only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        arguments = ["--disable-background-networking", "--disable-gpu", only_loopback]
        browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=BROWSER, args=arguments)
        self.addCleanup(browser.close)
        self.page = browser.new_page()

        self.requests = []
        self.page.on("request", lambda request: self.requests.append(request.url))

    def search(self, words):
        """Returns the pages of the first three results."""
        self.page.get_by_role("searchbox").fill("")
        self.page.get_by_role("searchbox").press_sequentially(words)
        expect(self.page.get_by_text(f"for '{words}':")).to_be_visible()

        results = self.page.locator("#mdbook-searchresults a").evaluate_all("links => links.map(link => link.href)")
        return [re.split("[?#]", url.removeprefix(self.url))[0] for url in results[:3]]

    def test_a_search_finds_the_right_page_without_another_host(self):
        self.page.goto(self.url)
        self.page.get_by_label("Toggle Searchbar").click()

        for words, expected in SEARCHES.items():
            with self.subTest(words=words):
                self.assertIn(expected, self.search(words))

        self.page.locator(f"#mdbook-searchresults a[href*='{RUNBOOKS}'][href$='#landlinebacklogold']").click()
        expect(self.page.get_by_role("heading", name="LandlineBacklogOld")).to_be_in_viewport()

        self.assertTrue(self.requests)
        self.assertEqual([url for url in self.requests if not url.startswith(self.url)], [])
