"""Faults that change API objects undo their changes in reverse order. The disaster fault destroys data only after all
replicas are dead."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self, cast

import pytest

from chaos import releases
from chaos.cluster.cluster import TestCluster
from chaos.cluster.observe import ObservedPod
from chaos.cluster.undo import DeviationError, FaultError, Injection
from chaos.faults import fault_named, members
from chaos.faults.objects import ADDED_TO
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.faults.damage import SNAPSHOT_DIR, SNAPSHOT_SUFFIX
from tests.fakes import api as real_api
from tests.unit.chaos.fakes import NoSleepClock
from tests.unit.chaos.faults.objects_support import FakeApi, rig
from tests.unit.chaos.faults.rig import PODS, cluster

RAND = SeededRand(1)


async def undo(on: TestCluster, injection: Injection) -> None:
    for step in reversed(injection.undo):
        await fault_named(step.fault).undo(on, step)


async def test_growth_is_taken_back_to_what_was_wanted_at_the_beginning(tmp_path: Path) -> None:
    on, _, api = rig(tmp_path)
    grown = [fault_named("scale").plan(on, (), {"times": times}, RAND) for times in (3, 5)]
    for injection in grown:
        await fault_named("scale").inject(on, injection)
    for injection in reversed(grown):
        await undo(on, injection)
    assert api.asked == ["18 pods", "30 pods", "6 pods", "6 pods"]
    assert fault_named("scale").plan(on, (), {"replicas": 2}, RAND).excused == ("*",)
    assert fault_named("scale").plan(on, (), {"replicas": 9}, RAND).excused == ()


async def test_nodes_that_joined_leave_again_also_if_they_never_did_join(tmp_path: Path) -> None:
    """Regression: a definite "not found" was treated like a missing answer, and the request was repeated for half a
    minute."""
    on, cluster, _ = rig(tmp_path)
    injection = fault_named("node-add").plan(on, (), {"count": 2}, RAND)
    assert injection.victims == ("node-4", "node-5")
    await undo(on, injection)
    assert cluster.calls == []
    await fault_named("node-add").inject(on, injection)
    await undo(on, injection)
    assert cluster.calls == ["add node-4", "add node-5", "stop node-5", "remove node-5", "stop node-4", "remove node-4"]


async def test_a_drained_node_is_uncordoned(tmp_path: Path) -> None:
    on, _, api = rig(tmp_path)
    injection = fault_named("drain").plan(on, ["node-1"], {}, RAND)
    assert injection.excused == ("node-1",)
    assert "with 2 pods" in injection.says
    await undo(on, injection)
    assert api.asked == ["node-1 unschedulable: None"]


async def test_the_disaster_wants_a_snapshot_and_kills_all_before_it_destroys_any(tmp_path: Path) -> None:
    on, cluster, _ = rig(tmp_path)
    names = ["r1", "r2", "r3"]
    with pytest.raises(ConfigError, match="snapshot_save"):
        fault_named("lose-control-plane").plan(on, names, {}, RAND)
    on.snapshot = tmp_path / "x.qdsnap"
    injection = fault_named("lose-control-plane").plan(on, names, {}, RAND)
    assert injection.quorum_lost
    await fault_named("lose-control-plane").inject(on, injection)
    assert cluster.calls == [f"SIGKILL {name}" for name in names] + [f"destroy {name}" for name in names]
    with pytest.raises(FaultError, match="is missing"):
        await undo(on, injection)


async def test_a_lost_disk_is_undone_by_the_member_that_was(tmp_path: Path) -> None:
    on, cluster, _ = rig(tmp_path, member_ids={"r1": 11, "r2": 22, "r3": 33})
    injection = fault_named("member-replace").plan(on, ["r3"], {}, RAND)
    assert injection.undo[0].args == {"replace": "r3", "old_id": 33}
    await fault_named("member-replace").inject(on, injection)
    assert cluster.calls == ["SIGKILL r3", "destroy r3"]
    with pytest.raises(ConfigError, match="must be one replica"):
        fault_named("member-replace").plan(on, ["r1", "r3"], {}, RAND)


async def test_leadership_is_moved_by_who_leads_to_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    on, local, _ = rig(tmp_path, member_ids={"r1": 11, "r2": 22, "r3": 33})
    fault = fault_named("move-leader")

    class Members:
        async def move_leader(self, member_id: int) -> None:
            local.calls.append(f"move to {member_id}")
            if member_id == 11:
                raise StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")

        async def __aenter__(self) -> Self:
            return self

        async def __aexit__(self, *exc_info: object) -> None:
            pass

    monkeypatch.setattr(members, "_members", lambda cluster: Members())
    injection = fault.plan(on, ["r2"], {}, RAND)
    assert (injection.undo, injection.says) == ((), "r2, the leader of term 4, hands over leadership")
    await fault.inject(on, injection)
    await fault.inject(on, fault.plan(on, ["r2"], {"to": "r3"}, RAND))
    assert local.calls == ["move to 0", "move to 33"]
    with pytest.raises(FaultError, match="r2 did not hand over leadership: etcdserver: request timed out"):
        await fault.inject(on, fault.plan(on, ["r2"], {"to": "r1"}, RAND))
    for targets, params, why in (
        (["r1"], {}, "r1 is not the leader; r2 is"),
        (["r2"], {"to": "r2"}, "is already the leader"),
        (["r2"], {"to": "r9"}, "'r9' is not a replica"),
        (["r2", "r3"], {}, "must be one replica"),
    ):
        with pytest.raises(ConfigError, match=why):
            fault.plan(on, targets, params, RAND)


async def test_a_rolling_restart_waits_while_another_fault_has_the_quorum_at_its_edge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on, local, _ = rig(tmp_path)
    on.replicas = cast(Any, Serving())
    injection = fault_named("rolling-restart").plan(on, ["r1", "r3"], {}, RAND)
    down = iter(["", "r2", "r2", ""])
    whole = on.seen

    async def look(self: TestCluster) -> Any:
        active = next(down)
        local.calls.append(f"down: {active}")
        return replace(whole, down=frozenset({active} - {""}))

    monkeypatch.setattr(TestCluster, "look", look)
    on.clock = NoSleepClock()
    await fault_named("rolling-restart").inject(on, injection)
    assert local.calls == [
        "down: ", "stop r1", "start r1", "down: r2", "down: r2", "down: ", "stop r3", "start r3",
    ]  # fmt: skip


async def test_a_rolling_restart_puts_a_release_in_place_and_upgrades_it_when_undone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on, local, _ = rig(tmp_path)
    on.replicas = cast(Any, Serving())
    seen = on.seen

    async def look(self: TestCluster) -> Any:
        return seen

    monkeypatch.setattr(TestCluster, "look", look)
    monkeypatch.setattr("chaos.releases.source_of", lambda version, into: into)
    fault = fault_named("rolling-restart")
    with pytest.raises(ConfigError, match="mixes only with"):
        fault.plan(on, ["r1", "r3"], {"release": "0.8.0"}, RAND)
    injection = fault.plan(on, ["r1", "r3"], {"release": "newest"}, RAND)
    await fault.inject(on, injection)
    source = tmp_path / "chaos" / "releases" / releases.newest()
    assert local.sources == {"r1": source, "r3": source}
    local.calls.clear()
    for undo in injection.undo:
        await fault.undo(on, undo)
    assert (local.sources, local.calls) == ({}, ["stop r1", "start r1", "stop r3", "start r3"])


async def test_a_rolling_restart_of_agents_waits_for_the_pods_that_went_with_the_last_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: on a busy machine, two restarts in a row left the Service without an endpoint."""
    on, local, _ = rig(tmp_path)
    injection = fault_named("rolling-restart").plan(on, ["node-1", "node-2"], {}, RAND)
    ready = iter([6, 3, 5, 6])

    class Replaced:
        def ready(self) -> list[ObservedPod]:
            count = next(ready)
            local.calls.append(f"{count} Ready")
            return list(PODS[:count])

        async def until(self, done: Callable[[], bool], timeout_s: float) -> float | None:
            while not done():
                pass
            return 0.0

    async def serves(cluster: TestCluster, name: str) -> bool:
        return True

    monkeypatch.setattr("chaos.faults.members._agent_serves", serves)
    on.pods = cast(Any, Replaced())
    await fault_named("rolling-restart").inject(on, injection)
    assert local.calls == [
        "6 Ready", "SIGKILL node-1", "start node-1", "3 Ready", "5 Ready", "6 Ready", "SIGKILL node-2", "start node-2",
    ]  # fmt: skip


async def test_a_rolling_restart_of_agents_ends_if_the_pods_do_not_come_back(tmp_path: Path) -> None:
    on, cluster, _ = rig(tmp_path)

    class Never:
        async def until(self, done: Callable[[], bool], timeout_s: float) -> float | None:
            return None

    on.pods = cast(Any, Never())
    injection = fault_named("rolling-restart").plan(on, ["node-1"], {}, RAND)
    with pytest.raises(DeviationError, match=r"node-1 is not restarted, because fewer than 6 pods were Ready"):
        await fault_named("rolling-restart").inject(on, injection)
    assert cluster.calls == []


class Serving:
    """Replicas that are ready."""

    async def status(self, name: str) -> Any:
        return SimpleNamespace(ready=True, leader="r2")


def test_a_rolling_restart_takes_the_leader_last(tmp_path: Path) -> None:
    on, _, _ = rig(tmp_path)
    assert fault_named("rolling-restart").plan(on, ["r1", "r2", "r3"], {}, RAND).victims == ("r1", "r3", "r2")


async def test_a_pod_that_joins_runs_where_the_workload_does(tmp_path: Path) -> None:
    """Regression: the pod's second container ran a command of the host, which nodes that run images refuse."""
    created: list[Pod] = []

    class Api(FakeApi):
        async def get(self, _kind: Any, _name: str, *, namespace: str = "") -> Deployment:
            workload = Deployment()
            workload.spec.template.spec.containers.add(name="web", image="localhost/busybox:1")
            return workload

        async def create(self, pod: Pod) -> None:
            created.append(pod)

    on, _ = cluster(tmp_path, client=Api(), wanted=6)
    fault = fault_named("pod-add")
    await fault.inject(on, fault.plan(on, (), {"name": PODS[0].name}, RAND))
    assert [one.image for one in created[0].spec.containers] == ["localhost/busybox:1"] * 2


@pytest.mark.quick
@pytest.mark.parametrize("is_added", [False, True])
async def test_the_undo_of_an_added_pod_deletes_no_other_pod_of_that_name(tmp_path: Path, is_added: bool) -> None:
    api = real_api.FakeApi()
    on, _ = cluster(tmp_path, client=api, wanted=6)
    injection = fault_named("pod-add").plan(on, (), {"name": "a"}, RAND)
    workload = injection.args["workload"]
    annotations = {ADDED_TO: workload} if is_added else {}
    api.put(Pod(metadata={"name": "a", "namespace": workload.partition("/")[0], "annotations": annotations}))
    await undo(on, injection)
    assert (api.all(Pod) == []) == is_added


@pytest.mark.quick
@pytest.mark.parametrize("name", ["tear", "flip"])
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_the_undo_of_a_damaged_snapshot_does_not_overwrite_its_successor(
    tmp_path: Path, name: str, is_replaced: bool
) -> None:
    on, local = cluster(tmp_path)
    snapshot = local.replica_dir("r1") / SNAPSHOT_DIR / f"1{SNAPSHOT_SUFFIX}"
    snapshot.parent.mkdir(parents=True)
    (tmp_path / "chaos").mkdir(exist_ok=True)
    snapshot.write_bytes(b"aaaa")
    injection = fault_named(name).plan(on, ["r1"], {"where": "snapshot"}, RAND)
    await fault_named(name).inject(on, injection)
    if is_replaced:
        snapshot.rename(tmp_path / "damaged")
        snapshot.write_bytes(b"bbbb")
    await undo(on, injection)
    assert snapshot.read_bytes() == (b"bbbb" if is_replaced else b"aaaa")
