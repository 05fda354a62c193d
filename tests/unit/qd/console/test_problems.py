"""The list of problems agrees with the writes and the processes that the page shows."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from controlplane.diagnosis.cluster import LocalFacts
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import of_nodes
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.console.problems import WorkloadProblems, problems_view
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import FakeReplicas

REPLICAS = ("r1", "r2", "r3")
LOST_NODE = WorkloadProblems([*of_nodes([node("node-1", ready=False)])])


def problems(up: tuple[str, ...], processes: dict[str, str] | None, **state: Any) -> list[str]:
    replicas = FakeReplicas()
    replicas.answer(*up)
    local = None if processes is None else LocalFacts(processes)
    found = problems_view(replicas.latest if up else (), "r1" if len(up) > 1 else None, LOST_NODE, local, **state)
    return [row["text"] for row in found["rows"]]


@pytest.mark.parametrize("up", [("r1",), ("r1", "r2")])
def test_the_advice_for_a_local_process_fits_its_state(up: tuple[str, ...]) -> None:
    """Regression: a replica that was starting needed `qd member remove`."""
    for r3, agent in product(("runs", "stopped"), repeat=2):
        states = {"r1": "runs", "r2": "runs", "r3": r3, "node-1": agent}
        found = problems(up, states)
        for name in ("r3", "node-1"):
            (text,) = [text for text in found if name in text]
            assert ("may still be starting" if states[name] == "runs" else f"`qd local start {name}`") in text
        assert not [text for text in found if "qd member remove" in text or "qd delete node" in text]


def test_answered_writes_prove_a_majority() -> None:
    assert "no majority" in problems(("r1",), None)[0]
    found = problems(("r1",), None, serves=True)
    assert [text.partition(":")[0] for text in found] == ["Replica r2", "Replica r3", "Node node-1"]
    assert "majority" not in " ".join(found)


def test_answered_writes_do_not_prove_that_a_replica_is_elected_on_etcd() -> None:
    status = StatusResponse(name="r1", store_members=[{"endpoint": "e1", "reachable": True}])
    (row,) = problems_view([ReplicaAnswer("r1", status)], None, WorkloadProblems(), None, serves=True)["rows"]
    assert row["text"].startswith("no replica is elected")


def test_a_stopped_local_cluster_is_the_first_problem() -> None:
    """Regression: after `qd local down`, the first advice was `qd delete node`."""
    stopped = dict.fromkeys((*REPLICAS, "node-1"), "stopped")
    for is_current in (True, False):
        found = problems((), stopped, is_current=is_current)
        assert found[0] == "Local cluster: stopped. Run `qd local up`"
        assert "qd delete node" not in " ".join(found)


def test_outdated_objects_give_no_advice() -> None:
    assert "qd delete node" in problems((), None)[0]
    assert problems((), None, is_current=False) == ["Node node-1: NotReady"]
