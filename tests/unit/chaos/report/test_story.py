"""The demo's screen tells what the history recorded, whatever the verdict is."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest

from chaos.history import History
from chaos.judge.verdict import judge_history
from chaos.report.story import render_story
from chaos.report.text import render_checks
from tests.unit.chaos.judge.autoscaling_support import SMALL, surge
from tests.unit.chaos.judge.verdict_support import OBSERVED, UNTOUCHED
from tests.unit.chaos.stories import SECOND, Story, change_row

FAULTS: Mapping[str, Sequence[Mapping[str, Any]]] = {
    "leader-kill": [{"fault": "kill", "victims": ["r3"]}],
    "node-kill": [{"fault": "node-death", "victims": ["node-7"]}],
    "scaling": [{"fault": "node-add", "params": {"count": 2}}, {"fault": "scale", "params": {"times": 5}}],
    "disaster": [{"fault": "lose-control-plane"}],
}


def begin(made: Story, act: str) -> None:
    made.mark("begin", act)
    made.steady()
    for fault in FAULTS[act]:
        made.mark("fault", act, says=f"the fault of {act}", **fault)


def play(made: Story, act: str, *, pause_s: float = 0.0, attempts: Sequence[int] = (), **observed: object) -> Story:
    """Add a whole trial. ``attempts`` has the failed attempts of further requests."""
    begin(made, act)
    made.now_ns += int(pause_s * SECOND)
    for failed in attempts:
        made.http(attempts_failed=failed)
    if act == "disaster":
        made.snapshot_then(lost=4)
    made.mark("recovered", act)
    made.steady()
    made.mark("observed", act, **{**UNTOUCHED, **OBSERVED[act], **observed})
    return made


def whole_run() -> Story:
    made = Story()
    for act in FAULTS:
        play(made, act, first_write_s=1.2)
    return made


def screen(history: History, planned: Sequence[str] = tuple(FAULTS), **left_out: str) -> str:
    return render_story(judge_history(history), history, planned, left_out)


def told(history: History, planned: Sequence[str] = tuple(FAULTS), **left_out: str) -> str:
    """Return the screen as one line, so that line breaks do not matter."""
    return " ".join(screen(history, planned, **left_out).split())


def test_each_promise_has_its_actions_requests_and_figures() -> None:
    assert screen(whole_run().history()) == (
        """\
1. No downtime: PASS
   Done:    Killed the leader of the control plane (r3). Killed node-7 with its 2 pods.
   Users:   None of 120 requests failed. The slowest answer took 0.01 s.
   Figures: With the leader killed, writes paused for at most 0.03 s.
            The lost pods were Ready on other nodes after 2.5 s.

2. Scaling: PASS
   Done:    By hand, added 2 nodes and asked for 5 times the pods.
   Users:   None of 60 requests failed. The slowest answer took 0.01 s.
   Figures: Scaled by hand, 30 pods were Ready after 4.0 s.

3. Disaster recovery: PASS
   Done:    Saved a snapshot. Killed every replica, and deleted their data. Restored the snapshot.
   Users:   None of 60 requests failed. The slowest answer took 0.01 s.
   Figures: The control plane took writes again 1.2 s after the loss.
            The restore dropped 4 writes made after the snapshot; all 240 others were read back.

38 of 38 checks passed (safety PASS, speed PASS). --verbose (make demo VERBOSE=1) lists them.
verdict: PASS"""
    )


def test_failed_and_retried_requests_are_counted_and_the_failed_check_is_shown() -> None:
    text = told(play(Story(), "node-kill", attempts=(1, 1, 2)).history(), ["node-kill"])
    assert "1. No downtime: FAIL" in text
    assert "1 of 63 requests failed. 2 needed a retry." in text
    assert "FAIL node-kill: no request failed after one retry (63 checked)" in text
    assert text.endswith("verdict: FAIL")


def test_a_missed_target_is_shown_only_among_the_single_checks() -> None:
    history = play(Story(), "leader-kill", pause_s=0.5).history()
    text = told(history, ["leader-kill"])
    assert "1. No downtime: PASS" in text
    assert "writes paused for at most 0.53 s." in text
    assert "target" not in text
    assert "A missed target does not change the verdict." in render_checks(judge_history(history))


@pytest.mark.parametrize(("pause_s", "verbose", "is_told"), [(0.5, False, False), (0.5, True, True), (3, False, True)])
def test_a_client_stall_is_shown_only_if_verbose_or_the_trial_did_not_pass(
    pause_s: float, verbose: bool, is_told: bool
) -> None:
    history = play(Story(), "leader-kill", pause_s=pause_s).history()
    report = judge_history(history)
    (trial,) = report.trials
    trial = replace(trial, served=replace(trial.served, write_gap_stalled_s=pause_s))
    text = render_story(replace(report, trials=[trial]), history, ["leader-kill"], {}, verbose=verbose)
    assert ("clients stood still" in " ".join(text.split())) == is_told


def test_a_lost_write_leaves_no_promise_with_a_pass() -> None:
    history = whole_run().history()
    change_row(history, history.of_kind("put")[3].key)
    text = told(history)
    assert ": PASS" not in text
    assert "FAIL no acknowledged write lost" in text
    assert "were read back" not in text


def test_a_run_that_ended_early_shows_only_its_played_trials() -> None:
    made = Story()
    begin(made, "leader-kill")
    made.steady()
    made.mark("deviated", "leader-kill", what="the method", text="no other leader")
    text = told(made.history())
    assert "1. No downtime: FAIL" in text
    assert "The run ended before node-kill." in text
    assert "2. Scaling: not tested" in text
    assert "3. Disaster recovery: not tested" in text
    assert "the method: no other leader" in text


def test_a_promise_is_inconclusive_if_one_of_its_experiments_was_not_played() -> None:
    assert "1. No downtime: INCONCLUSIVE" in told(play(Story(), "leader-kill").history())


def test_a_trial_without_a_fault_claims_no_step_and_no_figure() -> None:
    made = Story()
    made.mark("begin", "disaster")
    made.steady()
    made.mark("deviated", "disaster", what="steady state", when="before", text="no answer")
    text = told(made.history(), ["disaster"])
    assert "3. Disaster recovery: INCONCLUSIVE Done: Injected no fault in disaster." in text
    assert "Figures" not in text


def test_a_fault_without_an_effect_is_not_claimed() -> None:
    made = play(Story(), "leader-kill")
    made.mark("healed", "leader-kill", proof={"bit": False})
    text = told(made.history(), ["leader-kill"])
    assert "INCONCLUSIVE Done: Tried leader-kill (the fault of leader-kill), but saw no effect" in text
    assert "Figures" not in text


def test_a_restore_that_did_not_happen_is_not_claimed() -> None:
    for mark, expected in (("deviated", "The restore did not finish"), ("impossible", "Could not finish disaster")):
        made = Story()
        begin(made, "disaster")
        made.mark(mark, "disaster")
        text = told(made.history(), ["disaster"])
        assert expected in text
        assert "Restored the snapshot" not in text
        assert "Figures" not in text


def test_an_experiment_that_was_left_out_is_named_with_the_reason() -> None:
    assert "Note: Left out autoscaling: no provider." in told(whole_run().history(), autoscaling="no provider")


def test_the_story_has_the_rates_sizes_and_latency_of_autoscaling() -> None:
    text = told(surge(), ["autoscaling"])
    assert "Raised the requests from 10 to 50 per second, then lowered them to 10. Meanwhile killed the leader" in text
    assert "pods went 3 → 10 → 3 and nodes 2 → 3 → 2" in text
    assert "peaked at 3.0 s, and recovered 12 s after the rise" in text
    assert "The slowest answer took 3.00 s." in text


def test_the_story_says_that_a_cluster_did_not_grow() -> None:
    history = surge(sizes={4: SMALL}, took_s=lambda at_s: 9.0 if at_s > 12 else 0.2, fails=lambda at_s: at_s >= 44)
    text = told(history, ["autoscaling"])
    assert "2. Scaling: FAIL" in text
    assert "10 of 1,270 requests failed" in text
    assert "pods went 3 → 3 → 3 and nodes 2 → 2 → 2" in text
    assert "did not recover" in text


def test_a_fault_that_was_cut_off_by_an_error_is_not_claimed() -> None:
    """The mark of a fault precedes its injection, so it does not prove that the nodes joined."""
    made = Story()
    made.mark("begin", "scaling")
    made.steady()
    made.mark("fault", "scaling", says="node-4, node-5 join", **FAULTS["scaling"][0])
    made.mark("deviated", "scaling", what="the method", text="node-4 has exited")
    assert "Done: By hand, tried to add 2 nodes." in told(made.history(), ["scaling"])
