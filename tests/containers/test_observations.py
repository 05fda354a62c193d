"""Containers observe the same on the default runtime as on containerd, except for the documented differences.

The run on containerd proves that the expected answers are its answers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.containers.actions import ACTIONS, QUICK_ACTIONS
from tests.containers.differences import DIFFERENCES
from tests.containers.observations import END, SCENES
from tests.containers.setups import SETUPS, ObservedCluster, started

pytestmark = pytest.mark.timeout(600)
EXTENTS = ["quick", pytest.param("rest", marks=pytest.mark.long)]


@pytest.fixture(
    scope="module", params=[pytest.param(one, marks=[pytest.mark.long] * (one != "subordinate")) for one in SETUPS]
)
def cluster(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[ObservedCluster]:
    with started(tmp_path_factory.mktemp(request.param), request.param) as made:
        yield made


def undocumented(setup: str, expected: Mapping[str, str], answers: Mapping[str, str]) -> list[str]:
    """Describe the answers that are neither containerd's nor a documented difference."""
    allowed = {name: answer for one in DIFFERENCES if setup in one.setups for name, answer in one.answers.items()}
    return [
        f"{name}: {answers.get(name)!r}, but containerd answers {wanted!r}"
        for name, wanted in expected.items()
        if answers.get(name) != wanted and not (name in allowed and re.fullmatch(allowed[name], answers[name]))
    ]


@pytest.mark.needs("kubectl", "kubernetes-client")
@pytest.mark.needs("newuidmap", "uidmap")
@pytest.mark.parametrize("extent", EXTENTS)
def test_containers_observe_the_same_as_on_containerd(cluster: ObservedCluster, extent: str) -> None:
    scenes = [one for one in SCENES if one.quick == (extent == "quick")]
    cluster.create(*(one.pod() for one in scenes))
    expected, answers = {}, {}
    for scene in scenes:
        expected |= scene.expected()
        answers |= scene.answers(cluster.log(scene.name, END))
    for action, wanted in ACTIONS.items():
        if (action in QUICK_ACTIONS) == (extent == "quick"):
            expected |= {f"{action.__name__}/{name}": answer for name, answer in wanted.items()}
            answers |= {f"{action.__name__}/{name}": answer for name, answer in action(cluster).items()}
    found = undocumented(cluster.setup, expected, answers)
    assert not found, "\n".join(found)


def test_each_difference_is_a_row_of_the_documented_table() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/runtimes.md").read_text()
    table = page.partition("### Differences from containerd")[2].partition("\n#")[0]
    rows = {line.split("|")[1].strip() for line in table.splitlines() if line.startswith("|")}
    assert {one.row for one in DIFFERENCES} <= rows
