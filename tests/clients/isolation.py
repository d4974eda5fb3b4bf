"""The setup of docs/using/unmodified-applications.md, in a network namespace that has only loopback.

Applications use Google's host names there, and can reach nothing but the test's own nodes. Files go to the current directory.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from docs.manual.pages import code_blocks
from support import BINARY

PAGE = "docs/using/unmodified-applications.md"
EMAIL = "app@shop.example"
ISOLATED = "--isolated"
SECURITY = {
    "TLS_CERT_FILE": "tls.crt",
    "TLS_KEY_FILE": "tls.key",
    "AUTH": "enforce",
    "AUTH_KEYS_FILE": "keys.json",
    "AUTH_ADMINS": f"serviceAccount:{EMAIL}",
}
TRUST = {
    "python": {"GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": "ca.crt"},
    "httplib2": {"HTTPLIB2_CA_CERTS": "ca.crt"},
    "node": {"NODE_EXTRA_CA_CERTS": "ca.crt"},
    "go": {"SSL_CERT_FILE": "ca.crt"},
    "rust": {"SSL_CERT_FILE": "ca.crt"},
    "java": {"JAVA_TOOL_OPTIONS": "-Djavax.net.ssl.trustStore=ca.p12 -Djavax.net.ssl.trustStorePassword=changeit"},
}
NO_METADATA_SERVER = {"NO_GCE_CHECK": "true", "METADATA_SERVER_DETECTION": "none", "GCE_METADATA_HOST": "127.0.0.1:443"}


def run(*command: str, environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result.stdout


def isolate() -> list[str]:
    """Restarts this script in new network and mount namespaces, and returns its arguments there."""
    script, *arguments = sys.argv
    if arguments[:1] != [ISOLATED]:
        command = [sys.executable, "-B", script, ISOLATED, *arguments]
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--mount", *command])

    run("ip", "link", "set", "lo", "up")
    return arguments[1:]


@contextmanager
def resolving(names: list[str]) -> Iterator[None]:
    """Makes the names resolve to localhost."""
    Path("hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()} {' '.join(names)}\n")
    run("mount", "--bind", "hosts", "/etc/hosts")
    try:
        yield
    finally:
        run("umount", "/etc/hosts")


def create_certificates(names: list[str]) -> None:
    """Runs the manual's commands, with these names in place of its own."""
    example, _services, commands = code_blocks("docs/operating/manual-setup.md", "sh", "Certificates")
    assert example.startswith("names="), example
    run("bash", "-ec", f"names='{' '.join(names)}'\n{commands}")


def keys(*arguments: str) -> None:
    run(BINARY, "keys", *arguments, f"--email={EMAIL}", "--set=AUTH_KEYS_FILE=keys.json")


def application_environment(library: str) -> dict[str, str]:
    """The variables with which a library in TRUST uses key.json and trusts the CA."""
    if library == "java" and not Path("ca.p12").exists():
        run("bash", "-ec", code_blocks(PAGE, "sh", "Trusting the CA")[0])

    return {"PATH": os.environ["PATH"], "GOOGLE_APPLICATION_CREDENTIALS": "key.json"} | TRUST[library] | NO_METADATA_SERVER
