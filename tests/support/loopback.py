"""Local ports, and requests to the servers on them."""

import contextlib
import fcntl
import functools
import json
import os
import random
import socket
import tempfile
import urllib.error
import urllib.request

WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# Below the ephemeral ports, which the kernel can give to any process at any time, and below the ports of the Rust tests.
PORTS = range(11_000, 15_000)
untried_ports = iter(random.sample(PORTS, len(PORTS)))


@functools.cache
def port_locks() -> int:
    """The descriptor of a file in which test processes lock one byte for each of their ports."""
    return os.open(f"{tempfile.gettempdir()}/landline-test-ports-{os.getuid()}.lock", os.O_RDWR | os.O_CREAT, 0o600)


def free_port() -> int:
    """A port that is free on every local address. No other test gets it until this process exits."""
    locks = port_locks()
    for port in untried_ports:
        with contextlib.suppress(OSError), socket.socket() as probe:
            fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            probe.bind(("", port))
            return port
    raise RuntimeError(f"no port from {PORTS[0]} to {PORTS[-1]} is free")


def accepts(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=5).close()
        return True
    except OSError:
        return False


def fetch(url: str, method: str = "GET", body: dict | None = None) -> bytes:
    """Sends `body` as JSON and returns the response's body. Raises HTTPError for an error status."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    with WITHOUT_PROXY.open(request, timeout=60) as response:
        return response.read()


def http_status(url: str) -> int:
    """The status of a GET request, or 0 if there is no response."""
    try:
        with WITHOUT_PROXY.open(url, timeout=2) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0
