"""A perfect trial of the experiment ``autoscaling``, which tests damage in one way."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Any

from chaos.history import History, Mark, Op
from chaos.judge.autoscaling import ObservedSize
from tests.unit.chaos.judge.verdict_support import UNTOUCHED
from tests.unit.chaos.stories import SECOND, Story

FIRST, GROWN = ["node-1", "node-2"], ["node-1", "node-2", "node-3"]
SMALL = ObservedSize(3, 3, 0, FIRST, FIRST)
#: The requests rise at second 10, fall at 30, and end at 45.
RATES = ((4, 10), (10, 50), (30, 10), (45, 0))
SIZES = {
    4: SMALL,
    13: ObservedSize(10, 6, 4, FIRST, FIRST),
    18: ObservedSize(10, 10, 0, GROWN, GROWN),
    36: ObservedSize(3, 3, 0, GROWN, FIRST),
    42: SMALL,
}


def usual_latency_s(at_s: float) -> float:
    return 3.0 if 12 <= at_s < 22 else 0.25


def surge(
    *,
    took_s: Callable[[float], float] = usual_latency_s,
    fails: Callable[[float], bool] = lambda _: False,
    sizes: Mapping[int, ObservedSize] = SIZES,
    rates: Sequence[tuple[int, int]] = RATES,
    sent_max: int = 1000,
    kill_s: int | None = 14,
    budgets: Mapping[str, Any] | None = None,
) -> History:
    """Return the history. ``took_s`` and ``fails`` get the start time of a request."""
    story = Story()

    def mark(at_s: float, name: str, **detail: Any) -> None:
        story.marks.append(Mark("autoscaling", 1, name, int(at_s * SECOND), detail))

    mark(1, "begin", budgets={"write_gap_s": None, **(budgets or {})}, workload=["kv", "watch", "http", "demand"])
    story.steady()
    mark(3, "fault", id=1, fault="autoscaled-app", prepares=True)
    for at_s, size in sizes.items():
        mark(at_s, "size", **asdict(size))
    for at_s, per_s in rates:
        mark(at_s, "rate", per_s=per_s)
    if kill_s is not None:
        mark(kill_s, "fault", id=2, fault="kill", victims=["r1"], params={"target": "leader"})
    mark(60, "recovered")
    story.now_ns = 60 * SECOND
    story.steady()
    mark(62, "observed", **UNTOUCHED)
    story.marks.sort(key=lambda one: one.at_ns)
    for (begin_s, asked), (end_s, _) in pairwise(rates):
        per_s = min(asked, sent_max)
        for start_s in (begin_s + n / per_s for n in range(per_s * (end_s - begin_s))):
            number, failed = len(story.ops) + 1, fails(start_s)
            call_ns = int(start_s * SECOND)
            story.ops.append(
                Op(
                    number, f"d{number}", "http", "vip", "/", call_ns, call_ns + int(took_s(start_s) * SECOND),
                    "fail" if failed else "ok", error="refused" if failed else "", part="demand",
                )
            )  # fmt: skip
    return story.history()
