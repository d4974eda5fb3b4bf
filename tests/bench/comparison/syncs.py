"""Counts disk syncs, and measures the least CPU time that one takes."""

import functools
import os
import pathlib
import tempfile
import time

# The position of the completed flush requests in a block device's statistics.
FLUSHES = 15
BLOCK_BYTES = 4096
SAMPLES = 500
# A sync costs more after the thread has slept, as it does between single publishes.
INTERVAL_SECONDS = 0.003


def count() -> int:
    """The cache flushes of the disk under test, by all processes. 0 if the kernel does not count them."""
    number = os.stat(tempfile.gettempdir()).st_dev
    device = pathlib.Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    disk = device.parent if (device / "partition").exists() else device
    try:
        return int((disk / "stat").read_text().split()[FLUSHES])
    except (OSError, IndexError):
        return 0


@functools.cache
def cpu_microseconds() -> float:
    """The cost of writing and syncing one block of a file that does not grow."""
    block = os.urandom(BLOCK_BYTES)
    seconds = 0.0
    with tempfile.TemporaryFile(buffering=0) as file:
        file.writelines([block] * SAMPLES)
        os.fsync(file.fileno())

        for number in range(SAMPLES):
            time.sleep(INTERVAL_SECONDS)
            start = time.thread_time()
            os.pwrite(file.fileno(), block, number * BLOCK_BYTES)
            os.fdatasync(file.fileno())
            seconds += time.thread_time() - start
    return seconds * 1e6 / SAMPLES
