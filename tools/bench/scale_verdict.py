"""The text of `make scale`: its live figures and its verdict."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from tools.bench.figures import percentile
from tools.bench.kwok import LATE_S

__all__ = ["HEADER", "ScaleOutcome", "figures_line", "judge"]

HEADER: Final = "  time   nodes  pods ready                pods/s   GET p50   slowest     memory"
_BAR: Final = 12
_NAMES_SHOWN: Final = 3


@dataclass(frozen=True, slots=True)
class ScaleOutcome:
    """The requested size of a run, and its observations.

    Attributes:
        lost_nodes: the nodes that were not ready for a while, after they had been.
        acknowledged: the names of the objects whose creation was acknowledged.
        stored: the names of those objects that exist at the end.
        gap_s: the longest time without an acknowledged write.
        killed: the leader that was killed; empty if the run did not get that far.
        heartbeat_s: the age of the oldest Lease of a node at the end; None for agents, which have no Leases.
    """

    nodes: int
    ready_nodes: int
    lost_nodes: Collection[str]
    pods: int
    ready_pods: int
    acknowledged: Collection[str]
    stored: Collection[str]
    gap_s: float
    gets_s: Sequence[float]
    killed: str
    heartbeat_s: float | None


def figures_line(
    at_s: float, nodes: int, pods: tuple[int, int], pods_per_s: float, gets_s: Sequence[float], memory_bytes: int
) -> str:
    """Return a line below :data:`HEADER`. ``pods`` are the ready and the requested pods."""
    ready, wanted = pods
    bar = ("#" * (_BAR * ready // wanted)).ljust(_BAR, ".")
    median, slowest = (f"{percentile(gets_s, share) * 1000:,.0f} ms" if gets_s else "-" for share in (0.5, 1.0))
    return (
        f"{at_s:4.0f} s {nodes:7,} {ready:11,} [{bar}] {pods_per_s:6,.0f} {median:>9} {slowest:>9} "
        f"{memory_bytes / 1e6:7,.0f} MB"
    )


def judge(outcome: ScaleOutcome, stall_s: float) -> tuple[bool, list[str]]:
    """Return whether the run has passed, and the lines of the verdict. ``stall_s`` limits write gaps and GETs."""
    lost = set(outcome.acknowledged) - set(outcome.stored)
    slowest_s = max(outcome.gets_s, default=float("inf"))
    limit = f"(limit {stall_s:g} s)"
    checks = [
        (bool(outcome.killed), f"leader killed: {outcome.killed or 'none, because the run did not get that far'}"),
        (outcome.ready_pods == outcome.pods, f"pods ready: {outcome.ready_pods:,} of {outcome.pods:,}"),
        (outcome.ready_nodes == outcome.nodes, f"nodes ready: {outcome.ready_nodes:,} of {outcome.nodes:,}"),
        (not outcome.lost_nodes, f"nodes lost on the way: {len(outcome.lost_nodes):,}{_some(outcome.lost_nodes)}"),
        (
            bool(outcome.acknowledged) and not lost,
            f"acknowledged writes lost: {len(lost):,} of {len(outcome.acknowledged):,}{_some(lost)}",
        ),
        (outcome.gap_s <= stall_s, f"longest write gap: {outcome.gap_s:.2f} s {limit}"),
        (
            slowest_s <= stall_s,
            f"slowest GET: {slowest_s:.2f} s {limit}; 99 % took at most {percentile(outcome.gets_s, 0.99):.3f} s",
        ),
    ]
    if outcome.heartbeat_s is not None:
        # A node without heartbeats stays Ready for longer than a run may last.
        late_s = LATE_S + stall_s
        text = f"oldest heartbeat of a node: {outcome.heartbeat_s:.0f} s (limit {late_s:g} s)"
        checks.append((outcome.heartbeat_s <= late_s, text))
    passed = all(holds for holds, _ in checks)
    lines = [f"  {'ok  ' if holds else 'FAIL'}  {text}" for holds, text in checks]
    return passed, [*lines, f"verdict: {'PASS' if passed else 'FAIL'}"]


def _some(names: Collection[str]) -> str:
    return f", such as {', '.join(sorted(names)[:_NAMES_SHOWN])}" if names else ""
