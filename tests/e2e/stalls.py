"""Measures whether the machine itself stalls, independently of the cluster and of the load that it runs."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

_PERIOD_S = 0.02


@contextmanager
def measured_stalls(folder: Path) -> Iterator[dict[str, float]]:
    """Yield the longest delay in seconds of a wake-up ("processor"), and of a synced write in the folder ("disk")."""
    longest_s = {"processor": 0.0, "disk": 0.0}
    stop = threading.Event()

    def measure(name: str, work: Callable[[], object]) -> None:
        last_s = time.monotonic()
        while not stop.wait(_PERIOD_S):
            work()
            now_s = time.monotonic()
            longest_s[name], last_s = max(longest_s[name], now_s - last_s - _PERIOD_S), now_s

    file = os.open(folder / "stall-probe", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
    probes = {"processor": lambda: None, "disk": lambda: os.pwrite(file, b"x", 0)}
    threads = [threading.Thread(target=measure, args=probe) for probe in probes.items()]
    for thread in threads:
        thread.start()
    try:
        yield longest_s
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        os.close(file)
