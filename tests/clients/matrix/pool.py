"""Runs tasks that mostly sleep, as many at once as memory allows."""

from collections import deque
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass


@dataclass(frozen=True)
class Task:
    cells: int
    mib: int
    # Runs in a thread of its own. The function that it returns runs in the main thread, and can add urgent tasks.
    run: Callable[[], Callable[[], list["Task"]]]


def run_all(tasks: list[Task], max_cells: int, max_mib: int, may_start: Callable[[], bool] = lambda: True) -> None:
    """Starts each task in order, as soon as it fits. Once `may_start` is false, only urgent tasks start."""
    waiting = deque(tasks)
    urgent: deque[Task] = deque()
    running: dict[Future, Task] = {}

    def fits(task: Task) -> bool:
        together = [task, *running.values()]
        is_within = sum(each.cells for each in together) <= max_cells and sum(each.mib for each in together) <= max_mib
        return is_within or not running

    with ThreadPoolExecutor(max_cells) as threads:
        while True:
            if not may_start():
                waiting.clear()
            while (queue := urgent or waiting) and fits(queue[0]):
                task = queue.popleft()
                running[threads.submit(task.run)] = task
            if not running:
                return

            for future in wait(running, return_when=FIRST_COMPLETED).done:
                del running[future]
                urgent += future.result()()
