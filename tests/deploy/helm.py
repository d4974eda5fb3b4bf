"""Runs the helm command without a cluster."""

import json
import os
import subprocess


class HelmError(Exception):
    """Helm rejected the chart or its values."""


def run(*arguments: str, values: dict) -> str:
    """Returns the standard output of `helm ARGUMENTS` with these values."""
    result = subprocess.run(
        ["helm", *arguments, "--values", "-"],
        input=json.dumps(values),
        env={**os.environ, "KUBECONFIG": os.devnull},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout
