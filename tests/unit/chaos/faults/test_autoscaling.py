"""The fault ``autoscaled-app``: where it is refused, and what undoing it restores."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.local import LocalDriver
from chaos.cluster.undo import FaultError, ImpossibleError, Undo
from chaos.faults import REGISTRY, cloud_settings
from chaos.faults.autoscaling import why_not
from chaos.workload.demand_app import LABELS, NAMESPACE
from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client import UnavailableError
from controlplane.cloud.local import LocalProvider
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.volumes import SELECTED_NODE
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta, OwnerReference
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.fakes.api import FakeApi
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.chaos.faults.rig import cluster

FAULT = REGISTRY["autoscaled-app"]
SETTINGS = b"# my own comment\r\ninstances: cluster.json\r\nnodes: {min: 1, max: 9}\r\n"
KEEP, OURS = "cluster-autoscaler.kubernetes.io/scale-down-disabled", "quarterdeck.dev/kept-by-chaos"


class InstantApi(FakeApi):
    """An API in which a deleted object is gone at once."""

    async def delete(self, kind: Any, name: str, **_: Any) -> Any:
        await self.get(kind, name)
        self.remove(kind, name)


def local_cluster(root: Path, settings: bytes = SETTINGS, **wanted: Any) -> LocalCluster:
    local = LocalCluster.create(root, plan(**{"replicas": 3, "nodes": 2, "port_base": 15_000, **wanted}))
    (root / "cloud.yaml").write_bytes(settings)
    return local


def rig(root: Path) -> tuple[TestCluster, FakeApi]:
    api = InstantApi()
    return replace(cluster(root, client=api)[0], driver=LocalDriver(local_cluster(root)), clock=JumpingClock()), api


def grown(on: TestCluster, api: FakeApi) -> Undo:
    """Set the fault's node group, and add node-3 as the cloud provider's process would. Return the undo step."""
    (undo,) = FAULT.plan(on, [], {}, SeededRand(1)).undo
    cloud_settings.set_group(on.local.root, undo.args["settings"])
    on.local.spec.with_node()[0].save(on.local.root / "cluster.json")
    api.put(Node(metadata=ObjectMeta(name="node-3")))
    return undo


def planned_nodes(root: Path) -> list[str]:
    return [node.name for node in LocalCluster.open(root).spec.nodes]


def pod_on(node: str, namespace: str = "shop", **metadata: Any) -> Pod:
    return Pod(metadata=ObjectMeta(name="db", namespace=namespace, **metadata), spec=PodSpec(nodeName=node))


def volume_on(node: str) -> Any:
    volume = PersistentVolume(metadata=ObjectMeta(name="data"))
    volume.spec.persistentVolumeSource.csi.volumeAttributes["node"] = node
    return as_unstructured(volume, "v1")


def claim_on(node: str) -> Any:
    metadata = ObjectMeta(name="data", namespace="shop", annotations={SELECTED_NODE: node})
    return as_unstructured(PersistentVolumeClaim(metadata=metadata), "v1")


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
    undo = grown(on, api)
    api.put(pod_on("node-3", namespace=NAMESPACE, labels=LABELS))
    api.put(pod_on("node-3", ownerReferences=[OwnerReference(kind="DaemonSet")]))
    api.put(Namespace(metadata=ObjectMeta(name=NAMESPACE, labels=LABELS)))
    api.put(Node(metadata=ObjectMeta(name="node-1", annotations={KEEP: "true", OURS: ""})))
    api.put(Node(metadata=ObjectMeta(name="node-2", annotations={KEEP: "true"})))
    for _ in range(2):
        await FAULT.undo(on, undo)
        assert (tmp_path / "cloud.yaml").read_bytes() == SETTINGS
        assert planned_nodes(tmp_path) == ["node-1", "node-2"]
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


@pytest.mark.parametrize(
    ("users", "named"),
    [(pod_on("node-3"), "pod shop/db"), (volume_on("node-3"), "volume data"), (claim_on("node-3"), "claim shop/data")],
    ids=["pod", "volume", "claim"],
)
async def test_undoing_keeps_an_added_node_that_the_user_needs(tmp_path: Path, users: Any, named: str) -> None:
    (on, api), said = rig(tmp_path), list[str]()
    undo = grown(on, api)
    api.put(users)
    await FAULT.undo(replace(on, say=said.append), undo)
    assert planned_nodes(tmp_path) == ["node-1", "node-2", "node-3"]
    assert [node.spec.unschedulable for node in api.all(Node)] == [False]
    assert said == [f"keeping node-3, because {named} needs it; to remove it anyway: qd local remove-node node-3"]


async def test_undoing_keeps_a_node_that_gets_a_pod_just_before_its_cordon(tmp_path: Path, monkeypatch) -> None:
    class LateScheduler(InstantApi):
        async def patch(self, kind: Any, name: str, patch: Any, **_: Any) -> Any:
            self.put(pod_on(name))
            return await super().patch(kind, name, patch)

    api = LateScheduler()
    on, started = replace(rig(tmp_path)[0], client=api), []
    monkeypatch.setattr(type(on.local), "start", lambda _, name: started.append(name))
    await FAULT.undo(on, grown(on, api))
    assert started == ["node-3"]
    assert "node-3" in planned_nodes(tmp_path)
    assert [node.spec.unschedulable for node in api.all(Node)] == [False]


async def test_undoing_keeps_the_users_later_changes_of_the_settings(tmp_path: Path) -> None:
    (on, api), path = rig(tmp_path), tmp_path / "cloud.yaml"
    undo, groups = grown(on, api), LocalProvider(path).node_groups
    assert [(one.size_min, one.size_max, one.scan_interval_s) for one in await groups.list()] == [(2, 4, 1)]
    path.write_text(f"{path.read_text()}region: moon  # added later\n")
    for _ in range(2):
        await FAULT.undo(on, undo)
        assert path.read_text().endswith("region: moon  # added later\n")
        assert [(one.size_min, one.size_max) for one in await groups.list()] == [(1, 9)]
        assert (tmp_path / "cloud.yaml.before-chaos").read_bytes() == SETTINGS


async def test_settings_that_changed_since_the_plan_are_not_overwritten(tmp_path: Path) -> None:
    on, path = rig(tmp_path)[0], tmp_path / "cloud.yaml"
    (undo,) = FAULT.plan(on, [], {}, SeededRand(1)).undo
    path.write_text("region: moon\n")
    with pytest.raises(ImpossibleError, match="has changed"):
        cloud_settings.set_group(tmp_path, undo.args["settings"])
    await FAULT.undo(on, undo)
    assert path.read_text() == "region: moon\n"


async def test_the_other_settings_mean_the_same_during_the_fault(tmp_path: Path) -> None:
    (on, api), path = rig(tmp_path), tmp_path / "cloud.yaml"
    path.write_text("instances: cluster.json\nregion: 1.10\nzones: [no, 010]\nloadBalancers:\n")
    node = Node(metadata=ObjectMeta(name="node-2"))
    before = await LocalProvider(path).instance(node)
    grown(on, api)
    assert await LocalProvider(path).instance(node) == before


@pytest.mark.parametrize("moment", ["before", "while it stops", "after an interrupted undo"])
@pytest.mark.parametrize("what", ["volume", "claim", "folder"])
async def test_undoing_node_add_keeps_a_node_with_a_volume(tmp_path, monkeypatch, what, moment):
    """Regression: the node was removed with the files of its volumes. A folder outlives a retained volume's object."""
    (on, api), said, started = rig(tmp_path), [], []
    grown(on, api)
    on = replace(on, driver=LocalDriver(LocalCluster.open(tmp_path)), say=said.append)
    fault, undo = REGISTRY["node-add"], Undo("node-add", {"remove": "node-3"})

    def arrive(*_):
        if what == "folder":
            (on.local.node_dir("node-3") / "volumes/pvc-1").mkdir(parents=True)
        else:
            api.put({"volume": volume_on, "claim": claim_on}[what]("node-3"))

    async def unanswered(*_, **__):
        raise UnavailableError(Code.UNAVAILABLE, "no leader")

    monkeypatch.setattr(on.local, "start", started.append)
    if moment == "after an interrupted undo":
        with monkeypatch.context() as outage:
            outage.setattr(on.local, "stop", lambda _: outage.setattr(api, "list", unanswered))
            with pytest.raises(FaultError, match=r"node-3 stays.*qd chaos heal"):
                await fault.undo(on, undo)
    if moment == "while it stops":
        monkeypatch.setattr(on.local, "stop", arrive)
    else:
        arrive()
    await fault.undo(on, undo)
    assert "node-3" in planned_nodes(tmp_path)
    assert [(node.spec.unschedulable, dict(node.metadata.annotations)) for node in api.all(Node)] == [(False, {})]
    assert started == ([] if moment == "before" else ["node-3"])
    assert said[0].startswith(f"keeping node-3, because {what} ")


async def test_undoing_node_add_removes_a_node_with_only_pods(tmp_path):
    on, api = rig(tmp_path)
    grown(on, api)
    api.put(pod_on("node-3"))
    api.put(volume_on("node-1"))
    (on.local.node_dir("node-3") / "volumes/.restic-cache").mkdir(parents=True)
    on = replace(on, driver=LocalDriver(LocalCluster.open(tmp_path)))
    await REGISTRY["node-add"].undo(on, Undo("node-add", {"remove": "node-3"}))
    assert (planned_nodes(tmp_path), api.all(Node)) == (["node-1", "node-2"], [])
