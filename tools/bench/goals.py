"""The goals of the project's performance: the first table of docs/reference/benchmarks.md."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypedDict

from tools.bench.budget import BenchSettings
from tools.bench.figures import Result, number

__all__ = [
    "AGENT_GROWTH",
    "ENVTEST_MEMORY",
    "ENVTEST_READY",
    "GET_S",
    "IDLE",
    "NODES_KEPT",
    "TLS_CHECK_PERF",
    "VOLUME_BACKUP",
    "VOLUME_RESTORE",
    "VOLUME_UNCHANGED",
    "GoalRow",
    "goal_rows",
    "goal_table",
    "pods_figure",
]  # fmt: skip

#: Every GET should be faster than this.
GET_S: Final = 0.1
#: Names of figures.
ENVTEST_READY: Final = "started by envtest: ready"
ENVTEST_MEMORY: Final = "started by envtest: memory"
VOLUME_BACKUP: Final = "a volume of 1 GB: first backup"
VOLUME_UNCHANGED: Final = "a volume of 1 GB: second backup, without changes"
VOLUME_RESTORE: Final = "a volume of 1 GB: restore"
AGENT_GROWTH: Final = "a volume of 1 GB: growth of the agent's peak memory"
IDLE: Final = "idle cluster: processor use"
NODES_KEPT: Final = f"KWOK nodes with heartbeats in time and GETs below {GET_S:g} s"
TLS_CHECK_PERF: Final = "etcdctl check perf with TLS, load l"

_STOCK: Final = "stock"


class GoalRow(TypedDict):
    """A row of the table, as text. ``figure`` is the name of its result."""

    figure: str
    cells: list[str]


@dataclass(frozen=True, slots=True)
class _Goal:
    """A goal for one figure.

    Attributes:
        title: the name of the row. ``{n}`` stands for the number of our trials.
        case: the case that measures the figure.
        holds: judges the ratio to the competitor if ``relative``, and our own value otherwise.
        of: the value that counts, of all rounds or trials.
        then: judges our value and the ratio for the second step of the goal, if there is one.
        at_size: whether the run is as large as the goal requires.
        trials: the number of our values that the goal requires.
    """

    title: str
    case: str
    figure: str
    competitor: str
    text: str
    holds: Callable[[float], bool]
    relative: bool = True
    of: Literal["median", "max"] = "median"
    then: Callable[[float, float], bool] = lambda _ours, _ratio: True
    at_size: bool = True
    trials: int = 1


def pods_figure(settings: BenchSettings) -> str:
    """Return the beginning of the names of the figures of the case ``pods``."""
    return f"{settings.pods:,} pods on {settings.pod_nodes:,} KWOK nodes"


def _goals(settings: BenchSettings) -> list[_Goal]:
    pods, restart = pods_figure(settings), "keys of 1 KB: one killed, restarted, first write through it"
    full = BenchSettings()
    large = settings.pods >= full.pods and settings.pod_nodes >= full.pod_nodes
    return [
        _Goal("`etcdctl check perf --load=l`, TLS", "check-perf-tls", f"{TLS_CHECK_PERF}: writes", "etcd",
              "ratio ≥ 1.25, then 1.5", lambda ratio: ratio >= 1.25, then=lambda _ours, ratio: ratio >= 1.5),
        _Goal("writes of one client to the leader", "writes", "writes, 1 client: throughput", "etcd",
              "ratio ≥ 1", lambda ratio: ratio >= 1),
        _Goal("lease keep-alives", "leases", "lease keep-alives, 200 leases: throughput", "etcd",
              "ratio ≥ 1", lambda ratio: ratio >= 1),
        _Goal("restart of a member, 20,000 keys", "sizes", f"20,000 {restart}", "etcd",
              "ratio ≤ 2", lambda ratio: ratio <= 2),
        _Goal("restart of a member, 1,000,000 keys", "sizes", f"1,000,000 {restart}", "etcd",
              "ratio ≤ 1", lambda ratio: ratio <= 1),
        _Goal("longest write gap in {n} leader kills", "gaps", "longest write gap, kill -9 of the leader", "etcd",
              "≤ 0.15 s", lambda gap_s: gap_s <= 0.15, relative=False, of="max", trials=full.trials),
        _Goal("sequential creates, ours without TLS and RBAC", "api",
              "Kubernetes' API, one create after another: throughput", "kube-apiserver",
              "ratio ≥ 1.2", lambda ratio: ratio >= 1.2),
        _Goal(f"{pods}, TLS: ready", "pods", f"{pods}: ready", _STOCK,
              "ratio ≥ 3, then 500 /s", lambda ratio: ratio >= 3, then=lambda ours, _ratio: ours >= 500,
              at_size=large),
        _Goal("slowest GET while these pods start", "pods", f"{pods}: slowest GET", _STOCK,
              f"≤ {GET_S:g} s", lambda get_s: get_s <= GET_S, relative=False, at_size=large),
        _Goal(f"{NODES_KEPT}, no pods", "nodes", NODES_KEPT, _STOCK,
              "measured, then 5,000 with 100,000 pods", lambda nodes: nodes > 0, relative=False,
              then=lambda _ours, _ratio: False),
        _Goal("idle `make cluster`", "idle", IDLE, f"{_STOCK}, no nodes",
              "≤ 5 %", lambda percent: percent <= 5, relative=False),
        _Goal("`qd envtest`: start", "envtest", ENVTEST_READY, "envtest", "ratio ≤ 0.5", lambda ratio: ratio <= 0.5),
        _Goal("`qd envtest`: memory", "envtest", ENVTEST_MEMORY, "envtest", "ratio ≤ 0.5", lambda ratio: ratio <= 0.5),
        _Goal(VOLUME_BACKUP, "volumes", VOLUME_BACKUP, "restic", "ratio ≤ 1.25", lambda ratio: ratio <= 1.25),
        _Goal(VOLUME_RESTORE, "volumes", VOLUME_RESTORE, "restic", "ratio ≤ 1.25", lambda ratio: ratio <= 1.25),
        _Goal(VOLUME_UNCHANGED, "volumes", VOLUME_UNCHANGED, "restic",
              "≤ 5 s", lambda took_s: took_s <= 5, relative=False),
        _Goal(AGENT_GROWTH, "volumes", AGENT_GROWTH, "restic", "≤ 5 MB", lambda mb: mb <= 5, relative=False),
    ]  # fmt: skip


def goal_rows(results: Iterable[Result], settings: BenchSettings) -> list[GoalRow]:
    """Return a row for every goal, also if its figure was not measured."""
    by_name = {result["name"]: result for result in results}
    return [GoalRow(figure=goal.figure, cells=_cells(goal, by_name.get(goal.figure))) for goal in _goals(settings)]


def goal_table(rows: Sequence[GoalRow]) -> str:
    """Return the Markdown table."""
    head = [["measurement", "quarterdeck", "competitor", "ratio", "goal", "met"], ["---"] * 6]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (*head, *(row["cells"] for row in rows)))


def _cells(goal: _Goal, result: Result | None) -> list[str]:
    unmeasured = f"not measured (`{goal.case}`)"
    if result is None or "quarterdeck" not in result:
        return [goal.title.replace("{n} ", ""), "-", "-", "-", goal.text, unmeasured]
    ours, peer, unit = result["quarterdeck"], result.get("etcd"), result["unit"]
    ratio = ours[goal.of] / peer[goal.of] if peer and peer[goal.of] else None
    judged = ratio if goal.relative else ours[goal.of]
    if judged is None:
        met = unmeasured
    elif not goal.holds(judged):
        met = "**no**"
    elif not goal.at_size or ours["n"] < goal.trials:
        met = "not at this size"
    else:
        met = "yes" if goal.then(ours[goal.of], ratio or 0.0) else "first step"
    fewer = f", of {peer['n']}" if peer and peer["n"] != ours["n"] else ""
    return [
        goal.title.format(n=ours["n"]),
        f"{number(ours[goal.of])} {unit}",
        "-" if peer is None else f"{number(peer[goal.of])} {unit} ({goal.competitor}{fewer})",
        "-" if ratio is None else f"{ratio:.2f}",
        goal.text,
        met,
    ]
