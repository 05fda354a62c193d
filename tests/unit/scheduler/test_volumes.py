"""How claims affect a pod before and after planning. The controllers' tests show that pods follow their volumes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from controlplane.client.caches import Caches
from controlplane.client.fenced import FencedClient
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorTerm, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.scheduler.plan import Candidate, Placement
from controlplane.scheduler.volumes import PodClaims
from tests.unit.scheduler.objects import pod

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


async def test_a_pod_keeps_its_own_wishes_beside_those_of_its_claims() -> None:
    world = World()
    world.claim.metadata.annotations["volume.kubernetes.io/selected-node"] = "node-1"
    wishes = user("a")
    own = wishes.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution
    for zone in "ab":
        own.nodeSelectorTerms.add().matchExpressions.add(key="zone", operator="In", values=[zone])
    (candidate,), _ = await world.pod_claims.admit([Candidate.of(wishes)])
    affinity = candidate.pod.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution
    wanted = []
    for zone in "ab":
        wanted.append(NodeSelectorTerm())
        wanted[-1].matchExpressions.add(key="zone", operator="In", values=[zone])
        wanted[-1].matchFields.add(key="metadata.name", operator="In", values=["node-1"])
    assert list(affinity.nodeSelectorTerms) == wanted


async def test_too_many_wishes_are_refused_for_this_pod_alone() -> None:
    world = World()
    world.claim.metadata.annotations["volume.kubernetes.io/selected-node"] = "node-1"
    greedy = user("greedy")
    own = greedy.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution
    for number in range(101):
        own.nodeSelectorTerms.add().matchExpressions.add(key="n", operator="In", values=[str(number)])
    admitted, refused = await world.pod_claims.admit([Candidate.of(greedy), Candidate.of(user("b"))])
    assert [one.pod.metadata.name for one in admitted] == ["b"]
    assert "more than 100 terms in total" in refused[0].message
