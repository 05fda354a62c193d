"""The faults of kubelets say what they need, and their probe waits for the whole recovery."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from chaos.cluster import kubelet_machine
from chaos.cluster.undo import DeviationError, FaultError, Undo
from chaos.faults import fault_named, kubelets
from chaos.faults.kubelets import has_moved
from chaos.run.probes import PROBES
from chaos.run.trial import Trial
from controlplane.base.rand import SeededRand
from controlplane.kube.kinds import info_of
from controlplane.kube.volumes import SELECTED_NODE
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolumeClaim, Pod
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.chaos.faults.objects_support import rig


@pytest.mark.parametrize("name", ["kubelet-add", "kubelet-kill", "kubelet-cut-off"])
def test_a_cluster_without_hosts_cannot_have_kubelets(tmp_path: Path, name: str) -> None:
    assert "netns" in (fault_named(name).missing(rig(tmp_path)[0]) or "")


def test_a_machine_cannot_be_in_a_directory_that_it_replaces() -> None:
    assert "must be outside" in (kubelet_machine.missing(Path("/var/lib/cluster")) or "")


@pytest.mark.parametrize(
    ("first_is_ready", "pods", "moved"),
    [
        ("True", {"kubelet-2": "True"}, True),
        ("Unknown", {"kubelet-2": "True"}, False),
        ("True", {"kubelet-2": "False"}, False),
        ("True", {"kubelet-1": "True"}, False),
        ("True", {"kubelet-1": "False", "kubelet-2": "True"}, False),
    ],
)
async def test_a_pod_has_moved_when_the_old_one_is_gone(first_is_ready: str, pods: dict[str, str], moved: bool) -> None:
    def ready(status: str) -> Any:
        return {"conditions": [{"type": "Ready", "status": status}]}

    class FakeApi:
        async def get(self, *_: Any) -> Node:
            return Node(status=ready(first_is_ready))

        async def list(self, *_: Any, **_options: Any) -> Any:
            return SimpleNamespace(items=[Pod(spec={"nodeName": on}, status=ready(said)) for on, said in pods.items()])

    assert await has_moved(FakeApi()) is moved  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("given_up_s", "replaced_s", "deviation"),
    [
        (45, 50, ""),
        (12, 50, "given up after 12 s"),
        (999, 999, "not within 180 s: kubelet-1 is no longer Ready"),
        (45, 999, "not within 180 s: the replacement is Ready"),
    ],
)
async def test_a_pod_must_be_replaced_neither_early_nor_never(given_up_s: int, replaced_s: int, deviation: str) -> None:
    clock = JumpingClock()
    began_s = clock.monotonic()

    def ready(holds: bool) -> Any:
        return {"conditions": [{"type": "Ready", "status": str(holds)}]}

    class FakeApi:
        async def get(self, *_: Any) -> Node:
            return Node(status=ready(clock.monotonic() - began_s < given_up_s))

        async def list(self, *_: Any, **_options: Any) -> Any:
            status = ready(clock.monotonic() - began_s >= replaced_s)
            return SimpleNamespace(items=[Pod(spec={"nodeName": "kubelet-2"}, status=status)])

    cluster: Any = SimpleNamespace(clock=clock, client=FakeApi(), patiently=lambda call: call(), say=print)
    trial = Trial(cluster, cluster, "kubelet-kill", 1, SeededRand(1), wanted=0, by="test", last_fault_s=began_s)
    if deviation:
        with pytest.raises(DeviationError, match=deviation):
            await PROBES["kubelet_pod_replaced"].ask(trial)
    else:
        await PROBES["kubelet_pod_replaced"].ask(trial)
        assert trial.observed["replaced_s"] == pytest.approx(replaced_s, abs=1)


HOST_PATH = {"nodeName": "kubelet-2", "volumes": [{"volumeSource": {"hostPath": {"path": "/var/db"}}}]}


@pytest.mark.parametrize(
    ("found", "stays"),
    [
        (PersistentVolumeClaim(metadata={"name": "db", "annotations": {SELECTED_NODE: "kubelet-2"}}), True),
        (Pod(metadata={"name": "db"}, spec=HOST_PATH), True),
        (Pod(metadata={"ownerReferences": [{"kind": "DaemonSet"}]}, spec=HOST_PATH), False),
        (Pod(spec={"nodeName": "kubelet-2"}), False),
    ],
)
async def test_healing_keeps_a_machine_until_it_has_no_volume(tmp_path: Path, monkeypatch, found, stays) -> None:
    """Regression: the files of the user's pods were deleted with the machine."""

    async def listed(kind: Any, field_selector: str = "", **selectors: str) -> Any:
        is_wanted = kind == info_of(type(found)).as_type and "kubelet-1" not in field_selector and not selectors
        return SimpleNamespace(items=objects if is_wanted else [])

    (cluster, _, api), objects, halted = rig(tmp_path), [found], set()
    monkeypatch.setattr(api, "list", listed)
    monkeypatch.setattr(api, "delete", AsyncMock())
    monkeypatch.setattr(kubelets, "_machine", lambda _, name: SimpleNamespace(halt=lambda: halted.add(name)))
    if stays:
        with pytest.raises(FaultError, match=r"kubelet-2 stays, because .*db.*qd chaos heal"):
            await fault_named("kubelet-add").undo(cluster, Undo("kubelet-add", {}))
        assert "kubelet-2" not in halted
        objects.clear()
    await fault_named("kubelet-add").undo(cluster, Undo("kubelet-add", {}))
    assert halted == {"kubelet-1", "kubelet-2"}
