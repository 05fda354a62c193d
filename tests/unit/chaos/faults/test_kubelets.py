"""The faults of kubelets say what they need, and their probe waits for the whole recovery."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.cluster import kubelet_machine
from chaos.faults import fault_named
from chaos.faults.kubelets import has_moved
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.chaos.faults.test_objects import rig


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
