"""Maintain the PersistentVolumeClaims of StatefulSets.

Claims are created before their pod, and are kept for the next pod with the same ordinal. If
``persistentVolumeClaimRetentionPolicy`` says so, they are deleted with the pod or the set. To achieve that, the pod or
the set becomes their owner, and the garbage collector deletes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, Final

from controlplane.client.interface import AlreadyExistsError, ApiError, FencedError, NotFoundError
from controlplane.controllers.base import Environment
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.statefulset_decide import ordinal_of, wanted_ordinals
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
        if (owner := owner_of_claims(stateful_set, ordinal, None)) is not None:
            claim.metadata.ownerReferences.append(owner)
        yield claim


def owner_of_claims(stateful_set: StatefulSet, ordinal: int, pod: Pod | None) -> OwnerReference | None:
    """The owner that the claims of an ordinal should have, or None if they must be kept. ``pod`` is the pod with that
    ordinal, if it exists."""
    policy = stateful_set.spec.persistentVolumeClaimRetentionPolicy
    if ordinal not in wanted_ordinals(stateful_set) and policy.whenScaled == "Delete":
        return _reference(pod) if pod is not None else None
    return _reference(stateful_set) if policy.whenDeleted == "Delete" else None


def _reference(owner: Any) -> OwnerReference:
    """An owner reference that neither makes the owner the controller of the claim nor blocks the deletion of the
    owner."""
    made = controller_reference(owner)
    made.ClearField("controller")
    made.ClearField("blockOwnerDeletion")
    return made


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
        ours = [ref for ref in claim.metadata.ownerReferences if _is_of(stateful_set, ref)]
        if [ref.uid for ref in ours] == ([wanted.uid] if wanted is not None else []):
            return
        changed = Unstructured()
        changed.CopyFrom(claim)
        others = [ref for ref in claim.metadata.ownerReferences if not _is_of(stateful_set, ref)]
        del changed.metadata.ownerReferences[:]
        changed.metadata.ownerReferences.extend([*others, *([wanted] if wanted is not None else [])])
        try:
            await self._env.client.update(changed)
        except NotFoundError:
            return


def _is_of(stateful_set: StatefulSet, reference: OwnerReference) -> bool:
    """Whether the reference names the set or one of its pods."""
    if reference.kind == "Pod":
        return ordinal_of(stateful_set, reference.name) is not None
    return reference.uid == stateful_set.metadata.uid
