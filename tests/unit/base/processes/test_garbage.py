"""After a slow full garbage collection, the surviving objects are frozen and not examined again. A fast collection
freezes nothing."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.processes.process import GcTuning, uncollected


class SlowCollections:
    """Makes each collection take ``seconds`` on the clock."""

    def __init__(self, clock: ManualClock, seconds: float) -> None:
        self._clock = clock
        self._seconds = seconds

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if phase == "stop":
            self._clock.advance(self._seconds)


def freezes(seconds: float, generation: int) -> bool:
    """Whether a collection of this duration freezes the surviving objects."""
    clock = ManualClock()
    thresholds = gc.get_threshold()
    slow = SlowCollections(clock, seconds)
    gc.callbacks.append(slow)
    collector = GcTuning(clock)
    collector.start()
    try:
        at_start = gc.get_freeze_count()
        kept = [[n] for n in range(10_000)]
        gc.collect(generation)
        # Some objects that were frozen earlier may have been freed, because tests leave threads behind.
        return gc.get_freeze_count() >= at_start + len(kept) // 2
    finally:
        collector.stop()
        gc.callbacks.remove(slow)
        assert gc.get_freeze_count() == 0
        assert gc.get_threshold() == thresholds


@pytest.mark.parametrize("generation", [1, 2])
def test_a_slow_collection_of_any_generation_freezes_its_survivors(generation: int) -> None:
    """Python 3.14.4 reports every automatic collection as generation 1."""
    assert freezes(1.0, generation)


def test_a_short_full_collection_freezes_nothing() -> None:
    assert not freezes(0.0, 2)


#: This runs in a process of its own: garbage collection is a setting of the whole process, and here replicas may run in
#: other threads.
UNCOLLECTED = """
import gc
from controlplane.base.clock import ManualClock
from controlplane.base.processes.process import GcTuning, uncollected

GcTuning(ManualClock()).start()
at_start = gc.get_freeze_count()
with uncollected():
    made = [[n] for n in range(200_000)]
    assert not gc.isenabled()
assert gc.isenabled()
gc.collect(0)
assert gc.get_freeze_count() >= at_start + len(made)
"""


def test_what_was_made_in_one_piece_of_work_without_collections_is_kept_unseen() -> None:
    done = subprocess.run([sys.executable, "-c", UNCOLLECTED], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_stopping_a_collector_that_never_started_does_nothing() -> None:
    thresholds = gc.get_threshold()
    GcTuning(ManualClock()).stop()
    assert gc.get_threshold() == thresholds


async def test_all_objects_are_examined_hourly_except_on_a_large_leader(monkeypatch) -> None:
    monkeypatch.setattr("controlplane.base.processes.process._BRIEF_OBJECTS_MAX", -1)
    clock = ManualClock()
    looks: list[str] = []

    def note(phase: str, info: dict[str, int]) -> None:
        if phase == "start" and info["generation"] == 2:
            looks.append(phase)

    leads = True
    running = asyncio.ensure_future(GcTuning(clock).run(lambda: leads))

    async def hours(count: int) -> int:
        before = len(looks)
        for _ in range(count):
            await asyncio.sleep(0)
            clock.advance(3_600)
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        return len(looks) - before

    gc.callbacks.append(note)
    try:
        with uncollected():  # only explicitly requested collections run
            assert await hours(30) == 0
            leads = False
            assert await hours(2) == 2
            leads = True
            monkeypatch.setattr("controlplane.base.processes.process._BRIEF_OBJECTS_MAX", 10**9)
            assert await hours(1) == 1
    finally:
        gc.callbacks.remove(note)
        running.cancel()
        gc.unfreeze()
