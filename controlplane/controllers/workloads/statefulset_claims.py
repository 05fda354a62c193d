"""Maintain the PersistentVolumeClaims of StatefulSets.

Claims are created before their pod, and are kept for the next pod with the same ordinal. If
``persistentVolumeClaimRetentionPolicy`` says so, they are deleted with the pod or the set. To achieve that, the pod or
the set becomes their controller, and the garbage collector deletes them. The policy does not apply to a claim that has
another controller, for example from its template.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, Final

from controlplane.client.interface import AlreadyExistsError, ApiError, FencedError, NotFoundError
from controlplane.controllers.base import Environment
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.statefulset_decide import ordinal_of, wanted_ordinals
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim, Pod
from controlplane.pb.k8s.meta_v1_pb2 import OwnerReference
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["SetClaims", "new_claims", "owner_of_claims"]

_CLAIM_ROW: Final[Any] = info_of(PersistentVolumeClaim).as_type


def new_claims(stateful_set: StatefulSet, ordinal: int) -> Iterator[PersistentVolumeClaim]:
    """The claims for the pod with this ordinal."""
    for template in stateful_set.spec.volumeClaimTemplates:
        claim = PersistentVolumeClaim(spec=template.spec)
        claim.metadata.name = f"{template.metadata.name}-{stateful_set.metadata.name}-{ordinal}"
        claim.metadata.namespace = stateful_set.metadata.namespace
        claim.metadata.labels.update(template.metadata.labels)
        claim.metadata.labels.update(stateful_set.spec.selector.matchLabels)
        claim.metadata.annotations.update(template.metadata.annotations)
        claim.metadata.finalizers.extend(template.metadata.finalizers)
        wanted = owner_of_claims(stateful_set, ordinal, None)
        claim.metadata.ownerReferences.extend(_with_owner(stateful_set, template.metadata.ownerReferences, wanted))
        yield claim


def owner_of_claims(stateful_set: StatefulSet, ordinal: int, pod: Pod | None) -> OwnerReference | None:
    """The owner that the claims of an ordinal should have, or None if they must be kept. ``pod`` is the pod with that
    ordinal, if it exists."""
    policy = stateful_set.spec.persistentVolumeClaimRetentionPolicy
    if ordinal not in wanted_ordinals(stateful_set) and policy.whenScaled == "Delete":
        return controller_reference(pod) if pod is not None else None
    return controller_reference(stateful_set) if policy.whenDeleted == "Delete" else None


def _with_owner(
    stateful_set: StatefulSet, references: Iterable[OwnerReference], wanted: OwnerReference | None
) -> list[OwnerReference]:
    """The owners of a claim, with ``wanted`` in place of the set and its pods, unless another object controls it."""
    others = [reference for reference in references if not _is_of(stateful_set, reference)]
    return others if wanted is None or any(reference.controller for reference in others) else [*others, wanted]


class SetClaims:
    def __init__(self, env: Environment) -> None:
        self._env = env
        self._claims = env.caches.of(_CLAIM_ROW)

    async def make(self, stateful_set: StatefulSet, ordinals: Iterable[int], pods: Sequence[Pod]) -> set[int]:
        """Create the missing claims of these ordinals, and of those ``pods`` of the set that have no node yet, because
        their claims may have been deleted.

        Returns the ordinals that must wait because one of their claims is being deleted. Raises ApiError.
        """
        if not stateful_set.spec.volumeClaimTemplates:
            return set()
        waiting = [pod for pod in pods if not pod.spec.nodeName and not pod.metadata.HasField("deletionTimestamp")]
        of_pods = (ordinal_of(stateful_set, pod.metadata.name) for pod in waiting)
        wanted = {*ordinals, *(ordinal for ordinal in of_pods if ordinal is not None)}
        claims = [(ordinal, claim) for ordinal in sorted(wanted) for claim in new_claims(stateful_set, ordinal)]
        there = {pod.metadata.uid for pod in pods}
        going = await asyncio.gather(*(self._make(stateful_set, ordinal, claim, there) for ordinal, claim in claims))
        return {ordinal for (ordinal, _), is_going in zip(claims, going, strict=True) if is_going}

    async def _make(
        self, stateful_set: StatefulSet, ordinal: int, claim: PersistentVolumeClaim, pods: Container[str]
    ) -> bool:
        """Create the claim if it does not exist.

        Returns whether an existing claim is being deleted, or will be because its owner is a pod that is gone. ``pods``
        has the uids of existing pods.
        """
        meta = claim.metadata
        stored: Unstructured | None = self._claims.get(meta.name, meta.namespace)
        if stored is not None:
            owners = [ref for ref in stored.metadata.ownerReferences if ref.kind == "Pod" and _is_of(stateful_set, ref)]
            return stored.metadata.HasField("deletionTimestamp") or any(ref.uid not in pods for ref in owners)
        of = stateful_set.metadata.name
        told = f"Claim {meta.name} Pod {of}-{ordinal} in StatefulSet {of}"
        try:
            await self._env.client.create(as_unstructured(claim, "v1"))
        except AlreadyExistsError:
            return False  # the scheduler checks whether it is being deleted
        except FencedError:
            raise
        except ApiError as error:
            self._env.events.event(stateful_set, "Warning", "FailedCreate", f"create {told} failed error: {error}")
            raise
        self._env.events.event(stateful_set, "Normal", "SuccessfulCreate", f"create {told} success")
        return False

    async def give(self, stateful_set: StatefulSet, pods: Iterable[Pod]) -> None:
        """Set the owners of the claims of these pods according to the retention policy. This must happen before a pod
        is deleted. Raises ApiError."""
        for pod in pods if stateful_set.spec.volumeClaimTemplates else ():
            ordinal = ordinal_of(stateful_set, pod.metadata.name)
            if ordinal is None:
                continue
            wanted = owner_of_claims(stateful_set, ordinal, pod)
            for claim in new_claims(stateful_set, ordinal):
                stored = self._claims.get(claim.metadata.name, claim.metadata.namespace)
                if stored is not None and not stored.metadata.HasField("deletionTimestamp"):
                    await self._own(stateful_set, stored, wanted)

    async def _own(self, stateful_set: StatefulSet, claim: Unstructured, wanted: OwnerReference | None) -> None:
        stored = claim.metadata.ownerReferences
        owners = _with_owner(stateful_set, stored, wanted)
        if wanted is not None and wanted not in owners:
            why = f"PersistentVolumeClaim {claim.metadata.name} has another controller, so no retention policy applies"
            self._env.events.event(stateful_set, "Warning", "ConflictingController", why)
        if {(ref.uid, ref.controller) for ref in owners} == {(ref.uid, ref.controller) for ref in stored}:
            return
        changed = Unstructured()
        changed.CopyFrom(claim)
        del changed.metadata.ownerReferences[:]
        changed.metadata.ownerReferences.extend(owners)
        try:
            await self._env.client.update(changed)
        except NotFoundError:
            return


def _is_of(stateful_set: StatefulSet, reference: OwnerReference) -> bool:
    """Whether the reference names the set or one of its pods."""
    if reference.kind == "Pod":
        return ordinal_of(stateful_set, reference.name) is not None
    return reference.uid == stateful_set.metadata.uid
