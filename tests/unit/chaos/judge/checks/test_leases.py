"""Leases and locks: the checker finds leases that end early, late or in parts, and two holders of a lock. It accepts
correct histories, also after a change of leader."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.history import History, LockHold, Mark
from chaos.judge.findings import Verdict
from tests.unit.chaos.judge.checks.contests import BASE, SECOND, Contest, broken, findings

EARLY = "leases: none ends early"
LATE = "leases: none outlives its time"
ONCE = "leases: all keys go in one revision"
LOCK = "locks: one holder at a time, by fencing token"
AGAIN = "locks: somebody holds each again after a restore"


def leased(*, lives_s: float = 2.3, renew: bool = True, new_term: bool = False, together: bool = True) -> Contest:
    made = Contest()
    made.lease_op("grant", 7)
    for key in ("l1", "l2"):
        made.put(key, key, part="lease", lease=7)
    if renew:
        made.wait(1.0)
        made.lease_op("keepalive", 7)
    if new_term:
        made.term += 1
        made.put("other", "x")
    made.wait(lives_s)
    if together:
        made.expire("l1", "l2")
    else:
        made.expire("l1")
        made.expire("l2")
    made.wait(1.0)
    made.progress()
    return made


def test_a_lease_that_ends_in_its_time_passes() -> None:
    found = findings(leased().history())
    assert broken(leased().history()) == set()
    assert [found[rule].checked for rule in (EARLY, LATE, ONCE)] == [2, 2, 1]


def test_an_early_end_is_caught() -> None:
    assert broken(leased(lives_s=1.8).history()) == {EARLY}


def test_a_renewal_counts_from_when_it_was_sent() -> None:
    made = leased(lives_s=1.97)
    assert broken(made.history()) == {EARLY}
    made = leased(lives_s=1.999)
    assert broken(made.history()) == set()


def test_a_renewal_whose_answer_came_after_the_end_promised_nothing_before() -> None:
    made = leased(lives_s=2.3, renew=False)
    answered_late = made.ops[0].call_ns + int(2.2e9)
    made.ops.append(
        replace(made.ops[0], id=99, kind="keepalive", call_ns=answered_late, return_ns=answered_late + int(9e9))
    )
    assert EARLY not in broken(made.history())


def test_a_lease_cut_short_by_a_change_of_leader_is_caught() -> None:
    assert broken(leased(lives_s=1.5, new_term=True).history()) == {EARLY}
    found = findings(leased(lives_s=2.3, new_term=True).history())
    assert found[EARLY].note == "2 over a change of leader"


def test_a_late_end_is_caught() -> None:
    assert broken(leased(lives_s=8.0).history()) == {LATE}


def test_a_change_of_leader_or_an_outage_lets_it_begin_anew() -> None:
    assert broken(leased(lives_s=6.9, new_term=True).history()) == set()
    made = leased(lives_s=8.0)
    made.wait(1.0)
    # the first acknowledged write since the lease was attached: the store was unavailable meanwhile
    made.put("other", "x")
    assert broken(made.history()) == set()


def test_a_lease_that_never_ends_is_caught() -> None:
    made = Contest()
    made.lease_op("grant", 7)
    made.put("l1", "l1", part="lease", lease=7)
    for _ in range(20):
        made.wait(0.5)
        made.put("other", f"{len(made.ops)}")
    assert broken(made.history()) == {LATE}


def test_a_lease_still_in_its_time_at_the_end_is_not_judged() -> None:
    made = Contest()
    made.lease_op("grant", 7)
    made.put("l1", "l1", part="lease", lease=7)
    made.wait(1.0)
    assert broken(made.history()) == set()


def test_keys_that_go_one_after_the_other_are_caught() -> None:
    assert broken(leased(together=False).history()) == {ONCE}


def test_a_revoked_lease_may_end_at_once() -> None:
    made = leased(lives_s=0.1)
    revoked = next(op for op in made.ops if op.kind == "keepalive")
    made.ops.append(replace(revoked, id=99, kind="revoke", call_ns=revoked.return_ns + 1))
    assert broken(made.history()) == set()


# -- locks ------------------------------------------------------------------------------------------------------------


def take(made: Contest, who: str) -> int:
    op = made.txn([("lock", "create", 0)], [("put", "lock", who, "7")], part="lock")
    return op.revision if op.succeeded else 0


def write(made: Contest, token: int, value: str, **more: Any) -> bool | None:
    return made.txn([("lock", "create", token)], [("put", "res", value)], part="lock", **more).succeeded


def locked() -> tuple[Contest, int, int]:
    """Locks with successive holders. The first holder's lease expired while the holder was stalled."""
    made = Contest()
    first = take(made, "k1")
    assert write(made, first, "1:a")
    assert take(made, "k2") == 0
    made.expire("lock")
    second = take(made, "k2")
    assert write(made, second, "2:a")
    assert write(made, first, "1:b") is False
    assert write(made, second, "2:b")
    made.holds = [
        LockHold("k1", f"{BASE}lock", first, 7, 100, 900), LockHold("k2", f"{BASE}lock", second, 8, 500, 1000),
    ]  # fmt: skip
    return made, first, second


def test_a_stalled_holder_that_is_refused_is_no_fault_and_is_counted() -> None:
    made, *_ = locked()
    assert broken(made.history()) == set()
    assert findings(made.history())[LOCK].note == "1 times two believed to hold it, 1 late writes refused"


def test_a_write_of_a_holder_that_has_lost_the_lock_is_caught() -> None:
    made, *_ = locked()
    history = made.history()
    late = next(op for op in history.ops if op.then and op.then[0][2] == "1:b")
    history.ops = [replace(op, succeeded=True, results=(None,)) if op.id == late.id else op for op in history.ops]
    assert LOCK in broken(history)


def test_two_holders_at_once_are_caught() -> None:
    made, first, _ = locked()
    made._apply({f"{BASE}res": "1:c"})
    made._done(
        "txn", "res", "ok", "lock", succeeded=True, compares=[(f"{BASE}lock", "create", first)],
        then=[("put", f"{BASE}res", "1:c")], results=[None],
    )  # fmt: skip
    assert LOCK in broken(made.history())


def test_a_lock_taken_while_another_holds_it_is_caught() -> None:
    made, *_ = locked()
    made._apply({f"{BASE}lock": "k3"})
    made._done(
        "txn", "lock", "ok", "lock", succeeded=True, compares=[(f"{BASE}lock", "create", 0)],
        then=[("put", f"{BASE}lock", "k3", "7")], results=[None],
    )  # fmt: skip
    assert "shared keys: compares are judged by the state they met" in broken(made.history())


def after_a_restore(*held_s: float, outage: bool = False) -> History:
    """Thirty seconds of load after a restore. The lock is held for a second from each of these times."""
    made = Contest()
    restored_ns = made.now_ns
    for step in range(60):
        made.lease_op("grant", 7)
        made.ops[-1] = replace(made.ops[-1], part="lock")
        if not (outage and 4 < step < 56):
            made.put("other", str(step))
        made.wait(0.48)
    starts_ns = [restored_ns + int(at_s * SECOND) for at_s in (-2, *held_s)]
    made.holds = [LockHold("q1", "queue", 1, 7, at_ns, at_ns + SECOND) for at_ns in starts_ns]
    history = made.history()
    history.marks = [restored_mark(restored_ns, 5, 10)]
    return history


def restored_mark(at_ns: int, snapshot_revision: int, revision: int) -> Mark:
    detail = {"snapshot_revision": snapshot_revision, "revision": revision, "snapshot_began_ns": 0}
    return Mark(act="live-restore", n=1, name="restored", at_ns=at_ns, detail=detail)


@pytest.mark.parametrize(
    ("held_s", "verdict"),
    [((3, 12, 21), Verdict.PASS), ((), Verdict.FAIL), ((1,), Verdict.FAIL), ((12, 21), Verdict.FAIL)],
    ids=["again and again", "never", "only once", "too late"],
)
def test_a_lock_must_keep_finding_holders_after_a_restore(held_s: tuple[float, ...], verdict: Verdict) -> None:
    assert findings(after_a_restore(*held_s))[AGAIN].verdict is verdict


def test_a_lock_needs_no_holder_during_an_outage_or_after_the_next_fault() -> None:
    assert AGAIN not in broken(after_a_restore(outage=True))
    history = after_a_restore(1)
    history.marks.append(Mark(act="live-restore", n=1, name="fault", at_ns=5 * SECOND, detail={}))
    assert findings(history)[AGAIN].verdict is Verdict.PASS


@pytest.mark.parametrize("is_lost", [True, False])
def test_an_earlier_token_may_write_again_only_if_a_restore_has_removed_the_later_writes(is_lost: bool) -> None:
    made, first, second = locked()
    saved = first + 1 if is_lost else made.revision
    made.revision += 100
    restored = restored_mark(made.now_ns, saved, made.revision)
    made.rows[f"{BASE}lock"] = replace(made.rows[f"{BASE}lock"], create_revision=first)
    assert write(made, first, "1:c")
    history = made.history()
    history.marks = [restored]
    assert any(f"under {second}" in text for text in findings(history)[LOCK].violations) is not is_lost
