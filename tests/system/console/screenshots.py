"""Retakes the manual's pictures of the console, after five minutes of light traffic. Needs requirements.txt and Chromium."""

import base64
import contextlib
import json
import math
import os
import shutil
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from playwright.sync_api import sync_playwright

sys.path.append(str(Path(__file__).resolve().parents[2]))
from support import BINARY, ROOT, Node, free_port

PASSWORD = "correct horse battery staple"
SECONDS = 300
# From then on, the subscriber of `billing` nacks every message.
FAILURE_AT_SECONDS = 120
WIDTH = 1360


def call(port: int, method: str, path: str, **body: object) -> dict:
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/projects/shop/{path}", json.dumps(body).encode(), method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def create_resources(port: int) -> None:
    for topic in ("orders", "orders-dead"):
        call(port, "PUT", f"topics/{topic}")
    orders, dead = "projects/shop/topics/orders", "projects/shop/topics/orders-dead"
    call(port, "PUT", "subscriptions/billing", topic=orders, deadLetterPolicy={"deadLetterTopic": dead})
    call(port, "PUT", "subscriptions/dead-letter-review", topic=dead)
    call(port, "PUT", "subscriptions/shipping", topic=orders)
    call(port, "PUT", "subscriptions/analytics", topic=orders, filter='attributes.region = "EU"')
    call(port, "PUT", "subscriptions/receipts", topic=orders, pushConfig={"pushEndpoint": f"http://127.0.0.1:{free_port()}/push"})


def consume(port: int, subscription: str, is_failing: bool) -> None:
    path = f"subscriptions/{subscription}"
    received = call(port, "POST", f"{path}:pull", maxMessages=100, returnImmediately=True).get("receivedMessages", [])
    ids = [message["ackId"] for message in received]
    if ids and is_failing:
        call(port, "POST", f"{path}:modifyAckDeadline", ackIds=ids, ackDeadlineSeconds=0)
    elif ids:
        call(port, "POST", f"{path}:acknowledge", ackIds=ids)


def run_traffic(port: int) -> None:
    message = {"data": base64.b64encode(b'{"item": "book", "total": 19.90}').decode(), "attributes": {"region": "eu"}}
    start = time.monotonic()
    while (elapsed := time.monotonic() - start) < SECONDS:
        call(port, "POST", "topics/orders:publish", messages=[message] * round(7 + 3 * math.sin(elapsed / 12)))
        consume(port, "shipping", is_failing=False)
        consume(port, "billing", is_failing=elapsed > FAILURE_AT_SECONDS)
        time.sleep(1 - time.monotonic() % 1)


def main(stack: contextlib.ExitStack) -> None:
    password = Path(stack.enter_context(tempfile.TemporaryDirectory()), "password")
    password.write_text(PASSWORD)
    command = [BINARY, "serve", "--broker=memory:", "--set=NODE_ID=landline-0", f"--set=ADMIN_PASSWORD_FILE={password}"]
    admin_port = free_port()
    port = stack.enter_context(Node({"ADMIN_ADDRESS": f"127.0.0.1:{admin_port}", "LOG": "error"}, None, command, {})).port
    chromium = stack.enter_context(sync_playwright()).chromium
    program = os.environ.get("CHROMIUM") or shutil.which("chromium")
    browser = stack.enter_context(chromium.launch(executable_path=program, args=["--disable-background-networking"]))
    page = browser.new_page(viewport={"width": WIDTH, "height": 1200}, base_url=f"http://127.0.0.1:{admin_port}")
    page.goto("/")
    page.get_by_label("Your name").fill("operator")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url("/")

    create_resources(port)
    run_traffic(port)
    # Each picture ends above the first section that it does not show.
    pictures = [
        ("console", "/subscriptions/shop/billing", "Consumers on all nodes"),
        ("console-overview", "/", "Largest backlogs"),
    ]
    for name, path, next_heading in pictures:
        page.goto(path)
        page.locator("canvas").last.wait_for()
        page.get_by_role("button", name="5 min", exact=True).click()
        end = page.get_by_role("heading", name=next_heading).bounding_box()
        assert end, f"{path} does not show {next_heading}"
        page.screenshot(path=ROOT / f"docs/operating/{name}.png", clip={"x": 0, "y": 0, "width": WIDTH, "height": end["y"] - 8})


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(cleanup)
