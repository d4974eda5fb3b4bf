"""Counts the instructions of a running process with Callgrind."""

import pathlib
import re
import subprocess
from collections.abc import Callable

# Callgrind counts every byte that `rep movsb` copies as an instruction.
TUNABLES = f"glibc.cpu.x86_rep_movsb_threshold={2**30}"


def command(binary: pathlib.Path, directory: pathlib.Path) -> list[str]:
    """Runs a binary, which is not counted until `instrument` is called. Callgrind writes its files to the directory."""
    options = ["--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={directory}/callgrind"]
    return ["env", f"GLIBC_TUNABLES={TUNABLES}", "valgrind", *options, str(binary.resolve())]


def control(pid: int, *request: str) -> None:
    subprocess.run(["vgdb", f"--pid={pid}", *request], check=True, capture_output=True)


def instrument(pid: int) -> None:
    control(pid, "instrumentation", "on")


def count(pid: int, directory: pathlib.Path, load: Callable[[], None]) -> int:
    """Returns the instructions of all the process's threads during a load."""
    control(pid, "zero")
    load()
    control(pid, "dump")

    [dump] = directory.glob("callgrind.*")
    [total] = re.findall(rb"^totals: (\d+)", dump.read_bytes(), re.MULTILINE)
    dump.unlink()
    return int(total)
