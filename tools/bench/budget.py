"""The amount of measurements in a run, their expected duration, and the progress of a run.

The estimates are the times of each step on a quiet machine with two cores. The measured pace of a run corrects them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.base.errors import ConfigError
from tools.bench.peers import OURS, PEER

__all__ = ["NAMES", "BenchProgress", "BenchSettings", "affordable", "expected"]

#: A case may take this many times as long as expected, and the extra time.
_PATIENCE: Final = 3
_PATIENCE_EXTRA_S: Final = 300.0
#: Number of expected seconds that must have passed before the measured pace is reliable.
_PACE_KNOWN_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class BenchSettings:
    """The amount of measurements.

    Attributes:
        sides: the kinds of clusters that take turns.
        rounds: number of rounds for each load; in a round, each side is measured once.
        trials: faults of each kind on each system.
        seconds: duration of one load.
        sizes: numbers of keys for restarts and memory.
        pods, pod_nodes: the size of the case ``pods``.
        node_steps: numbers of nodes of the case ``nodes``.
        kubelets: the number of nodes in the cases ``kubelets`` and ``scale``.
        idle_observed_s, disk_observed_s: the observed times of the cases ``idle`` and ``disk-writes``.
        overload_nodes, overload_s: the size of the case ``overload``, and the time limit of each of its trials.
        growth: factor for the sizes of the case ``growth``.
        database_gb, file_systems: the databases of the case ``database-pause``.
    """

    rounds: int = 3
    trials: int = 5
    seconds: float = 5.0
    sizes: tuple[int, ...] = (20_000, 1_000_000)
    pods: int = 3_000
    pod_nodes: int = 500
    node_steps: tuple[int, ...] = (500, 1_000, 2_000, 3_500, 5_000)
    kubelets: int = 1_000
    idle_observed_s: float = 20.0
    disk_observed_s: float = 360.0
    overload_nodes: int = 100
    overload_s: float = 600.0
    growth: float = 1.0
    database_gb: tuple[float, ...] = (1, 10)
    file_systems: tuple[str, ...] = ("ext4", "xfs", "btrfs")
    sides: tuple[str, ...] = (OURS, PEER)

    @property
    def own_sides(self) -> list[str]:
        """The sides that run Quarterdeck."""
        return [kind for kind in self.sides if kind != PEER]

    @property
    def turns(self) -> int:
        """The number of runs of one load, on all sides together."""
        return self.rounds * len(self.sides)


def _loads(kinds: int, extra_s: float) -> Callable[[BenchSettings], list[float]]:
    return lambda s: [s.seconds + extra_s] * (kinds * s.turns)


def _sizes(s: BenchSettings) -> list[float]:
    """All clusters are filled, and then restarted in each round."""
    return [cost for keys in s.sizes for cost in [4 + keys * 65e-6] * len(s.sides) + [2 + keys * 12e-6] * s.turns]


#: Expected seconds of every step of each case. The cases run in this order.
_STEPS: Final[Mapping[str, Callable[[BenchSettings], list[float]]]] = {
    "gaps": lambda s: [5.0] * (2 * len(s.sides) * s.trials),
    "restarts": lambda s: [14.0] * (4 * len(s.sides) * s.trials),
    "address": lambda s: [18.0, *[22.0] * s.rounds],
    "writes": _loads(2, 1.0),
    "reads": _loads(1, 2.0),
    "check-perf": lambda s: [67.0] * s.turns,
    "sizes": _sizes,
    "api": lambda s: [14.0] * len(s.sides) + _loads(5, 0.7)(s),
    "pods": lambda s: [15 + s.pod_nodes / 100 + s.pods / 65] * s.turns,
    "etcd-pods": lambda s: [15 + s.pod_nodes / 100 + s.pods / 65] * s.turns,
    "etcd-replicas": lambda s: [15.0, 10.0, *[2 * s.seconds + 3] * (2 * s.rounds)],
    "non-voting": lambda s: [15.0, 10.0, *[2 * s.seconds + 3] * (2 * s.rounds)],
    "idle": lambda s: [32.0 + s.idle_observed_s] * s.turns,
    "envtest": lambda s: [3.0, 10.0, *[1.5, 5.0] * (s.rounds - 1)],
    "volumes": lambda s: [55.0] * s.rounds,
    "scale": lambda s: [60 + s.kubelets / 5] * s.rounds,
    "overload": lambda s: [240.0, *[s.overload_s / 2] * (5 * s.trials)] * len(s.sides),
    "database-pause": lambda s: [30 + gb * (12 + 8 * s.rounds) for gb in s.database_gb for _ in s.file_systems],
    "steady": _loads(3, 1.0),
    "mixed": _loads(1, 2.0),
    "watch": _loads(1, 3.0),
    "leases": _loads(1, 2.0),
    "stalls": lambda s: [s.seconds + 8.0],
    "cut-links": lambda s: [4.5, 4.5] * s.trials,
    "nodes": lambda s: [8.0 + 18 * len(s.node_steps)] * len(s.sides),
    "kubelets": lambda s: [32 + s.kubelets / 100] * (s.rounds * len(s.own_sides)),
    "disk-writes": lambda s: [60 + s.disk_observed_s],
    "growth": lambda s: [15 + 20 * s.growth] * 5,
}
NAMES: Final = tuple(_STEPS)


def expected(name: str, settings: BenchSettings) -> list[float]:
    """Return the expected seconds of every step of this case."""
    return _STEPS[name](settings)


def affordable(names: Sequence[str], settings: BenchSettings, budget_s: float) -> list[str]:
    """Return the cases that fit into a budget, and prefer earlier ones. Raises ConfigError if none fits."""
    costs_s = {name: sum(expected(name, settings)) for name in names}
    left_s, chosen = budget_s, []
    for name, cost_s in costs_s.items():
        if cost_s <= left_s:
            left_s -= cost_s
            chosen.append(name)
    if not chosen:
        least = min(costs_s.values()) / 60
        raise ConfigError(f"a budget of {budget_s / 60:g} minutes is too short: the shortest case needs {least:.1f}")
    return chosen


class BenchProgress:
    """The progress of a run: its current step, the remaining time, and the time limit of each case.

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

    def limit_s(self) -> float:
        """Return the time limit of the current case, from now on. A budget keeps half of their expected time for the
        remaining cases."""
        limit_s = _PATIENCE * sum(self._cases[self._case][1]) + _PATIENCE_EXTRA_S
        if self._budget_s is None:
            return limit_s
        return max(0.0, min(limit_s, self._begun + self._budget_s - self._now() - self._behind_s() / 2))

    def _behind_s(self) -> float:
        return sum(sum(steps) for _, steps in self._cases[self._case + 1 :])

    def _pace(self) -> float:
        """Return the measured seconds for each expected second."""
        mine = self._cases[self._case][1]
        done_s = sum(sum(steps) for _, steps in self._cases[: self._case]) + sum(mine[: max(0, self._step - 1)])
        if done_s < _PACE_KNOWN_S:
            return 1.0
        return min(max((self._now() - self._begun) / done_s, 0.3), 5.0)
