"""The coincidences that an experiment claims, and the proof for each.

"Killed *while* it binds" is only true for a trial if a pod was being bound at that moment. If an experiment claims a
coincidence (``proves``) and a trial has no proof of it, the trial is INCONCLUSIVE, even if all other rules passed.

Some proofs are observed by the fault or the probe and recorded as marks ``proved``, with the claim and the observation.
An empty observation means that no proof was found. Other proofs are computed from the marks of faults and the
operations in the history.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from chaos.history import WRITES, Mark
from chaos.judge.availability import Timeline, Window
from chaos.judge.findings import Finding, Verdict

__all__ = [
    "BINDS_IN_FLIGHT",
    "CLAIMS",
    "RECEIVED_AT_KILL",
    "SNAPSHOT_AT_KILL",
    "UNSYNCED_TAIL",
    "claim_findings",
    "windows_of",
]

BINDS_IN_FLIGHT: Final = "binds-in-flight"
SNAPSHOT_AT_KILL: Final = "snapshot-cut-at-kill"
RECEIVED_AT_KILL: Final = "snapshot-received-at-kill"
UNSYNCED_TAIL: Final = "unsynced-tail"
_UNDER_LOAD: Final = "load-under-fault"
_OVERLAP: Final = "faults-overlap"
#: Claim -> the condition that must have been true.
CLAIMS: Final[Mapping[str, str]] = {
    BINDS_IN_FLIGHT: "pods without a node when the manager was killed were bound by the next one",
    SNAPSHOT_AT_KILL: "a snapshot was being cut when the replica was killed",
    RECEIVED_AT_KILL: "a snapshot was being received when the replica was killed",
    UNSYNCED_TAIL: "what had been written was not synced when the replica died",
    _UNDER_LOAD: "clients were served while the fault was in force",
    _OVERLAP: "faults were in force at the same time",
}
_ACKS_MIN: Final = 20
_REQUESTS_MIN: Final = 10


def claim_findings(
    claims: Sequence[str], marks: Sequence[Mark], timeline: Timeline, workload: Sequence[str], end_ns: int
) -> list[Finding]:
    """Return one finding for each claim."""
    windows = windows_of(marks, end_ns)
    return [_finding(claim, _proof(claim, marks, windows, timeline, workload)) for claim in claims]


def windows_of(marks: Iterable[Mark], end_ns: int) -> list[Window]:
    """Return the period of each fault, from its injection until it was undone or the trial ended. Preparations do
    not count, because they last for the whole trial."""
    began: dict[str, int] = {}
    found: list[Window] = []
    for mark in marks:
        name = str(mark.detail.get("id"))
        if mark.name == "fault" and not mark.detail.get("prepares"):
            began[name] = mark.at_ns
        elif mark.name == "healed" and name in began:
            found.append(Window(began.pop(name), mark.at_ns))
    return found + [Window(at_ns, end_ns) for at_ns in began.values()]


def _finding(claim: str, proof: str) -> Finding:
    rule = f"proven: {CLAIMS.get(claim, claim)}"
    if proof:
        return Finding(rule, Verdict.PASS, 1, note=proof)
    return Finding(rule, Verdict.INCONCLUSIVE, 0, note="no proof: the fault may have missed the moment")


def _proof(
    claim: str, marks: Sequence[Mark], windows: Sequence[Window], timeline: Timeline, workload: Sequence[str]
) -> str:
    """Return the proof of a claim, or an empty string if there is none."""
    if claim == _UNDER_LOAD:
        return _load(windows, timeline, workload)
    if claim == _OVERLAP:
        pairs = _overlapping(windows)
        return f"{pairs} pairs of {len(windows)}" if pairs else ""
    said = [
        str(mark.detail.get("seen") or "") for mark in marks if mark.name == "proved" and mark.detail["what"] == claim
    ]
    return "; ".join(said) if said and all(said) else ""


def _overlapping(windows: Sequence[Window]) -> int:
    """Return how many pairs of windows overlap."""
    ordered = sorted((window.begin_ns, window.end_ns) for window in windows)
    # Count the later windows that begin before the end of this window.
    return sum(max(0, bisect_left(ordered, (end_ns,)) - n - 1) for n, (_, end_ns) in enumerate(ordered))


def _load(windows: Sequence[Window], timeline: Timeline, workload: Sequence[str]) -> str:
    """Return the largest numbers that any single fault saw: acknowledged writes during the fault, and answered requests
    that were outstanding during it."""
    if not windows:
        return ""
    whole = Window(min(window.begin_ns for window in windows), max(window.end_ns for window in windows))
    ops = [op for op in timeline.touching(whole) if op.outcome == "ok"]
    acked_ns = sorted(op.return_ns for op in ops if op.kind in WRITES)
    asked_ns = sorted(op.call_ns for op in ops if op.kind == "http")
    answered_ns = sorted(op.return_ns for op in ops if op.kind == "http")
    acked = max(bisect_right(acked_ns, w.end_ns) - bisect_left(acked_ns, w.begin_ns) for w in windows)
    requests = max(bisect_right(asked_ns, w.end_ns) - bisect_left(answered_ns, w.begin_ns) for w in windows)
    enough = acked >= _ACKS_MIN and ("http" not in workload or requests >= _REQUESTS_MIN)
    if not {"kv", "txn", "lease", "lock"} & set(workload):
        enough = requests >= _REQUESTS_MIN
    return f"{acked} writes acknowledged and {requests} requests answered during one fault" if enough else ""
