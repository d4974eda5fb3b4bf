"""The common part of the programs that run the scenarios of tools.txt."""

import contextlib
import os
import sys
import tempfile
import traceback
from collections.abc import Callable


def main(*scenarios: Callable[[], None]) -> None:
    """Runs the scenarios named on the command line, each in an empty directory."""
    # Requests for other hosts, such as Terraform's for Google's userinfo, go to the runner's server, which rejects them.
    sink = f"http://{os.environ['GCE_METADATA_HOST']}"
    proxy = {"http_proxy": sink, "https_proxy": sink, "no_proxy": "localhost,127.0.0.1"}
    os.environ.update(proxy | {name.upper(): value for name, value in proxy.items()})
    by_name = {scenario.__name__: scenario for scenario in scenarios}
    for name in sys.argv[1:]:
        try:
            with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
                by_name[name]()
            print("ok", name, flush=True)
        except Exception as error:
            traceback.print_exc()
            print("failed", name, repr(error), flush=True)
