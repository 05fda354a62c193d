"""The fault ``autoscaled-app``: where it is refused, and what undoing it restores."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.undo import ImpossibleError
from chaos.faults import REGISTRY
from chaos.faults.autoscaling import why_not
from chaos.workload.demand_app import LABELS, NAMESPACE
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.local.cluster import LocalCluster
from controlplane.local.spec import plan
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.fakes.api import FakeApi
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.chaos.faults.rig import cluster

FAULT = REGISTRY["autoscaled-app"]
SETTINGS = b"# my own comment\r\ninstances: cluster.json\r\nnodes: {min: 1, max: 9}\r\n"
KEEP, OURS = "cluster-autoscaler.kubernetes.io/scale-down-disabled", "quarterdeck.dev/kept-by-chaos"


class InstantApi(FakeApi):
    """An API in which a deleted object is gone at once, and annotations can be patched."""

    async def patch(self, kind: Any, name: str, patch: Any, **_: Any) -> Any:
        obj = await self.get(kind, name)
        for key, value in patch["metadata"]["annotations"].items():
            obj.metadata.annotations[key] = value or ""
            if value is None:
                del obj.metadata.annotations[key]
        return self.put(obj)

    async def delete(self, kind: Any, name: str, **_: Any) -> Any:
        await self.get(kind, name)
        self.remove(kind, name)


def local_cluster(root: Path, settings: bytes = SETTINGS, **wanted: Any) -> LocalCluster:
    local = LocalCluster.create(root, plan(**{"replicas": 3, "nodes": 2, "port_base": 15_000, **wanted}))
    (root / "cloud.yaml").write_bytes(settings)
    return local


def rig(root: Path) -> tuple[TestCluster, FakeApi]:
    api = InstantApi()
    return replace(cluster(root, client=api)[0], local=local_cluster(root), clock=JumpingClock()), api


@pytest.mark.parametrize(
    ("wanted", "settings", "reason"),
    [
        ({"hosts": "netns"}, SETTINGS, "a replica cannot start nodes"),
        ({"nodes": 0}, SETTINGS, "needs a node"),
        ({"hosts": "links", "nodes": 19}, SETTINGS, "at most 20 nodes"),
        ({}, b"region: here\n", "instances: cluster.json"),
        ({}, b"nodes: [", "cloud.yaml"),
    ],
)
def test_a_cluster_that_cannot_add_nodes_is_refused(
    tmp_path: Path, wanted: dict[str, Any], settings: bytes, reason: str
) -> None:
    assert reason in str(why_not(local_cluster(tmp_path, settings, **wanted)))


@pytest.mark.parametrize(("given", "meant"), [("on", "on"), ("off", "off"), (True, "on"), (False, "off")])
def test_the_switch_accepts_words_and_the_booleans_of_yaml(tmp_path: Path, given: object, meant: str) -> None:
    assert FAULT.plan(rig(tmp_path)[0], [], {"autoscaler": given}, SeededRand(1)).args["autoscaler"] == meant


def test_a_mistyped_switch_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="autoscaler is 'of': must be one of on, off"):
        FAULT.plan(rig(tmp_path)[0], [], {"autoscaler": "of"}, SeededRand(1))


async def test_undoing_restores_the_settings_and_the_nodes_and_can_be_repeated(tmp_path: Path) -> None:
    on, api = rig(tmp_path)
    (undo,) = FAULT.plan(on, [], {}, SeededRand(1)).undo
    (tmp_path / "cloud.yaml").write_text("nodes: {min: 2, max: 4}\n")
    on.local.spec.with_node()[0].save(tmp_path / "cluster.json")  # another process has added node-3
    api.put(Namespace(metadata=ObjectMeta(name=NAMESPACE, labels=LABELS)))
    api.put(Node(metadata=ObjectMeta(name="node-1", annotations={KEEP: "true", OURS: ""})))
    api.put(Node(metadata=ObjectMeta(name="node-2", annotations={KEEP: "true"})))
    api.put(Node(metadata=ObjectMeta(name="node-3")))
    for _ in range(2):
        await FAULT.undo(on, undo)
        assert (tmp_path / "cloud.yaml").read_bytes() == SETTINGS
        assert [node.name for node in LocalCluster.open(tmp_path).spec.nodes] == ["node-1", "node-2"]
        annotations = {node.metadata.name: dict(node.metadata.annotations) for node in api.all(Node)}
        assert annotations == {"node-1": {}, "node-2": {KEEP: "true"}}
        assert api.all(Namespace) == []


async def test_a_users_namespace_of_the_same_name_is_neither_used_nor_deleted(tmp_path: Path) -> None:
    on, api = rig(tmp_path)
    api.put(Namespace(metadata=ObjectMeta(name=NAMESPACE)))
    injection = FAULT.plan(on, [], {}, SeededRand(1))
    with pytest.raises(ImpossibleError, match="already exists"):
        await FAULT.inject(on, injection)
    await FAULT.undo(on, injection.undo[0])
    assert len(api.all(Namespace)) == 1
