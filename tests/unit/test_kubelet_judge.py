"""The comparison with a kubelet finds planted faults, and its kept differences do not hide them."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.controller_diff.comparison import kept_differences
from tests.kubelet_diff import recorded
from tests.kubelet_diff.comparison import Comparison, NodeDifference, Outcome
from tests.kubelet_diff.containers import Containers
from tests.kubelet_diff.histories import START


def test_the_manual_gives_a_reason_for_exactly_the_kept_differences():
    page = (Path(__file__).parents[2] / "docs/reference/runtimes.md").read_text()
    table = page.partition("### Differences that we keep")[2].partition("\n#")[0]
    kept = {one["name"] for one in kept_differences(NodeDifference.kept_file)}
    assert set(re.findall(r"^\| (.+?) \|", table, re.MULTILINE)[1:]) == kept


@pytest.mark.parametrize("file", sorted(recorded.FOLDER.glob("*.json")), ids=lambda file: file.stem)
def test_a_wrong_value_of_any_fact_is_a_difference(file):
    history, (wanted, *_) = recorded.load(file)
    steps, outcome = history[: history.index(START) + 1], Outcome(history)
    wrong = {key: "wrong" for key in wanted if not key.endswith(" count")}
    Comparison("process").conclude(steps, wanted, wanted | wrong, outcome)
    assert outcome.differences[0].found == [f"{key}=wrong" for key in sorted(wrong)]


@pytest.mark.parametrize(
    ("name", "step", "key", "right", "wrong"),
    [
        ("terminating-pod-with-a-sidecar", 1, "Endpoint pod conditions", "serving:true", "serving:false"),
        ("terminating-pod-with-a-sidecar", 1, "Runs sidecar-1 events", "preStop ", ""),
        ("storage-limit-of-a-sidecar", 1, "Runs sidecar-1 events", "SIGTERM ended", "runs"),
        ("status-of-a-successful-pod", 3, "Status main-1 state", "exitCode:0", "exitCode:137"),
        ("status-of-a-successful-pod", 3, "Pod pod observedGeneration", "2", "1"),
    ],
)
def test_no_kept_difference_hides_a_fault_of_a_later_step(name, step, key, right, wrong):
    history, answers = recorded.load(recorded.FOLDER / f"{name}.json")
    steps, wanted, outcome = history[: history.index(START) + step + 1], answers[step], Outcome(history)
    Comparison("process").conclude(steps, wanted, wanted | {key: wanted[key].replace(right, wrong)}, outcome)
    assert outcome.differences


@pytest.mark.parametrize(
    ("name", "says", "violation"),
    [
        ("main-1", b"", "main-1 was killed without a cause"),
        ("main-1", b'{"signal": 15}\n', "main-1 got a stop signal without a cause"),
        ("init-1", b"", "init-1 runs again after its success"),
    ],
)
async def test_a_needless_restart_breaks_a_rule(name, says, violation):
    containers = Containers([{"container": name}, START])
    for _ in range(2):
        reader = asyncio.StreamReader()
        reader.feed_data(says)
        reader.feed_eof()
        await containers.serve({"container": name, "sees": {}, "born": 0}, reader, Mock())
    assert set(containers.violations) == {violation}


@pytest.mark.parametrize(("reported", "violations"), [(0, []), (137, ["main-1 ended with 0, not with 137"])])
def test_a_lost_exit_code_breaks_a_rule(reported, violations):
    containers = Containers([START])
    containers.runs["main-1"].append(Mock(certain_code=0))
    status = {"name": "main-1", "restartCount": 0, "state": {"terminated": {"exitCode": reported}}}
    containers.check_status(status, status)
    assert containers.violations == violations
