"""The rules for plain clients pass and fail on histories in which the answer is known."""

import pytest

from chaos.history import CacheSeen, Header, History, Mark, Op
from chaos.judge.availability import Window
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Verdict
from chaos.judge.plain import PlainResults

S = 1_000_000_000
STOP = {"fault": "stop", "victims": ["r1"]}
ISOLATION = {"fault": "partition", "victims": ["r1"], "params": {"others": "replicas"}}


def history_of(*, failed=(), delayed=(), steps=()):
    """One write in each of 30 seconds. The cache of r1 gets the ``delayed`` ones only with the next other one."""
    history = History(Header("run", "", "", []))
    history.caches += [CacheSeen(0, "r1", "list", 0), CacheSeen(1, "r1", "open", 0)]
    for n in range(1, 31):
        history.ops.append(Op(n, f"p{n}", "api", "", "grpc", n * S, n * S, "ok", "v", n, part="plain"))
        at = next(later for later in range(n, 32) if later not in delayed)
        history.caches.append(CacheSeen(at * S + n, "r1", "event", n))
    history.ops += [Op(0, "f", "api", "", client, at * S, at * S + 1, "fail", part="plain") for client, at in failed]
    history.caches += [CacheSeen(int(at * S), "r1", step, revision) for at, step, revision in steps]
    history.caches.sort(key=lambda one: one.at_ns)
    return history


def failures(history, fault):
    """The fault lasts from second 10 to 25."""
    marks = [Mark("e", 1, "fault", 10 * S, {"id": 1, **fault}), Mark("e", 1, "healed", 25 * S, {"id": 1})]
    findings, _ = PlainResults(history).of_trial(history.ops, marks, Window(0, 31 * S), TrialBudgets())
    return [one.rule for one in findings if one.verdict is not Verdict.PASS]


@pytest.mark.parametrize(
    ("fault", "client", "at_s", "is_allowed"),
    [
        (STOP, "grpc", 11, False),
        ({"fault": "member-remove"}, "kubeconfig", 11, False),
        (STOP | {"victims": ["node-1"]}, "kubeconfig", 11, True),
        (STOP | {"quorum_lost": True}, "grpc", 20, True),
        (ISOLATION, "grpc-health", 9, False),
        (ISOLATION, "grpc-health", 15, True),
        (ISOLATION, "grpc-health", 17, False),
        (ISOLATION, "kubeconfig", 17, False),
        (ISOLATION, "grpc", 24, True),
        (ISOLATION, "grpc", 26, False),
    ],
)
def test_a_call_may_fail_only_before_an_unplanned_fault_is_detected(fault, client, at_s, is_allowed):
    assert not failures(history_of(), fault)
    assert (not failures(history_of(failed=[(client, at_s)]), fault)) == is_allowed


def test_a_planned_stop_must_not_break_a_watch():
    history = history_of(steps=[(10.5, "broken", 10), (10.6, "open", 10)])
    assert failures(history, STOP) == ["plain watches ended without an error"]
    assert not failures(history, {"fault": "kill", "victims": ["r1"]})


def test_only_an_open_watch_is_stale():
    behind = range(11, 25)
    assert failures(history_of(delayed=behind), ISOLATION) == ["no open watch lacked a write for more than 5 s"]
    assert not failures(history_of(delayed=behind, steps=[(15, "end", 10), (24.9, "open", 10)]), ISOLATION)
    assert not failures(history_of(delayed=behind), {"fault": "pause", "victims": ["r1"]})


def test_a_write_that_a_resumed_watch_skips_is_found():
    history = history_of()
    assert PlainResults(history).whole_history()[0].verdict is Verdict.PASS
    del history.caches[12]
    assert PlainResults(history).whole_history()[0].violations == (
        "the cache of r1 never got the write of revision 11",
    )
