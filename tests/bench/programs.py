"""Builds the Go programs that the benchmarks use."""

import functools
import os
import pathlib
import subprocess

from servers import ROOT

PROGRAMS = ROOT / "target" / "bench"
NATS_VERSION = "v2.15.3"


@functools.cache
def go_program(directory: str) -> pathlib.Path:
    """Builds the program in a directory of the repository."""
    program = PROGRAMS / pathlib.Path(directory).name
    subprocess.run(["go", "build", "-buildvcs=false", "-trimpath", "-o", program, "."], cwd=ROOT / directory, check=True)
    return program


@functools.cache
def nats_server() -> pathlib.Path:
    program = PROGRAMS / "nats-server"
    if not program.exists() or NATS_VERSION not in subprocess.check_output([program, "-v"], text=True):
        package = f"github.com/nats-io/nats-server/v2@{NATS_VERSION}"
        subprocess.run(["go", "install", package], env={**os.environ, "GOBIN": str(PROGRAMS), "CGO_ENABLED": "0"}, check=True)
    return program
