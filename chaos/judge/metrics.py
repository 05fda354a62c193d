"""Compares the metrics that Prometheus scraped during a trial with the operations of the clients."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final

from chaos.history import WRITES, History, Mark, Op
from chaos.judge.alerts import MONITORED
from chaos.judge.availability import Window, longest_gap
from chaos.judge.findings import Finding, Verdict, judge
from chaos.judge.plain import PLAIN

__all__ = ["UNKNOWN_S", "UNREPORTED", "data_at_risk_finding", "failover_findings"]

#: Polls record an infinite data at risk as this figure, because JSON has no infinity.
UNKNOWN_S: Final = 1e9
#: The data at risk of a poll in which Prometheus has scraped a leader, but no such figure.
UNREPORTED: Final = -1
#: The accuracy of the times that are compared. A pause may also differ by a share of its length.
_ACCURACY_S: Final = 0.2
_PAUSE_SHARE: Final = 0.1
#: A new leader is observed at most this long after its first write.
_OBSERVED_NS: Final = 500_000_000
#: Prometheus scrapes a new leader within this time.
_SCRAPED_NS: Final = 2_500_000_000


def data_at_risk_finding(history: History, ops: Sequence[Op], marks: Sequence[Mark], slack: float) -> Finding:
    """Check that the reported data at risk was never less than the age of the oldest write without a copy.

    Each poll read the newest saved revision after the scrape, so the real loss was at least the computed one.
    """
    rule = "the reported data at risk covers the writes without a copy"
    polls = [mark.detail for mark in marks if mark.name == MONITORED and mark.detail["saved_revision"] is not None]
    writes = sorted((op.revision, op.return_ns) for op in ops if _is_backed_up(op, history))
    if not (polls and writes):
        why = "no load writes keys that are backed up" if polls else "the cluster has no copy in a directory"
        return Finding(rule, Verdict.PASS, 0, note=f"not judged: {why}")
    figures = {poll["at_risk_s"] for poll in polls}
    if UNREPORTED in figures or figures == {None}:
        return judge(rule, len(polls), ["the leader did not report the data at risk"])
    #: For each position in ``writes``, the earliest acknowledgement from there on.
    oldest_ns = [*accumulate((at_ns for _, at_ns in reversed(writes)), min)][::-1]
    restores = [mark for mark in marks if mark.name == "restored"]
    compared: list[tuple[float, float]] = []
    for poll in (one for one in polls if one["at_risk_s"] is not None and one["scraped_ns"] and one["saved_revision"]):
        # The writes that a restore has dropped are no longer at risk.
        restored = [mark.detail["revision"] for mark in restores if mark.at_ns <= poll["asked_ns"]]
        first = bisect_right(writes, max([poll["saved_revision"], *restored]), key=lambda write: write[0])
        lost_s = max(0.0, (poll["scraped_ns"] - oldest_ns[first]) / 1e9) if first < len(writes) else 0.0
        compared.append((lost_s, poll["at_risk_s"]))
    too_low = [
        f"reported {reported_s:.1f} s, but a disaster would have lost {lost_s:.1f} s of writes"
        for lost_s, reported_s in sorted(compared, reverse=True)
        if reported_s < lost_s - slack * _ACCURACY_S
    ]
    worst = max((pair for pair in compared if pair[1] < UNKNOWN_S), default=None)
    note = "the largest proven loss was {:.1f} s, and {:.1f} s were reported then".format(*worst) if worst else ""
    return judge(rule, len(compared), too_low, note=note)


def _is_backed_up(op: Op, history: History) -> bool:
    """Whether this is an acknowledged write that backups contain. With etcd, they contain only the objects."""
    is_object = op.part == PLAIN and op.value is not None
    return op.outcome == "ok" and (is_object or (op.kind == "put" and history.header.store == "embedded"))


def failover_findings(history: History, ops: Sequence[Op], marks: Sequence[Mark], slack: float) -> list[Finding]:
    """Compare the reported pause of the trial's last fail-over with the gap between acknowledged writes.

    Return nothing if there was no fail-over. With etcd, a change of the leading replica pauses no writes.
    """
    election = _last_election(history.marks, marks[-1].at_ns)
    if history.header.store != "embedded" or election is None or election[1].at_ns < marks[0].at_ns:
        return []
    lost, change = election
    acks_ns = sorted(op.return_ns for op in ops if op.kind in WRITES and op.outcome == "ok")
    gaps = [Window(*ends) for ends in pairwise(acks_ns)]
    near = [gap for gap in gaps if gap.begin_ns <= change.at_ns and lost.at_ns <= gap.end_ns + slack * _OBSERVED_NS]
    polls = [mark.detail for mark in marks if mark.name == MONITORED and mark.at_ns >= change.at_ns + _SCRAPED_NS]
    if not (near and polls):
        return []
    rule = "the reported pause of the fail-over agrees with the clients' pause"
    pause = max(near, key=lambda gap: gap.seconds)
    leader = change.detail["leader"]
    reported_s = polls[-1]["failover_s"]
    if reported_s is None:
        if any(leader in mark.detail["victims"] for mark in marks if mark.name == "fault"):
            return [Finding(rule, Verdict.PASS, 0, note=f"not judged: {leader} was a victim, and reported none")]
        return [judge(rule, 1, [f"clients paused for {pause.seconds:.2f} s, but {leader} reported no pause"])]
    # Clients see gaps without a fail-over too, at a low rate or on a slow disk.
    before = Window(max(marks[0].at_ns, pause.begin_ns - 1_000_000_000), pause.begin_ns)
    allowed_s = longest_gap(acks_ns, before).seconds + pause.stalled_s(history.stalls)
    allowed_s += slack * (_ACCURACY_S + _PAUSE_SHARE * pause.seconds)
    said = f"{leader} reported {reported_s:.2f} s, and clients paused for {pause.seconds:.2f} s"
    if abs(reported_s - pause.seconds) > allowed_s:
        return [judge(rule, 1, [f"{said}; they may differ by {allowed_s:.2f} s"])]
    return [judge(rule, 1, [], note=said)]


def _last_election(marks: Sequence[Mark], until_ns: int) -> tuple[Mark, Mark] | None:
    """Return the first observation without the old leader, and the first one with the new leader."""
    election = None
    term = None
    lost = None
    for mark in (one for one in marks if one.name == "seen" and one.at_ns <= until_ns):
        if not mark.detail.get("leader"):
            lost = lost or mark
            continue
        if term not in (None, mark.detail["term"]):
            election = (lost or mark, mark)
        term = mark.detail["term"]
        lost = None
    return election
