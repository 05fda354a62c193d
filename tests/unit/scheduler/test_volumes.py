"""How claims affect a pod before and after planning. The controllers' tests show that pods follow their volumes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from controlplane.base.rand import SystemRand
from controlplane.client.caches import Caches
from controlplane.client.fenced import FencedClient
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.scheduler.plan import Candidate, Placement, plan
from controlplane.scheduler.volumes import PodClaims
from tests.unit.scheduler.agent_support_support import with_runtime
from tests.unit.scheduler.objects import node, pod, table

CLASS = StorageClass(provisioner="local.quarterdeck.dev", volumeBindingMode="WaitForFirstConsumer")
CLASS.metadata.name = "local"


class World:
    """A fake API and caches. The caches have the storage class. The claim ``data`` is only in the API until a test adds
    it to the cache."""

    def __init__(self) -> None:
        self.claim = PersistentVolumeClaim()
        self.claim.metadata.name, self.claim.metadata.namespace = "data", "default"
        self.claim.spec.storageClassName = "local"
        self.tell: dict[str, Callable[[Any, Any], None]] = {}
        self.patched: list[Any] = []
        self.pod_claims = PodClaims(cast(FencedClient, self), cast(Caches, self), lambda: None)
        self.tell["StorageClass"](None, as_unstructured(CLASS, "storage.k8s.io/v1"))

    # This class also serves as the cache of every kind, and as the client.

    def of(self, kind: Any) -> _Cache:
        return _Cache(self, kind.kind if isinstance(kind, KindInfo) else kind.__name__)

    async def get(self, kind: Any, name: str, *, namespace: str) -> Any:
        return as_unstructured(self.claim, "v1")

    async def patch(self, kind: Any, name: str, patch: Any, *, namespace: str) -> None:
        self.patched.append(patch["metadata"]["annotations"])


class _Cache:
    def __init__(self, world: World, kind: str) -> None:
        self._world, self._kind = world, kind

    def on_change(self, handler: Callable[[Any, Any], None]) -> None:
        self._world.tell[self._kind] = handler

    def list(self) -> list[Any]:
        return []


def user(name: str) -> Pod:
    made = pod(name)
    made.spec.volumes.add(name="v").volumeSource.persistentVolumeClaim.claimName = "data"
    return made


async def test_a_pod_is_not_bound_before_the_cache_knows_its_claim() -> None:
    """The claim was created a moment before the pod. If the pod were bound at once, the claim would never get a
    node."""
    world = World()
    (candidate,), refused = await world.pod_claims.admit([Candidate.of(user("a"))])
    placement = Placement(candidate, "node-1")
    assert (await world.pod_claims.hold([placement]), refused, world.patched) == ({candidate.facts.uid}, [], [])
    world.tell["PersistentVolumeClaim"](None, as_unstructured(world.claim, "v1"))
    assert await world.pod_claims.hold([placement]) == {candidate.facts.uid}
    assert world.patched == [{"volume.kubernetes.io/selected-node": "node-1"}]


@pytest.mark.parametrize(("zone", "placed"), [("a", ["node-1"]), ("b", [])])
async def test_a_node_must_suit_both_the_pod_and_its_claims(zone: str, placed: list[str]) -> None:
    world = World()
    world.claim.metadata.annotations["volume.kubernetes.io/selected-node"] = "node-1"
    selective = user("a")
    selective.spec.nodeSelector["zone"] = zone
    admitted, _ = await world.pod_claims.admit([Candidate.of(selective)])
    nodes = table(*(node(f"node-{n}", labels={"zone": one}) for n, one in enumerate("aab", start=1)))
    assert [one.node_name for one in plan(nodes.snapshot(), admitted, SystemRand()).placements] == placed


async def test_a_pod_whose_claim_has_an_iscsi_volume_stays_away_from_agents() -> None:
    world = World()
    world.claim.spec.volumeName, world.claim.status.phase = "media", "Bound"
    volume = PersistentVolume(metadata={"name": "media"}, spec={"persistentVolumeSource": {"iscsi": {"lun": 1}}})
    world.tell["PersistentVolume"](None, as_unstructured(volume, "v1"))
    waiting = Candidate.of(user("a"))
    admitted, _ = await world.pod_claims.admit([Candidate.of(pod("plain")), waiting])
    (failure,) = plan(table(with_runtime("n")).snapshot(), admitted, SystemRand()).failures
    assert failure.message.endswith('which does not support spec.iscsi of PersistentVolume "media".')
    assert world.pod_claims.tied(waiting) == failure.candidate, "preemption must not evict pods from agents for it"


async def test_a_pod_with_resource_claims_is_refused_on_every_node() -> None:
    with_device = pod("a")
    with_device.spec.resourceClaims.add(name="gpu")
    admitted, (refused,) = await World().pod_claims.admit([Candidate.of(with_device), Candidate.of(pod("b"))])
    assert [one.pod.metadata.name for one in admitted] == ["b"]
    assert "spec.resourceClaims needs an allocation of devices, which this scheduler does not make" in refused.message
