"""The ages of timestamps while wall clocks jump, and managers hand their time over."""

import json
import random

import pytest

from controlplane.base.clock import ManualClock
from controlplane.controllers.cluster_time import ClusterTime


class Machine:
    """A machine with its own monotonic clock, and a wall clock that is wrong by ``error_s``."""

    def __init__(self, true: ManualClock, origin_s: float = 0.0, error_s: float = 0.0) -> None:
        self.true, self.origin_s, self.error_s = true, origin_s, error_s

    def monotonic(self) -> float:
        return self.true.monotonic() + self.origin_s

    def wall_ms(self) -> int:
        return self.true.wall_ms() + int(1000 * self.error_s)

    def new_manager(self) -> ClusterTime:
        return ClusterTime(self, f"boot {self.origin_s}")


def store(time: ClusterTime) -> str:
    time.is_recorded = True
    record = time.record()
    time.adopt(record)
    return record


@pytest.mark.parametrize("seed", range(20))
def test_no_age_is_overestimated(seed):
    chance, true = random.Random(seed), ManualClock()
    machines = [Machine(true, origin_s) for origin_s in (0.0, 5e5, 7e5)]
    time = machines[0].new_manager()
    record, stamps = store(time), []
    for _ in range(80):
        true.advance(chance.choice([0.3, 5, 59]))
        stamps.append((time.now_s(), true.monotonic()))
        chance.choice(machines).error_s = chance.choice([1, 30, 4_000, 90_000]) * chance.uniform(-1, 1)
        if chance.random() < 0.5:
            true.advance(chance.choice([0, 2, 600]))
            time = chance.choice(machines).new_manager()
            time.adopt(record)
        record = store(time)
        assert all(time.age_s(stamp_s) <= true.monotonic() - taken_s + 0.1 for stamp_s, taken_s in stamps)
    assert len(record) < 1_000


@pytest.mark.parametrize("error_s", [0, 86_400, -86_400])
@pytest.mark.parametrize(("successor", "age_s"), [("standby", 50), ("same machine", 50), ("other machine", 20)])
def test_a_successor_adds_the_time_that_it_can_prove(successor, age_s, error_s):
    true = ManualClock()
    first = Machine(true).new_manager()
    stamp_s = first.now_s()
    true.advance(20)
    record = store(first)
    time = Machine(true, 0.0 if successor == "same machine" else 5e5, error_s).new_manager()
    if successor == "standby":
        time.adopt(record)
    true.advance(30)
    time.adopt(record)
    store(time)
    assert time.age_s(stamp_s) == pytest.approx(age_s)
    assert time.now_s() == pytest.approx(true.wall_ms() / 1000 + error_s, abs=0.01)


def test_a_timestamp_in_the_future_ages_from_the_first_question():
    time = ClusterTime(clock := ManualClock())
    stamp_s = time.now_s() + 86_400
    assert time.age_s(stamp_s) == 0
    clock.advance(30)
    assert time.age_s(stamp_s) == 30


@pytest.mark.parametrize(
    "periods", [None, [], [[]], [[0, 0, "1"]], [[0, 0, float("nan")]], [[0, None, 1]], [[0, 0]], {}, "ab"]
)
def test_a_malformed_record_is_ignored(periods):
    time = ClusterTime(ManualClock())
    stamp_s = time.now_s() - 10
    time.adopt(json.dumps({"periods": periods}))
    assert time.age_s(stamp_s) == 10
