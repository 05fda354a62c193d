"""The rules for the users of an application on machines: gaps at its published addresses, failed requests on each path,
kept connections, and pods that must stay.

Each fault is judged by itself. Its period lasts until the next fault or the end of the trial, so it includes the return
of a machine. A budget applies to each path, and the worst path decides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import Mark, Op, Stalled
from chaos.judge.availability import Window, longest_gap
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, Verdict, judge, speed_goal
from chaos.judge.stalls import doubted, spoiled_by_stall

__all__ = [
    "INGRESS", "NODE_PORT", "PUBLISHED", "RATE_PER_S", "SENDING", "SERVICE", "STILL_OPEN", "WAITING", "path_findings",
    "without_lost_clients",
]  # fmt: skip

#: The parts of requests: to a published address, to a Service from a pod, and to a machine's NodePort or Ingress.
PUBLISHED, SERVICE, NODE_PORT, INGRESS = "published", "service", "node-port", "ingress"
#: The parts of kept connections: the client sends requests, or only waits for an answer.
SENDING, WAITING = "kept-sending", "kept-waiting"
#: The error of a kept connection that its own client gave up.
STILL_OPEN: Final = "still open"
#: The requests a second on each path.
RATE_PER_S: Final = 10.0
_REQUESTS: Final = (PUBLISHED, SERVICE, NODE_PORT, INGRESS)
#: Fewer requests than those of one second prove nothing.
_REQUESTS_MIN: Final = 10


@dataclass(frozen=True, slots=True)
class _Incident:
    """A fault with its times. ``active`` ends when the fault is undone, and ``period`` at the next fault."""

    says: str
    victims: Collection[str]
    active: Window
    period: Window


def without_lost_clients(ops: Iterable[Op], marks: Iterable[Mark]) -> list[Op]:
    """Leave out the operations that were outstanding when a fault took their own machine away."""
    losses: dict[str, list[int]] = {}
    for mark in marks:
        if mark.name == "fault" and mark.detail.get("away"):
            for victim in mark.detail.get("victims") or ():
                losses.setdefault(str(victim), []).append(mark.at_ns)
    return [op for op in ops if not any(op.call_ns <= at_ns <= op.return_ns for at_ns in losses.get(op.via, ()))]


def path_findings(
    ops: Sequence[Op], marks: Sequence[Mark], end_ns: int, budgets: TrialBudgets, stalls: Sequence[Stalled]
) -> list[Finding]:
    """Check the rules that have a budget, for each fault of a trial."""
    findings = []
    for incident in _incidents(marks, end_ns):
        during = [op for op in ops if incident.period.touches(op)]
        if budgets.address_gap_s is not None:
            findings.append(_address_gap(during, incident, budgets.address_gap_s, stalls))
        for most, parts, what in (
            (budgets.service_failed, (SERVICE, NODE_PORT), "new connections to the Service"),
            (budgets.ingress_failed, (INGRESS,), "GETs through a survivor's Ingress"),
            (budgets.paths_failed, _REQUESTS, "new connections on any path"),
        ):
            if most is not None:
                rule = f"{incident.says}: {f'at most {most:g}' if most else 'no'} {what} failed"
                findings.append(_failures(rule, _by_path(during, parts), incident, most, stalls))
        if budgets.failing_s is not None:
            late = Window(incident.active.begin_ns + int(budgets.failing_s * 1e9), incident.active.end_ns)
            sent = _by_path((op for op in during if late.holds(op.call_ns)), _REQUESTS)
            rule = f"{incident.says}: no request failed after {budgets.failing_s:g} s"
            findings.append(_failures(rule, sent, incident, 0, stalls))
        if budgets.reset_s is not None:
            findings += [_reset(during, part, incident, budgets.reset_s, stalls) for part in (SENDING, WAITING)]
    if budgets.kept_pods_ended is not None:
        findings.append(_kept_pods(marks, budgets.kept_pods_ended))
    return findings


def _incidents(marks: Sequence[Mark], end_ns: int) -> list[_Incident]:
    faults = [mark for mark in marks if mark.name == "fault" and not mark.detail.get("prepares")]
    healed = {str(mark.detail.get("id")): mark.at_ns for mark in marks if mark.name == "healed"}
    return [
        _Incident(
            str(mark.detail.get("says", "the fault")),
            mark.detail.get("victims") or (),
            Window(mark.at_ns, healed.get(str(mark.detail.get("id")), end_ns)),
            Window(mark.at_ns, until_ns),
        )
        for mark, until_ns in zip(faults, [*(mark.at_ns for mark in faults[1:]), end_ns], strict=False)
    ]


def _by_path(ops: Iterable[Op], parts: Collection[str]) -> dict[str, list[Op]]:
    found: dict[str, list[Op]] = {}
    for op in ops:
        if op.part in parts:
            found.setdefault(op.key, []).append(op)
    return dict(sorted(found.items()))


def _address_gap(ops: Sequence[Op], incident: _Incident, limit_s: float, stalls: Sequence[Stalled]) -> Finding:
    """Judge the longest time without a timely answer at each published address. An address that answers only now and
    then has short gaps, so no more requests may fail than in one gap of the limit's length."""
    paths = _by_path(ops, (PUBLISHED,))
    gaps = {
        name: longest_gap((op.return_ns for op in own if op.outcome == "ok"), incident.period)
        for name, own in paths.items()
    }
    over = {name: gap for name, gap in gaps.items() if gap.seconds > limit_s}
    broken = [
        f"{name}: none for {gap.seconds:.2f} s"
        + (", until the fault was undone" if gap.holds(incident.active.end_ns) else "")
        for name, gap in over.items()
    ]
    failed = {name: [op for op in own if op.outcome != "ok"] for name, own in paths.items() if name not in over}
    most = limit_s * RATE_PER_S
    broken += [
        f"{name}: {len(own)} requests failed, more than in a gap of {limit_s:g} s"
        for name, own in failed.items()
        if len(own) > most
    ]
    rule = f"{incident.says}: every published address answered again within {limit_s:g} s"
    note = f"longest gap {max(gap.seconds for gap in gaps.values()):.2f} s" if gaps else ""
    found = judge(rule, sum(map(len, paths.values())), broken, at_least=_REQUESTS_MIN, note=note)
    active = incident.active
    if not broken and any(gap.holds(active.end_ns) and gap.seconds > active.seconds / 2 for gap in gaps.values()):
        note += f", which ended only after the fault was undone; the fault lasted {active.seconds:.1f} s"
        return Finding(rule, Verdict.INCONCLUSIVE, found.checked, note=note)
    has_moved = not any(gap.holds(active.end_ns) for gap in over.values())
    found = speed_goal(found, happened=has_moved and all(len(own) <= most for own in failed.values()))
    gaps_explained = all(gap.seconds - gap.stalled_s(stalls) <= limit_s for gap in over.values())
    return doubted(found, gaps_explained and _are_explained(failed, most, stalls))


def _are_explained(failed: Mapping[str, Sequence[Op]], most: float, stalls: Sequence[Stalled]) -> bool:
    """Whether each path is within its limit without the failures that a stall of the load explains."""
    return all(sum(not spoiled_by_stall(op, stalls) for op in own) <= most for own in failed.values())


def _failures(
    rule: str, paths: Mapping[str, Sequence[Op]], incident: _Incident, most: int, stalls: Sequence[Stalled]
) -> Finding:
    """Judge the number of failed requests on each path."""
    failed = {name: [op for op in own if op.outcome != "ok"] for name, own in paths.items()}

    def describe(name: str) -> str:
        last_s = (max(op.call_ns for op in failed[name]) - incident.period.begin_ns) / 1e9
        reason, _ = Counter(op.error for op in failed[name]).most_common(1)[0]
        return f"{name}: {len(failed[name])} of {len(paths[name])}, the last sent after {last_s:.1f} s ({reason})"

    broken = [describe(name) for name, own in failed.items() if len(own) > most]
    note = f"{max(map(len, failed.values()), default=0)} failed on the worst path"
    found = judge(rule, sum(map(len, paths.values())), broken, at_least=_REQUESTS_MIN, note=note)
    return doubted(found, _are_explained(failed, most, stalls))


def _reset(ops: Sequence[Op], part: str, incident: _Incident, limit_s: float, stalls: Sequence[Stalled]) -> Finding:
    """Judge how long the kept connections to the victims' pods hung. A machine that has returned resets connections
    itself, so only an end before its return counts."""
    active = incident.active
    kept = [op for op in ops if op.part == part and op.reached in incident.victims and op.call_ns <= active.begin_ns]
    hung = [(op, Window(active.begin_ns, min(op.return_ns, active.end_ns))) for op in kept]
    unended = [op for op in kept if op.error == STILL_OPEN or op.return_ns >= active.end_ns]
    over = [(op, wait) for op, wait in hung if wait.seconds > limit_s]
    broken = [
        f"from {op.via} to {op.reached}: {STILL_OPEN if op in unended else 'ended'} after {wait.seconds:.1f} s"
        for op, wait in over
    ]
    client = "sends" if part == SENDING else "only waits"
    rule = f"{incident.says}: a kept connection whose client {client} was reset within {limit_s:g} s"
    if unended and not broken:
        return Finding(rule, Verdict.INCONCLUSIVE, len(kept), note=f"the fault lasted only {active.seconds:.1f} s")
    note = f"the last after {max(wait.seconds for _, wait in hung):.1f} s" if hung and not unended else ""
    found = speed_goal(judge(rule, len(kept), broken, note=note), happened=bool(kept) and not unended)
    return doubted(
        found, all(op not in unended and wait.seconds - wait.stalled_s(stalls) <= limit_s for op, wait in over)
    )


def _kept_pods(marks: Sequence[Mark], most: int) -> Finding:
    """Judge the pods of the fault ``kept-pods``, which cannot be replaced elsewhere."""
    proofs = [mark.detail.get("proof") or {} for mark in marks if mark.name == "healed"]
    ended = [str(pod) for proof in proofs for pod in proof.get("pods_ended", ())]
    count = f"at most {most:g} pods" if most else "no pod"
    rule = f"{count} with a volume, of a StatefulSet or without a controller ended"
    return judge(rule, sum(int(proof.get("pods_kept", 0)) for proof in proofs), ended if len(ended) > most else [])
