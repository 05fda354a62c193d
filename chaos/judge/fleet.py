"""The rules for a fleet. They are the same for all faults, so they can judge trials that no person has written.

1. Outside clients are served again soon after a fault begins or ends.
2. No acknowledged row is lost. ``checks`` judges the writes to the store.
3. ``qd status`` blames the machines that a fault has hit and no others, and names the cause.

The probe ``fleet_whole`` checks the fourth rule: afterwards, the cluster becomes whole by itself.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from chaos.history import Mark, Op, Stalled
from chaos.judge.availability import Window
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, judge, speed_goal
from chaos.judge.stalls import doubted, spoiled_by_stall

__all__ = ["API", "FLEET", "FORBIDDEN", "ROWS", "ROWS_MACHINE", "fleet_findings"]

FLEET: Final = "fleet"
#: The names of two clients, and the machine with the only pod of the rows.
API, ROWS, ROWS_MACHINE = "API", "rows", "m1"
#: The client whose request succeeds if a NetworkPolicy keeps it from that pod.
FORBIDDEN: Final = "NetworkPolicy"
_NETWORK: Final = "unreachable|cannot reach|cannot connect|network fails|packets"
#: A healthy cluster can do without these frames for a while, so their loss need not be reported.
_DISPENSABLE: Final = frozenset({"udp", "icmp", "arp", "election"})
#: A fault must have lasted for this share of the budget before ``qd status`` is asked about it.
_ASKED_AFTER: Final = 0.5


@dataclass(frozen=True, slots=True)
class _Fault:
    kind: str
    params: Mapping[str, Any]
    victims: Sequence[str]
    says: str
    active: Window

    @property
    def is_hang(self) -> bool:
        return self.kind in ("bad-disk", "bad-process") and self.params.get("state") in (None, "hung", "slow", "frozen")

    @property
    def harms_rows(self) -> bool:
        """Whether no machine may be able to reach a ready pod of the rows. A bad link between two machines leaves the
        third one."""
        spares_pods = self.kind == "lose-settings" or self.params.get("process") in ("manager", "ingress")
        spares_pods |= self.params.get("frames") in ("udp", "icmp", "election")
        return ROWS_MACHINE in self.victims and not spares_pods and self.params.get("peer") not in ("next", "previous")

    @property
    def cause(self) -> str:
        """A regular expression for the cause. Empty if nothing stays broken, because the machine repairs it."""
        process, frames = self.params.get("process", "all"), self.params.get("frames")
        match self.kind:
            case "bad-disk":
                return "[Dd]isk"
            case "bad-link" if frames == "large":
                return "MTU"
            case "bad-link" | "link-down" | "machine-partition" if frames not in _DISPENSABLE:
                return _NETWORK
            case "pull-plug":
                return "power"
            case "bad-process" if self.is_hang and process not in ("manager", "ingress"):
                return "hangs"
            case "bad-process" if process in ("all", "command"):
                return "does not run"
        return ""

    def excuses(self, served_s: float, hung_s: float) -> Iterator[Window]:
        """Yield the times in which clients need not be served."""
        begin_ns, end_ns = self.active.begin_ns, self.active.end_ns
        yield Window(begin_ns, begin_ns + int(1e9 * (hung_s if self.is_hang else served_s)))
        # Each outage of a flapping link is a fault of its own, but the cluster must stop using the link after two.
        again = [begin_ns + int(2e9 * self.params["flap_s"])] if self.params.get("flap_s") else []
        yield from (Window(at_ns, at_ns + int(1e9 * served_s)) for at_ns in (*again, end_ns))


def fleet_findings(
    ops: Sequence[Op], marks: Sequence[Mark], end_ns: int, budgets: TrialBudgets, stalls: Sequence[Stalled]
) -> list[Finding]:
    """Check the rules for one trial."""
    ends = {mark.detail.get("id"): mark.at_ns for mark in marks if mark.name == "healing"}
    faults = [
        _Fault(
            str(mark.detail.get("fault")), mark.detail.get("params") or {}, mark.detail.get("victims") or (),
            str(mark.detail.get("says")), Window(mark.at_ns, ends.get(mark.detail.get("id"), end_ns)),
        )
        for mark in marks
        if mark.name == "fault"
    ]  # fmt: skip
    findings = [_rows(mark) for mark in marks if mark.name == "rows"]
    if faults and budgets.served_s is not None:
        period = Window(faults[0].active.begin_ns, end_ns)
        sent = [op for op in ops if op.part == FLEET and period.holds(op.call_ns)]
        findings.append(_served(sent, faults, budgets.served_s, budgets.served_hung_s or budgets.served_s, stalls))
    if budgets.diagnosed_s is not None:
        findings += [_diagnosed(mark, faults, budgets.diagnosed_s) for mark in marks if mark.name == "status"]
    return findings


def _rows(mark: Mark) -> Finding:
    acknowledged, lost = int(mark.detail.get("acknowledged", 0)), mark.detail.get("lost")
    return judge("no acknowledged row was lost", acknowledged, [f"{lost} rows are missing"] if lost else [])


def _served(
    ops: Sequence[Op], faults: Sequence[_Fault], served_s: float, hung_s: float, stalls: Sequence[Stalled]
) -> Finding:
    excuses = [window for fault in faults for window in fault.excuses(served_s, hung_s)]
    clients = {op.key for op in ops} - ({ROWS, FORBIDDEN} if any(fault.harms_rows for fault in faults) else set())
    broken, is_explained, has_failures, longest_s = [], True, False, 0.0
    for client in sorted(clients):
        own = [op for op in ops if op.key == client]
        answers_ns = sorted([faults[0].active.begin_ns, *(op.return_ns for op in own if op.outcome == "ok")])
        gap = max((Window(*pair) for pair in pairwise(answers_ns)), key=lambda one: one.seconds, default=Window(0, 0))
        longest_s = max(longest_s, gap.seconds)
        if late := [op for op in own if op.outcome != "ok" and not any(window.touches(op) for window in excuses)]:
            times_s = [(op.call_ns - faults[0].active.begin_ns) / 1e9 for op in late]
            reason, _ = Counter(op.error for op in late).most_common(1)[0]
            when = f"sent {min(times_s):.1f} to {max(times_s):.1f} s after the first fault"
            broken.append(f"{client}: {len(late)} requests failed, {when} ({reason})")
            has_failures = True
            is_explained &= all(spoiled_by_stall(op, stalls) for op in late)
        elif gap.seconds > served_s and not any(window.holds(gap.end_ns) for window in excuses):
            broken.append(f"{client}: no answer for {gap.seconds:.1f} s")
            is_explained &= gap.seconds - gap.stalled_s(stalls) <= served_s
    rule = f"outside clients were served again within {served_s:g} s, or {hung_s:g} s after a hang"
    found = judge(rule, len(ops), broken, note=f"longest gap {longest_s:.2f} s")
    return doubted(speed_goal(found, happened=bool(ops) and not has_failures), is_explained)


def _diagnosed(mark: Mark, faults: Sequence[_Fault], within_s: float) -> Finding:
    """Judge one answer of ``qd status``. Its texts lack the remedies, which name many possible causes."""
    asked_ns, problems = int(mark.detail.get("asked_ns", 0)), [str(one) for one in mark.detail.get("problems") or ()]
    victims = [victim for fault in faults if fault.active.begin_ns < mark.at_ns for victim in fault.victims]
    broken = [f"no fault explains {text!r}" for text in problems if not _names(_subject(text), victims)]
    # Of several faults of one machine, one may hide the others.
    lasting = [fault for fault in faults if fault.cause and fault.active.holds(asked_ns)]
    is_named = any(_names(text, one.victims) and re.search(one.cause, text) for one in lasting for text in problems)
    late = []
    if lasting and asked_ns - lasting[0].active.begin_ns >= 1e9 * _ASKED_AFTER * within_s:
        if not is_named:
            broken.append(f"{lasting[0].says}, but the problems were: {' | '.join(problems) or 'none'}")
        elif (took_s := (mark.at_ns - lasting[0].active.begin_ns) / 1e9) > within_s:
            late.append(f"the answer came {took_s:.1f} s after the fault")
    rule = f"qd status named the machine and the cause within {within_s:g} s, and nothing else"
    return speed_goal(judge(rule, 1, [*broken, *late]), happened=not broken)


def _subject(problem: str) -> str:
    """Return the heading of a problem if it has one, or else its whole text."""
    return problem.partition(":")[0] if problem.startswith(("Node ", "Replica ")) else problem


def _names(text: str, machines: Sequence[str]) -> bool:
    return not set(re.findall(r"\w+", text)).isdisjoint(machines)
