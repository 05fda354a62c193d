"""Checks leases and locks. A lease must not end early, must not end much too late, and must delete all its keys at
once.

The time to live of a lease counts from the moment at which the client *sent* the request. No replica can have started
counting earlier. The deletion of a key is known from the first watcher that received it, which is never before the
deletion itself. So an end that looks early was really early, and an end that looks late gets some tolerance for the
delivery.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final

from chaos.history import WRITES, History, LockHold, Op
from chaos.judge.checks.log import KeyLog, Lineage, operation_name
from chaos.judge.findings import Finding, judge

__all__ = ["LATE_S", "check_leases", "check_locks"]

#: Largest assumed difference in speed between the clocks of replicas and the recorder.
_CLOCK_RATE: Final = 0.002
#: Tolerance for the time from the end of a lease to its log entry, and from there to the watcher. A leader change and
#: an outage are not included: after both, leases start again with their full time.
LATE_S: Final = 5.0
#: A gap of this length without acknowledged writes counts as an outage, in which no lease can expire either.
_OUTAGE_NS: Final = 1_000_000_000


@dataclass(slots=True)
class _Life:
    lease: int
    ttl_s: int
    #: (sent, answered) of the grant and of every successful renewal.
    promises: list[tuple[int, int]]
    #: Latest time at which the lease may have been renewed.
    renewed_ns: int
    revoked: list[Op] = field(default_factory=list)
    #: Key -> revision at which it was attached.
    keys: dict[str, int] = field(default_factory=dict)


def check_leases(log: KeyLog) -> list[Finding]:
    """Check all leases. Return nothing if there are none."""
    lives = _lives(log.history)
    if not lives:
        return []
    judged = _Leases(log, lives)
    return [judged.never_early(), judged.not_late(), judged.at_once()]


def _lives(history: History) -> list[_Life]:
    lives: dict[int, _Life] = {}
    for op in sorted(history.ops, key=lambda op: op.call_ns):
        if not op.lease:
            continue
        if op.kind == "grant" and op.outcome == "ok":
            lives[op.lease] = _Life(op.lease, op.ttl_s, [(op.call_ns, op.return_ns)], op.return_ns)
        elif (life := lives.get(op.lease)) is None:
            continue
        elif op.kind == "keepalive":
            if op.outcome == "ok" and op.ttl_s:
                life.promises.append((op.call_ns, op.return_ns))
            if op.outcome == "info" or op.ttl_s:
                life.renewed_ns = max(life.renewed_ns, op.return_ns)
        elif op.kind == "revoke" and op.outcome != "fail":
            life.revoked.append(op)
        elif op.kind == "put" and op.outcome == "ok":
            life.keys[op.key] = op.revision
    return list(lives.values())


class _Leases:
    """All leases, and the times at which their keys were seen to be deleted."""

    def __init__(self, log: KeyLog, lives: Sequence[_Life]) -> None:
        history = log.history
        went: defaultdict[str, dict[int, int]] = defaultdict(dict)
        for told in history.told:
            for change in told.changes:
                if change.value is None:
                    seen = went[change.key]
                    at = change.mod_revision
                    seen[at] = min(seen.get(at, told.received_ns), told.received_ns)
        self._went = went
        restored = [mark.at_ns for mark in history.marks if mark.name == "restored"]
        # The fate of leases that were lost by a restore is unknown.
        self._lives = [life for life in lives if not any(self._crosses(life, at_ns) for at_ns in restored)]
        self._changes = leader_changes(history.ops)
        self._resets = sorted([*((at, at) for at in self._changes), *_outages(history.ops)])
        #: For each reset, the latest end of all resets up to it.
        self._over = list(accumulate((end_ns for _, end_ns in self._resets), max))
        ends = [listing.at_ns for listing in history.listings if listing.reason == "shared"]
        self._end_ns = max(ends, default=0)

    def _gone(self, life: _Life) -> list[tuple[str, int, int]]:
        """Return (key, revision, time of the event) for each deleted key of the lease."""
        found = []
        for key, put in life.keys.items():
            later = [(revision, at_ns) for revision, at_ns in self._went[key].items() if revision > put]
            if later:
                found.append((key, *min(later)))
        return found

    def _crosses(self, life: _Life, at_ns: int) -> bool:
        gone = self._gone(life)
        return life.promises[0][0] < at_ns and (len(gone) < len(life.keys) or any(told > at_ns for *_, told in gone))

    def never_early(self) -> Finding:
        checked = through = 0
        broken = []
        for life in self._lives:
            for key, revision, told_ns in self._gone(life):
                if any(op.call_ns <= told_ns for op in life.revoked):
                    continue
                checked += 1
                told_of = [sent for sent, answered in life.promises if answered <= told_ns]
                sent_ns = max(told_of, default=life.promises[0][0])
                due_ns = sent_ns + life.ttl_s * (1 - _CLOCK_RATE) * 1e9
                through += bisect_right(self._changes, sent_ns) < bisect_left(self._changes, told_ns)
                if told_ns < due_ns:
                    broken.append(
                        f"lease {life.lease:x}: {key} went at revision {revision}, {(due_ns - told_ns) / 1e9:.3f} s "
                        f"before its {life.ttl_s} s were over"
                    )
        note = f"{through} over a change of leader" if through else ""
        return judge("leases: none ends early", checked, broken, note=note)

    def not_late(self) -> Finding:
        checked = 0
        broken = []
        worst_s = 0.0
        for life in self._lives:
            if not life.keys or not self._end_ns:
                continue
            due_ns = self._due_ns(life)
            gone = self._gone(life)
            told = {key: told_ns for key, _, told_ns in gone}
            for key in life.keys:
                at_ns = told.get(key, self._end_ns)
                if key not in told and due_ns >= self._end_ns:
                    continue  # the run ended before the lease had to expire
                checked += 1
                worst_s = max(worst_s, (at_ns - life.renewed_ns) / 1e9 - life.ttl_s)
                if at_ns > due_ns:
                    what = "went" if key in told else "was still there"
                    broken.append(
                        f"lease {life.lease:x}: {key} {what} {(at_ns - life.renewed_ns) / 1e9:.3f} s after the last "
                        f"renewal, for {life.ttl_s} s"
                    )
        note = f"latest {max(0.0, worst_s):.2f} s after its time" if checked else ""
        return judge("leases: none outlives its time", checked, broken, note=note)

    def _due_ns(self, life: _Life) -> int:
        """Return the latest time at which a watcher must have received the deletion of the keys."""
        ttl_ns = int(life.ttl_s * (1 + _CLOCK_RATE) * 1e9)
        slack_ns = int(LATE_S * 1e9)
        due_ns = life.renewed_ns + ttl_ns
        # A reset that ended before the last renewal has no effect.
        for n in range(bisect_left(self._over, life.renewed_ns), len(self._resets)):
            begin_ns, end_ns = self._resets[n]
            if begin_ns > due_ns + slack_ns:
                break
            due_ns = max(due_ns, end_ns + ttl_ns)
        return due_ns + slack_ns

    def at_once(self) -> Finding:
        checked = 0
        broken = []
        for life in self._lives:
            gone = self._gone(life)
            revisions = {revision for _, revision, _ in gone}
            if len(gone) < 2:
                continue
            checked += 1
            if len(revisions) > 1:
                broken.append(f"lease {life.lease:x}: its keys went at revisions {sorted(revisions)}")
        return judge("leases: all keys go in one revision", checked, broken)


def leader_changes(ops: Iterable[Op]) -> list[int]:
    """Return the times, in ns, at which an answer first showed each new term."""
    changes: list[int] = []
    term = 0
    for op in sorted((op for op in ops if op.term), key=lambda op: op.return_ns):
        if op.term > term:
            if term:
                changes.append(op.return_ns)
            term = op.term
    return changes


def _outages(ops: Iterable[Op]) -> Iterable[tuple[int, int]]:
    acked = sorted(op.return_ns for op in ops if op.kind in WRITES and op.outcome == "ok")
    for before, after in pairwise(acked):
        if after - before > _OUTAGE_NS:
            yield before, after


# -- locks -------------------------------------------------------------------------------------------------------------
# A lock has one holder at a time. Holders are distinguished by fencing tokens, which are the create revisions of the
# lock key. Two clients may both believe for a moment that they hold the lock, for example if one was stalled and its
# lease expired. This is counted, but it is not a violation. It is a violation if a write with an old token succeeds
# after a write of the next holder, unless a restore has removed that write.


def check_locks(log: KeyLog) -> list[Finding]:
    """Check all locks. Return nothing if there are none."""
    fenced = [op for op in log.answered if op.part == "lock" and op.compares and op.compares[0][1:2] == ("create",)]
    writes = [op for op in fenced if op.compares[0][2]]
    if not fenced and not log.history.holds:
        return []
    broken = [*_in_turn([op for op in writes if op.succeeded], log.lineage), *_held(log, writes)]
    refused = sum(1 for op in writes if not op.succeeded)
    note = f"{_overlaps(log.history.holds)} times two believed to hold it, {refused} late writes refused"
    exclusive = judge("locks: one holder at a time, by fencing token", len(writes), broken, note=note)
    return [exclusive, _held_after_restores(log.history)] if log.lineage.restores else [exclusive]


def _held_after_restores(history: History) -> Finding:
    """Check that each lock keeps finding holders after a restore, until the next fault or the end of the load.

    A lock may stay without a holder while the leases of restored keys expire, and then the lease of one more client.
    An outage and a change of leader start that time again.
    """
    grants = [op for op in history.ops if op.part == "lock" and op.kind == "grant"]
    limit_ns = (2 * max((op.ttl_s for op in grants), default=0) + LATE_S) * 1e9
    load_end_ns = max((op.call_ns for op in grants), default=0)
    faults_ns = [mark.at_ns for mark in history.marks if mark.name == "fault"]
    resets = [*((at, at) for at in leader_changes(history.ops)), *_outages(history.ops)]
    checked = 0
    broken = []
    for restore in (mark for mark in history.marks if mark.name == "restored"):
        end_ns = min([load_end_ns, *(at for at in faults_ns if at > restore.at_ns)])
        for lock in sorted({hold.key for hold in history.holds}):
            held = [(hold.from_ns, hold.until_ns) for hold in history.holds if hold.key == lock]
            free_ns = _longest_outside([*held, *resets], restore.at_ns, end_ns)
            checked += free_ns > limit_ns or any(restore.at_ns < from_ns < end_ns for from_ns, _ in held)
            if free_ns > limit_ns:
                broken.append(
                    f"nobody held {lock} for {free_ns / 1e9:.1f} s after the restore to revision "
                    f"{restore.detail['revision']}"
                )
    return judge("locks: somebody holds each again after a restore", checked, broken, at_least=0)


def _longest_outside(spans: Iterable[tuple[int, int]], begin_ns: int, end_ns: int) -> int:
    """Return the length of the longest part of a period that none of the spans touches."""
    longest_ns = 0
    free_from_ns = begin_ns
    for from_ns, until_ns in sorted([*spans, (end_ns, end_ns)]):
        longest_ns = max(longest_ns, min(from_ns, end_ns) - free_from_ns)
        free_from_ns = max(free_from_ns, until_ns)
    return longest_ns


def _in_turn(writes: list[Op], lineage: Lineage) -> list[str]:
    """Check that tokens never decrease: a client that has lost the lock must not write any more."""
    broken = []
    accepted: defaultdict[str, list[Op]] = defaultdict(list)
    for op in sorted(writes, key=lambda op: op.revision):
        earlier = accepted[op.compares[0][0]]
        while earlier and not lineage.holds(op.revision, earlier[-1].revision):
            earlier.pop()
        before = earlier[-1] if earlier else None
        if before is not None and int(op.compares[0][2]) < int(before.compares[0][2]):
            broken.append(
                f"{operation_name(op)} wrote at revision {op.revision} under token {op.compares[0][2]}, after "
                f"{operation_name(before)} under {before.compares[0][2]}"
            )
        else:
            earlier.append(op)
    return broken


def _held(log: KeyLog, writes: list[Op]) -> list[str]:
    """Check that each write succeeded exactly while its token was that of the lock."""
    broken = []
    for op in writes:
        lock, _, token = op.compares[0]
        if not log.certain(lock, op.revision) or not op.succeeded:
            continue
        state = log.before(lock, op.revision)
        if state.create_revision != token:
            holder = f"that of token {state.create_revision}" if state.create_revision else "free"
            broken.append(
                f"{operation_name(op)} wrote at revision {op.revision} under token {token}; the lock was {holder}"
            )
    return broken


def _overlaps(holds: list[LockHold]) -> int:
    by_time = sorted(holds, key=lambda hold: (hold.key, hold.from_ns))
    return sum(1 for first, then in pairwise(by_time) if first.key == then.key and then.from_ns < first.until_ns)
