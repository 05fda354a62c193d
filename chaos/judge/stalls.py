"""What a stall of the load means for a verdict.

While the process of the load does not run, its timeouts and stopwatches do. A limit that is exceeded only for that
reason shows neither a failure nor a success of the cluster, so the finding is INCONCLUSIVE. Rules about the correctness
of answers are never doubted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from chaos.history import Op, Stalled
from chaos.judge.availability import Window
from chaos.judge.findings import Finding, Verdict

__all__ = ["doubted", "longest_stall_s", "spoiled_by_stall"]

#: A stall explains a failure if it took at least this time, and this share of the operation. The share allows for a
#: request of the Service that had a real failure, its pause, and then a timeout.
_SPOILING_S, _SPOILING_SHARE = 0.25, 1 / 3


def spoiled_by_stall(op: Op, stalls: Sequence[Stalled]) -> bool:
    """Whether an operation may have failed only because the load was stalled."""
    if op.outcome == "ok":
        return False
    window = Window(op.call_ns, op.return_ns)
    return window.stalled_s(stalls) >= max(_SPOILING_S, _SPOILING_SHARE * window.seconds)


def longest_stall_s(stalls: Sequence[Stalled], starts_ns: Iterable[int], took_s: float) -> float:
    """Return for how long the load may have been stalled during a measurement that began at one of these moments."""
    return max((Window(at_ns, at_ns + int(took_s * 1e9)).stalled_s(stalls) for at_ns in starts_ns), default=0.0)


def doubted(finding: Finding, is_explained: bool) -> Finding:
    """Make a failed finding INCONCLUSIVE if stalls of the load explain it."""
    if finding.verdict is not Verdict.FAIL or not is_explained:
        return finding
    note = f"{'; '.join(finding.violations)}, but the load itself stood still meanwhile"
    return replace(finding, verdict=Verdict.INCONCLUSIVE, violated=0, violations=(), note=note)
