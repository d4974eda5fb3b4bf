"""Loopback ports, and waiting for the servers on them."""

import socket
import time
from collections.abc import Callable

# Longest wait for a process to start, to take a role or to respond.
LONGEST_START_SECONDS = 60


def accepts(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=5).close()
        return True
    except OSError:
        return False


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def wait_until(condition: Callable[[], object], what: str, state: Callable[[], str] = lambda: "") -> None:
    until = time.monotonic() + LONGEST_START_SECONDS
    while not condition():
        if time.monotonic() > until:
            raise RuntimeError(f"timed out waiting for {what} {state()}")
        time.sleep(0.02)
