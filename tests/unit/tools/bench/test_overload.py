"""The rules, the observations and the control groups of `make overload`."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.tidy.sources import ROOT
from tools.bench.overload.quotas import Quotas
from tools.bench.overload.troubles import Troubles
from tools.bench.overload.verdict import OverloadTrial, Trigger, Trouble, judge


@pytest.mark.parametrize(
    ("trigger", "calm_s", "troubles", "summary"),
    [
        (Trigger.KILL, 30, [Trouble.ELECTION, Trouble.MANAGER, Trouble.SESSION], "safety PASS, speed PASS"),
        (Trigger.RESTART, 31, [Trouble.ELECTION], "safety PASS, speed FAIL"),
        (Trigger.KILL, None, [], "safety FAIL, speed FAIL"),
        (Trigger.KILL, 1, [Trouble.ELECTION] * 2, "safety FAIL, speed PASS"),
        (Trigger.SQUEEZE, 1, [Trouble.ELECTION], "safety FAIL, speed PASS"),
        (Trigger.SQUEEZE, 1, [Trouble.NODE], "safety FAIL, speed PASS"),
        (Trigger.ROLLOUT, 1, [Trouble.LOST_POD], "safety FAIL, speed PASS"),
        (Trigger.DELETE, 1, [Trouble.EXIT], "safety FAIL, speed PASS"),
        (Trigger.DELETE, 1, [Trouble.TRACEBACK], "safety FAIL, speed PASS"),
    ],
)
def test_the_worst_trial_decides(trigger: Trigger, calm_s: float | None, troubles: list[Trouble], summary: str) -> None:
    good = OverloadTrial(trigger, 5, 1, Counter())
    passed, lines = judge([good, OverloadTrial(trigger, 5, calm_s, Counter(troubles)), good])
    assert lines[-1] == summary
    assert passed == ("FAIL" not in summary)


def test_only_new_lines_of_a_log_count(tmp_path: Path) -> None:
    log = tmp_path / "r1.log"
    log.write_text("event=elected name=r1 term=1\n")
    troubles = Troubles([log])
    with log.open("a") as file:
        file.write("event=elected name=r1 term=2\n8e9e05c5 became leader at term 3\nsession ended endpoint=a\n")
    assert troubles.so_far() == {Trouble.ELECTION: 2, Trouble.SESSION: 1}
    assert troubles.so_far() == {Trouble.ELECTION: 2, Trouble.SESSION: 1}


@pytest.mark.parametrize(
    ("folder", "message"),
    [
        ("controlplane/raft", '"event=elected '),
        ("controlplane/replica", '"event=manager_appointed '),
        ("node/link", '"session ended '),
    ],
)
def test_the_counted_messages_are_still_logged(folder: str, message: str) -> None:
    """Otherwise the experiment would pass without seeing anything."""
    assert any(message in path.read_text() for path in (ROOT / folder).glob("*.py"))


def test_a_suspect_node_counts_as_marked_but_a_joining_node_does_not() -> None:
    troubles = Troubles([])
    for ready, suspect in (("False", "False"), ("True", "False"), ("True", "True"), ("Unknown", "True")):
        conditions = [{"type": "Ready", "status": ready}, {"type": "Suspect", "status": suspect}]
        troubles.node_changed("MODIFIED", {"metadata": {"name": "n"}, "status": {"conditions": conditions}})
    assert troubles.so_far() == {Trouble.NODE: 1}
    assert not troubles.healthy_nodes


@pytest.mark.parametrize(
    ("cores", "version_1", "version_2"),
    [(0.1, "2000 20000", "2000 20000"), (0.02, "1000 50000", "1000 50000"), (None, "-1 20000", "max 20000")],
)
def test_a_quota_is_never_below_the_kernels_minimum(
    tmp_path: Path, cores: float | None, version_1: str, version_2: str
) -> None:
    Quotas(tmp_path, ["one"], unified=False).limit("one", cores)
    Quotas(tmp_path, ["two"], unified=True).limit("two", cores)
    assert " ".join((tmp_path / "one" / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period")) == version_1
    assert (tmp_path / "two" / "cpu.max").read_text() == version_2
