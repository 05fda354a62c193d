"""The probes of experiments, on fakes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from chaoslib.hypothesis import within_tolerance

from chaos.cluster.cluster import TestCluster
from chaos.cluster.observe import ObservedPod
from chaos.cluster.undo import DeviationError
from chaos.run.probes import PROBES, within
from chaos.run.trial import Trial
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import MANAGER_KEY
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.runtime_pb2 import Unknown
from tests.unit.chaos.fakes import JumpingClock, NoSleepClock
from tests.unit.chaos.faults.rig import PODS, cluster


class Answering:
    """Replicas that answer with these (revision, hash) pairs in turn, and then repeat the last one. None: no answer."""

    def __init__(self, **turns: Sequence[tuple[int, str] | None]) -> None:
        self._turns = turns
        self._turn = 0
        self.names = list(turns)

    async def statuses(self) -> dict[str, Any]:
        at, self._turn = self._turn, self._turn + 1
        answers = {name: turns[min(at, len(turns) - 1)] for name, turns in self._turns.items()}
        return {
            name: SimpleNamespace(revision=answer[0], state_hash=answer[1])
            for name, answer in answers.items()
            if answer is not None
        }


@pytest.mark.parametrize(
    ("turns", "agree"),
    [
        ({"r1": [(5, "a")], "r2": [(5, "a")]}, True),
        ({"r1": [(5, "a")], "r2": [(5, "b")]}, False),
        # Under load the replicas never report the same revision at once, but each passes the revisions of the others.
        ({"r1": [(5, "a"), (6, "b")], "r2": [(4, "x"), (5, "a")]}, True),
        ({"r1": [(5, "a"), (6, "b")], "r2": [(4, "x"), (5, "c")]}, False),
        # The replicas had no common revision, or one did not answer, so nothing is known.
        ({"r1": [(5, "a")], "r2": [(4, "x")]}, False),
        ({"r1": [(5, "a")], "r2": [(5, "a")], "r3": [None]}, False),
    ],
)
async def test_states_agree_if_every_replica_was_compared(
    tmp_path: Path, turns: dict[str, list[tuple[int, str] | None]], agree: bool
) -> None:
    on, _ = cluster(tmp_path)
    on.clock = NoSleepClock()
    on.replicas = cast(Any, Answering(**turns))
    assert await PROBES["states_agree"].ask(SimpleNamespace(cluster=on)) is agree


class Offices:
    """A store in which managers were appointed at the revisions ``offices``, and pods were bound at the revisions
    ``bound_at`` (0: never)."""

    def __init__(self, offices: Sequence[int], bound_at: dict[str, int]) -> None:
        self._offices = offices
        self._bound_at = bound_at

    async def get(self, key: bytes) -> kv_pb2.KeyValue:
        assert key == MANAGER_KEY
        return kv_pb2.KeyValue(key=key, mod_revision=self._offices[-1])

    async def range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        earlier = [at for at in self._offices if at <= request.revision]
        return rpc_pb2.RangeResponse(kvs=[kv_pb2.KeyValue(mod_revision=at) for at in earlier[-1:]])

    async def get_prefix(self, prefix: bytes, *, revision: int) -> rpc_pb2.RangeResponse:
        found = rpc_pb2.RangeResponse()
        for name, at in self._bound_at.items():
            pod = Pod()
            pod.metadata.name = name
            pod.spec.nodeName = "node-1" if at and at <= revision else ""
            found.kvs.add(value=b"k8s\0" + Unknown(raw=pod.SerializeToString()).SerializeToString())
        return found


@pytest.mark.parametrize(
    ("offices", "bound_at", "proven"),
    [
        ([40, 60], {"web-0": 30, "web-1": 65}, True),
        # A third manager was appointed since. The manager that followed the killed one counts.
        ([40, 60, 80], {"web-0": 30, "web-1": 65}, True),
        ([40, 60], {"web-0": 30, "web-1": 55}, False),
        ([40], {"web-0": 30, "web-1": 65}, False),
    ],
)
async def test_binds_were_in_flight_if_the_next_manager_found_pods_without_a_node(
    tmp_path: Path, offices: list[int], bound_at: dict[str, int], proven: bool
) -> None:
    on, _ = cluster(tmp_path)
    on.kv = cast(Any, Offices(offices, bound_at))
    trial = Trial(on, cast(Any, None), "mine", 1, SeededRand(1), 6, "run")
    trial.observed["office_at_kill"] = "40"
    assert await PROBES["bound_by_next_manager"].ask(trial) is proven


def trial_on(on: TestCluster) -> Trial:
    trial = Trial(on, cast(Any, None), "mine", 1, SeededRand(1), 6, "run")
    trial.first_fault_s = on.clock.monotonic()
    return trial


class GrowingPods:
    """Pods of which one more has a node at each query, up to ``most``."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._bound = 0

    def views(self) -> list[ObservedPod]:
        self._bound = min(self._bound + 1, self._most)
        return [
            ObservedPod(f"u{n}", f"web-{n}", "node-1" if n < self._bound else "", 0, False, False) for n in range(12)
        ]


async def test_controllers_work_once_all_pods_have_a_node_though_none_is_ready(tmp_path: Path) -> None:
    on, _ = cluster(tmp_path)
    on.clock, on.pods = JumpingClock(), cast(Any, GrowingPods(12))
    trial = trial_on(on)
    assert await PROBES["controllers_work"].ask(trial, times=2) is True
    assert trial.observed["controllers_s"] == pytest.approx(11 * 0.02)
    on.pods = cast(Any, GrowingPods(11))
    with pytest.raises(DeviationError, match="not within 10 s: 12 pods with a node"):
        await PROBES["controllers_work"].ask(trial, times=2)


async def test_a_manager_that_was_replaced_stops_its_work_and_makes_no_pod(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on, _ = cluster(tmp_path)
    on.clock = JumpingClock()
    at_work = iter([{"r1", "r3"}, {"r1"}, {"r3"}])

    async def look(_local: object) -> set[str]:
        return next(at_work, {"r1", "r3"})

    monkeypatch.setattr("chaos.run.manager_probes.active_managers", look)
    assert await PROBES["one_manager_works"].ask(trial_on(on)) is True
    with pytest.raises(DeviationError, match="not within 10 s: only the appointed manager works"):
        await PROBES["one_manager_works"].ask(trial_on(on))
    at_work = iter([{"r3"}])
    views = iter([PODS[:5], PODS])
    monkeypatch.setattr(on.pods, "views", lambda: list(next(views)))
    with pytest.raises(DeviationError, match="unwanted pods were created: web-5"):
        await PROBES["one_manager_works"].ask(trial_on(on))


@pytest.mark.parametrize(
    ("tolerance", "answer", "met"),
    [
        ([3, 5], 4, True),
        ([3, 5], 6, False),
        ([3, 5], "4", False),
        ([3, 5, 7], 4, False),
        ([3, 5, 7], 5, True),
        (4, 4, True),
        ({"type": "range", "range": [3, 5]}, 4, True),
        ({"type": "regex", "pattern": "^r"}, "r1", True),
    ],
)
def test_a_tolerance_means_what_it_does_in_chaos_toolkit(tolerance: Any, answer: Any, met: bool) -> None:
    """Regression: a tolerance of two numbers was treated as a set of values, and not as a range."""
    assert within(answer, tolerance) is met
    # Chaos Toolkit itself fails to compare these types
    if not (isinstance(answer, str) and isinstance(tolerance, list)):
        assert within_tolerance(tolerance, answer) is met
