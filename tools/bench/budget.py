"""Estimates how long a run takes, selects the measurements that fit into a time budget, and computes the remaining
time.

The estimates are the times of each step on a quiet machine with two cores. Only their proportions matter, because the
measured pace of the run corrects them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from controlplane.base.errors import ConfigError

__all__ = [
    "FAULTS",
    "GOAL_NAMES",
    "NAMES",
    "NO_FAULT",
    "BenchProgress",
    "BenchSettings",
    "affordable",
    "check_perf_rounds",
    "expected",
    "fit",
    "trial_of",
]

#: Control measurement without a fault. It shows write gaps that are caused by a slow disk, which are also part of the
#: other gaps.
NO_FAULT: Final = "no fault"
#: The faults in each trial of the case ``gaps``.
FAULTS: Final = ("kill -9", "SIGSTOP", "SIGTERM", NO_FAULT)
_TRIALS_MIN: Final = 3
#: If only the goals are measured, the peer takes part in one of this number of trials.
_PEER_EVERY: Final = 5
#: A case may take this many times as long as expected, and the extra time.
_PATIENCE: Final = 3
_PATIENCE_EXTRA_S: Final = 120.0
#: Possible pairs of (rounds, seconds of a load), the best first.
_LOADS: Final = ((3, 10.0), (3, 6.0), (3, 4.0), (2, 4.0), (2, 3.0), (1, 3.0))
#: Share of a budget that is reserved for starting and stopping clusters, and for wrong estimates.
_RESERVE: Final = 0.12
#: Number of expected seconds that must have passed before the measured pace is reliable.
_PACE_KNOWN_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class BenchSettings:
    """The amount of measurements.

    Attributes:
        rounds: number of rounds for each load; in a round, both systems are measured once.
        trials: faults of each kind on each system.
        seconds: duration of one load.
        sizes: numbers of keys for restart, restore and memory.
        pods, pod_nodes: the size of the case ``pods``.
        node_steps: numbers of nodes of the case ``nodes``.
        growth: factor for the sizes of the case ``growth``.
        goals: whether the cases measure only the figures that the page shows.
    """

    rounds: int = 3
    trials: int = 50
    seconds: float = 10.0
    sizes: tuple[int, ...] = (10_000, 20_000, 100_000, 1_000_000)
    pods: int = 5_000
    pod_nodes: int = 1_000
    node_steps: tuple[int, ...] = (500, 1_000, 2_000, 3_500, 5_000)
    growth: float = 1.0
    goals: bool = False

    def __str__(self) -> str:
        sizes = ", ".join(f"{size:,}" for size in self.sizes)
        return f"{self.rounds} rounds of {self.seconds:g} s per load, {self.trials} trials per fault, {sizes} keys"


def check_perf_rounds(settings: BenchSettings) -> int:
    """Return the rounds for etcdctl's own load. It is one less than for other loads, because each measurement always
    takes a minute."""
    return 1 if settings.goals else max(1, settings.rounds - 1)


def trial_of(settings: BenchSettings, trial: int) -> tuple[tuple[str, ...], bool]:
    """Return the faults of a trial of the case ``gaps``, and whether the peer takes part."""
    return (FAULTS[:1], trial % _PEER_EVERY == 0) if settings.goals else (FAULTS, True)


def _gaps(s: BenchSettings) -> list[float]:
    if s.goals:
        return [4.4 for trial in range(s.trials) for _ in range(1 + trial_of(s, trial)[1])]
    return [cost for _ in range(s.trials) for cost in (5.5, 4.0, 4.0, 4.0, 5.5, 4.0, 3.5, 3.5)]


def _loads(kinds: int, extra_s: float, for_goals: int = 1) -> Callable[[BenchSettings], list[float]]:
    return lambda s: [s.seconds + extra_s] * ((for_goals if s.goals else kinds) * s.rounds * 2)


def _api(s: BenchSettings) -> list[float]:
    # Both servers are filled first. Then each round has eight short loads, or three loads for the goals.
    loads = [s.seconds + 0.3] * 3 if s.goals else [s.seconds / 2 + 1.0] * 8
    return [12.0, 16.0, *loads * (s.rounds * 2)]


def _sizes(s: BenchSettings) -> list[float]:
    if s.goals:
        return [cost for size in s.sizes for cost in (8 + size * 115e-6, 5 + size * 105e-6)]
    # The times include filling, restarts and a restore. Our store takes longer to start, and longer for each key.
    return [cost for size in s.sizes for cost in (16 + size * 290e-6, 10 + size * 150e-6)]


#: Expected seconds of every step of each case, in order. The cases also run in this order.
_STEPS: Final[Mapping[str, Callable[[BenchSettings], list[float]]]] = {
    # This case comes first, because a killed member reads its state again, and the other loads leave hundreds of
    # thousands of versions.
    "gaps": _gaps,
    "writes": _loads(3, 1.0, for_goals=2),
    "steady": _loads(3, 1.0),
    "reads": _loads(2, 1.0),
    "mixed": _loads(1, 1.0),
    "check-perf": lambda s: [64.0] * (2 * check_perf_rounds(s)),
    "watch": _loads(1, 3.0),
    "leases": _loads(1, 2.0),
    "api": _api,
    "stalls": lambda s: [s.seconds + 8.0],
    "cut-links": lambda s: [4.5, 4.5] * s.trials,
    "check-perf-tls": lambda s: [66.0] * (2 * check_perf_rounds(s)),
    "idle": lambda s: [18.0 + max(20.0, 2 * s.seconds)] * 2,
    "envtest": lambda s: [3.0, 10.0, *[1.5, 5.0] * (s.rounds - 1)],
    "volumes": lambda s: [55.0] * s.rounds,
    "pods": lambda s: [10 + s.pod_nodes / 100 + s.pods / 120, 15 + s.pod_nodes / 100 + s.pods / 30],
    "sizes": _sizes,
    # This case comes late, because it also gives a result if the time is short. Most runs end before the last step.
    "nodes": lambda s: [8.0 + 18 * len(s.node_steps)] * 2,
    "growth": lambda s: [15 + 20 * s.growth] * 5,
}
NAMES: Final = tuple(_STEPS)
#: The cases that a budget cannot shorten.
_RIGID: Final = ("check-perf-tls", "idle", "envtest", "volumes", "pods", "nodes", "growth")
#: The cases that have a row on the page.
GOAL_NAMES: Final = (
    "gaps", "writes", "reads", "leases", "api", "check-perf-tls", "idle", "envtest", "volumes", "pods", "sizes",
    "nodes",
)  # fmt: skip


def expected(name: str, settings: BenchSettings) -> list[float]:
    """Return the expected seconds of every step of this case."""
    return _STEPS[name](settings)


def affordable(names: Sequence[str], asked: BenchSettings, budget_s: float) -> list[str]:
    """Return the cases for a budget. Cases that cannot be shortened get only the time that the shortest form of
    the others leaves, and at most a third of the budget."""
    others_s = _least_s([name for name in names if name not in _RIGID], replace(asked, sizes=()))
    left_s, chosen = min(budget_s / 3, max(0.0, budget_s * (1 - _RESERVE) - others_s)), []
    for name in names:
        cost_s = sum(expected(name, replace(asked, rounds=1))) if name in _RIGID else 0.0
        if cost_s <= left_s:
            left_s -= cost_s
            chosen.append(name)
    return chosen


def fit(names: Sequence[str], asked: BenchSettings, budget_s: float) -> BenchSettings:
    """Reduce the requested measurements until they fit into the budget: first with shorter loads, fewer rounds and
    fewer trials, and finally without the largest sizes. The result never exceeds the request.

    Raises:
        ConfigError: not even the smallest selection fits; the message says which budget would be enough.
    """
    room_s = budget_s * (1 - _RESERVE)
    sizes = asked.sizes
    while True:
        for rounds, seconds in _LOADS:
            tried = replace(
                asked, rounds=min(asked.rounds, rounds), seconds=min(asked.seconds, seconds), sizes=sizes, trials=0
            )
            fixed_s = sum(sum(expected(name, tried)) for name in names)
            a_trial_s = sum(sum(expected(name, replace(tried, trials=1))) for name in names) - fixed_s
            trials = asked.trials if a_trial_s == 0 else min(asked.trials, int((room_s - fixed_s) / a_trial_s))
            # Longer loads are only used if they leave time for enough trials.
            enough = min(asked.trials, _TRIALS_MIN if (rounds, seconds) == _LOADS[-1] else 3 * _TRIALS_MIN)
            if fixed_s <= room_s and trials >= enough:
                return replace(tried, trials=trials)
        if not sizes or "sizes" not in names:
            needs_s = _least_s(names, replace(asked, sizes=sizes)) / (1 - _RESERVE)
            raise ConfigError(
                f"a budget of {budget_s / 60:g} minutes is too short: it must be at least {needs_s / 60:.1f}"
            )
        sizes = sizes[:-1]


def _least_s(names: Sequence[str], asked: BenchSettings) -> float:
    """Return the expected seconds of these cases with the shortest loads and the fewest trials."""
    least = replace(asked, rounds=1, seconds=_LOADS[-1][1], trials=min(asked.trials, _TRIALS_MIN))
    return sum(sum(expected(name, least)) for name in names)


class BenchProgress:
    """The progress of a run: its current step, the remaining time, and whether the budget is used up.

    Args:
        names: the cases in the order in which they run.
        now: returns the monotonic time in seconds.
        budget_s: time limit of the run; None if there is none.
    """

    def __init__(
        self, names: Sequence[str], settings: BenchSettings, now: Callable[[], float], budget_s: float | None = None
    ) -> None:
        self._cases = [(name, expected(name, settings)) for name in names]
        self._now = now
        self._begun = now()
        self._budget_s = budget_s
        self._case = 0
        self._step = 0  # number of steps of this case that have begun

    @property
    def steps(self) -> int:
        """Number of steps of the whole run."""
        return sum(len(steps) for _, steps in self._cases)

    @property
    def number(self) -> int:
        """Number of the current step, from 1."""
        return sum(len(steps) for _, steps in self._cases[: self._case]) + self._step

    def begin(self, name: str) -> None:
        """Start a case. Skipped steps of earlier cases count as done."""
        self._case = next(i for i, (case, _) in enumerate(self._cases) if case == name)
        self._step = 0

    def step(self) -> None:
        """Start the next step of the case."""
        self._step = min(self._step + 1, len(self._cases[self._case][1]))

    def left_s(self) -> float:
        """Return the estimated seconds until the end of the run, including the current step, at the pace so far."""
        mine = self._cases[self._case][1]
        return self._pace() * (sum(mine[max(0, self._step - 1) :]) + self._behind_s())

    def time_is_up(self) -> bool:
        """Report whether the case should end now, so that the remaining cases fit into the budget."""
        if self._budget_s is None:
            return False
        return self._now() - self._begun + self._pace() * self._behind_s() >= self._budget_s

    def limit_s(self) -> float:
        """Return the time limit of the current case, from now on. A budget keeps half of their expected time for the
        remaining cases."""
        limit_s = _PATIENCE * sum(self._cases[self._case][1]) + _PATIENCE_EXTRA_S
        if self._budget_s is None:
            return limit_s
        return max(0.0, min(limit_s, self._begun + self._budget_s - self._now() - self._behind_s() / 2))

    def fits(self, steps: int) -> bool:
        """Report whether the next ``steps`` steps of the case fit into the budget."""
        if self._budget_s is None:
            return True
        ahead_s = sum(self._cases[self._case][1][self._step : self._step + steps])
        return self._now() - self._begun + self._pace() * ahead_s <= self._budget_s

    def _behind_s(self) -> float:
        return sum(sum(steps) for _, steps in self._cases[self._case + 1 :])

    def _pace(self) -> float:
        """Return the measured seconds for each expected second."""
        mine = self._cases[self._case][1]
        done_s = sum(sum(steps) for _, steps in self._cases[: self._case]) + sum(mine[: max(0, self._step - 1)])
        if done_s < _PACE_KNOWN_S:
            return 1.0
        return min(max((self._now() - self._begun) / done_s, 0.3), 5.0)
