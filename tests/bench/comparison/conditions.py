"""Describes the conditions of a measurement."""

import os
import pathlib
import platform
import re
import subprocess
import tempfile

from programs import NATS_VERSION
from servers import BINARY
from support.postgres_server import program

from .markdown import table


def version(command: str) -> str:
    return re.findall(r"\d+\.[\d.]+", subprocess.check_output([command, "--version"], text=True))[0]


def setup() -> str:
    models = re.findall(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text()) or [platform.machine()]
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    disk = subprocess.check_output(["df", "--output=fstype", tempfile.gettempdir()], text=True).split()[-1]
    brokers = f"Redis {version('redis-server')}, PostgreSQL {version(program('postgres'))}"
    rows = [
        ["Machine", f"{os.cpu_count()} cores ({models[0]}), {memory:.0f} GiB, Linux {platform.release().split('-')[0]}, {disk}"],
        ["Software", f"nats-server {NATS_VERSION[1:]}, {brokers}"],
    ]
    return table(["Setup", ""], rows)


def build(binary: pathlib.Path = BINARY) -> str:
    """Cargo names a binary's directory after its profile."""
    directory = binary.resolve().parent.name
    profile = f"`{directory}`" if directory in ("debug", "quick", "release", "optimized", "profiling") else "unknown"
    return f"Landline {version(str(binary))}, {profile} build"


def captioned(results: str, rounds: int, sample: str) -> str:
    """Tables come from separate runs, so each says what it measured."""
    samples = f"the median of {rounds} samples" if rounds > 1 else "one sample"
    return f"{results}\n\n{build()}; each cell is {samples} of {sample}."
