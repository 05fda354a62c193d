"""The rules for plain clients, which repeat no call (``chaos.workload.plain``).

- A planned event fails no call, and breaks no watch.
- After another fault, only calls fail that were sent before the time of detection.
- **Freshness** is the longest time in which a cache had an open watch, but lacked an acknowledged write.
- A cache that resumes its watch misses no write.

The first three are promised only for the faults below, and while there is a majority. With other faults, the figures
are reported but not judged.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from chaos.history import CacheSeen, History, Mark, Op
from chaos.judge.availability import Window
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, judge
from chaos.judge.stalls import doubted, spoiled_by_stall

__all__ = ["BARE_GRPC", "CHECKING_GRPC", "KUBECONFIG", "PLAIN", "PlainResults", "Staleness"]

PLAIN: Final = "plain"
#: The clients. ``kubeconfig`` also names the cache at that address; the other caches have the names of their replicas.
BARE_GRPC, CHECKING_GRPC, KUBECONFIG = "grpc", "grpc-health", "kubeconfig"

_PLANNED: Final = frozenset(
    {"move-leader", "member-add", "member-remove", "snapshot-cut", "scale", "rollout", "drain", "pod-add"}
)
#: A restart counts as planned only for replicas. The restart of an agent cuts the kubeconfig's connections through it.
_RESTARTS: Final = frozenset({"stop", "rolling-restart"})
_SILENCING: Final = frozenset({"pause", "partition"})
_DETECTED: Final = _RESTARTS | _SILENCING | {"kill", "node-death", "member-replace"}


@dataclass(frozen=True, slots=True)
class Staleness:
    """A period in which a cache had an open watch, but lacked one acknowledged write."""

    cache: str
    window: Window


class PlainResults:
    """What the plain clients of a history saw."""

    def __init__(self, history: History) -> None:
        self._stalls = history.stalls
        self._by_cache: dict[str, list[CacheSeen]] = defaultdict(list)
        for seen in history.caches:
            self._by_cache[seen.cache].append(seen)
        writes = sorted((op.revision, op.return_ns) for op in history.of_part(PLAIN) if op.revision)
        self._revisions = [revision for revision, _ in writes]
        #: For each write, the first acknowledgement of this write or a later one.
        self._acked_ns = list(accumulate((at_ns for _, at_ns in reversed(writes)), min))[::-1]
        end_ns = max((op.return_ns for op in history.of_part(PLAIN)), default=0)
        #: The periods of all caches, in the order of their ends.
        self.staleness = sorted(
            (one for steps in self._by_cache.values() for one in self._periods(steps, end_ns)),
            key=lambda one: one.window.end_ns,
        )

    def _periods(self, steps: Sequence[CacheSeen], end_ns: int) -> Iterator[Staleness]:
        opened_ns: int | None = None
        for step, until_ns in zip(steps, [*(one.at_ns for one in steps[1:]), end_ns], strict=True):
            if step.step not in ("event", "bookmark"):
                opened_ns = step.at_ns if step.step == "open" else None
            missing = bisect_right(self._revisions, step.revision)
            if opened_ns is not None and missing < len(self._revisions):
                begin_ns = max(opened_ns, self._acked_ns[missing])
                if begin_ns < until_ns:
                    yield Staleness(step.cache, Window(begin_ns, until_ns))

    def whole_history(self) -> list[Finding]:
        """Check that the watches after each list have delivered every acknowledged write, up to the cache's version."""
        checked, missed = 0, []
        for cache, steps in self._by_cache.items():
            before = 0
            for step in steps:
                if step.step in ("event", "bookmark"):
                    between = self._revisions[
                        bisect_right(self._revisions, before) : bisect_right(self._revisions, step.revision)
                    ]
                    checked += len(between)
                    lacking = (one for one in between if one != step.revision or step.step != "event")
                    missed += [f"the cache of {cache} never got the write of revision {one}" for one in lacking]
                before = step.revision
        return [judge("plain caches missed no write", checked, missed)] if checked else []

    def of_trial(
        self, ops: Iterable[Op], marks: Sequence[Mark], window: Window, budgets: TrialBudgets
    ) -> tuple[list[Finding], dict[str, Any]]:
        """Return the findings of a trial, and its figures."""
        calls = [op for op in ops if op.part == PLAIN and window.holds(op.call_ns)]
        failed = [op for op in calls if op.outcome != "ok"]
        faults = _spans(marks, window)
        periods = [one for one in self._touching(window) if not self._is_silenced(one, faults)]
        worst = max(periods, key=lambda one: one.window.seconds, default=None)
        figures: dict[str, Any] = {
            "calls": dict(sorted(Counter(op.key for op in calls).items())),
            "failed": dict(Counter(op.key for op in failed)),
            "freshness_s": round(worst.window.seconds, 3) if worst else 0.0,
        }
        kinds = {mark.detail.get("fault") for mark, _ in faults}
        has_majority = not budgets.downtime and not any(mark.detail.get("quorum_lost") for mark, _ in faults)
        if not faults or not has_majority or not kinds <= _PLANNED | _DETECTED:
            return [], figures
        unplanned = [active for mark, active in faults if not self._is_planned(mark.detail)]
        findings = []
        if budgets.detection_s is not None:
            findings.append(self._calls(calls, failed, faults, budgets.detection_s, window))
            findings += [] if unplanned else [self._clean_ends(window)]
        if budgets.freshness_s is not None:
            findings.append(self._freshness(periods, window, budgets.freshness_s, figures["freshness_s"]))
        return findings, figures

    def _touching(self, window: Window) -> list[Staleness]:
        return [one for one in self.staleness if window.holds(one.window.begin_ns)]

    def _is_planned(self, fault: Mapping[str, Any]) -> bool:
        """A history that 0.9.0 recorded may contain replicas of 0.8.0, which did not send their clients away."""
        if fault.get("fault") not in _RESTARTS:
            return fault.get("fault") in _PLANNED
        is_earlier = bool((fault.get("params") or {}).get("release"))
        return not is_earlier and set(fault.get("victims") or ()) <= self._by_cache.keys()

    def _silences_agent(self, fault: Mapping[str, Any]) -> bool:
        """Whether a fault lets connections hang in an agent that serves the kubeconfig's address."""
        return fault.get("fault") in _SILENCING and not set(fault.get("victims") or ()) <= self._by_cache.keys()

    def _is_silenced(self, period: Staleness, faults: Sequence[tuple[Mark, Window]]) -> bool:
        """Whether the cache's replica may have been unable to tell it anything. Only a keep-alive notices that."""
        for mark, active in faults:
            fault, is_shared = mark.detail, period.cache == KUBECONFIG
            is_mute = fault.get("fault") in _SILENCING and (fault.get("params") or {}).get("others") != "replicas"
            is_hit = is_mute and (is_shared or period.cache in (fault.get("victims") or ()))
            overlaps = period.window.begin_ns <= active.end_ns and period.window.end_ns >= active.begin_ns
            if overlaps and (is_hit or (is_shared and self._silences_agent(fault))):
                return True
        return False

    def _calls(
        self,
        calls: Sequence[Op],
        failed: Sequence[Op],
        faults: Sequence[tuple[Mark, Window]],
        detection_s: float,
        trial: Window,
    ) -> Finding:
        unplanned = [(mark, active) for mark, active in faults if not self._is_planned(mark.detail)]
        detection_ns, allowed = int(detection_s * 1e9), []
        for mark, active in unplanned:
            # Each restart is a fault of its own, and a client without health checks never notices a broken replica.
            lasts = mark.detail.get("fault") == "rolling-restart"
            until_ns = (active.end_ns if lasts else active.begin_ns) + detection_ns
            allowed += [(client, Window(active.begin_ns, until_ns)) for client in (CHECKING_GRPC, KUBECONFIG)]
            blind = (BARE_GRPC, KUBECONFIG) if self._silences_agent(mark.detail) else (BARE_GRPC,)
            allowed += [(client, Window(active.begin_ns, max(active.end_ns, until_ns))) for client in blind]
        wrong = [op for op in failed if not any(op.key == client and span.touches(op) for client, span in allowed)]
        rule = "no call of a plain client failed"
        if unplanned:
            rule += f" that was sent more than {detection_s:g} s after a fault"
        texts = (f"{op.key}, {(op.call_ns - trial.begin_ns) / 1e9:.2f} s into the trial: {op.error}" for op in wrong)
        note = f"{len(failed) - len(wrong)} earlier calls failed" if len(failed) > len(wrong) else ""
        return doubted(
            judge(rule, len(calls), texts, note=note), all(spoiled_by_stall(op, self._stalls) for op in wrong)
        )

    def _clean_ends(self, window: Window) -> Finding:
        steps = [one for steps in self._by_cache.values() for one in steps if window.holds(one.at_ns)]
        broken = (f"the watch of {one.cache} broke" for one in steps if one.step == "broken")
        return judge("plain watches ended without an error", len({one.cache for one in steps}), broken)

    def _freshness(self, periods: Sequence[Staleness], trial: Window, limit_s: float, worst_s: float) -> Finding:
        over = [one for one in periods if one.window.seconds > limit_s]
        longest = {one.cache: one.window.seconds for one in sorted(over, key=lambda one: one.window.seconds)}
        texts = (f"the cache of {name} lacked a write for {took_s:.2f} s" for name, took_s in longest.items())
        events = sum(
            one.step == "event" and trial.holds(one.at_ns) for steps in self._by_cache.values() for one in steps
        )
        rule = f"no open watch lacked a write for more than {limit_s:g} s"
        finding = judge(rule, events, texts, note=f"freshness {worst_s:.3f} s")
        return doubted(finding, all(one.window.seconds - one.window.stalled_s(self._stalls) <= limit_s for one in over))


def _spans(marks: Sequence[Mark], trial: Window) -> list[tuple[Mark, Window]]:
    """Return each fault with the time in which it was active."""
    healed = {str(mark.detail.get("id")): mark.at_ns for mark in marks if mark.name == "healed"}
    faults = (mark for mark in marks if mark.name == "fault")
    return [(mark, Window(mark.at_ns, healed.get(str(mark.detail.get("id")), trial.end_ns))) for mark in faults]
