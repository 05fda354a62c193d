"""Decide which objects the garbage collector deletes, from an object and the state of its owners and dependents.

All functions are pure. An object is deleted when all its owners are gone. An owner that is deleted in the foreground
waits for the dependents that block it. An owner that is deleted with the policy Orphan first removes itself from its
dependents. Objects are identified by uid, never by name alone.

Objects may own each other in a cycle. If they are deleted in the foreground, each of them waits for the next one, until
one of them stops blocking its owners. An object that owns itself keeps waiting, as in Kubernetes, until somebody
removes the owner reference or the finalizer.

As in Kubernetes, an owner that cannot be looked up counts as present. Its kind may be unknown to this API, or the owner
is namespaced and the dependent is not.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from controlplane.base.event_loop.cooperative import Parts
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta, OwnerReference

__all__ = [
    "FOREGROUND",
    "ORPHAN",
    "Delete",
    "DropFinalizer",
    "DropOwners",
    "Keep",
    "OwnerState",
    "UnblockOwners",
    "Verdict",
    "decide_dependent",
    "decide_owner",
    "is_waiting",
    "waits_for_itself",
]

FOREGROUND = "foregroundDeletion"
ORPHAN = "orphan"


class OwnerState(Enum):
    """The state of an owner."""

    PRESENT = "present"
    #: The owner is being deleted in the foreground and waits for its dependents.
    WAITING = "waiting"
    #: No object with this uid exists.
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class Keep:
    """Leave the object as it is."""


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the object with this propagation policy."""

    propagation_policy: str


@dataclass(frozen=True, slots=True)
class DropOwners:
    """Remove the owner references with these uids. Other owners remain."""

    uids: frozenset[str]


@dataclass(frozen=True, slots=True)
class DropFinalizer:
    """Remove this finalizer, because the owner has nothing left to wait for."""

    finalizer: str


@dataclass(frozen=True, slots=True)
class UnblockOwners:
    """Clear ``blockOwnerDeletion`` in the object's owner references, so that its owners can be deleted first."""


Verdict = Keep | Delete | DropOwners | DropFinalizer | UnblockOwners


def decide_dependent(
    meta: ObjectMeta, owners: Sequence[tuple[OwnerReference, OwnerState]], *, has_dependents: bool
) -> Verdict:
    """Decide what to do with an object, given the state of its owners.

    Args:
        meta: the metadata of the object.
        owners: each of its owner references with the owner's state.
        has_dependents: whether other objects name it as their owner.
    """
    if not owners or meta.HasField("deletionTimestamp"):
        return Keep()
    lost = frozenset(ref.uid for ref, state in owners if state is not OwnerState.PRESENT)
    if not lost:
        return Keep()
    if any(state is OwnerState.PRESENT for _, state in owners):
        return DropOwners(lost)
    if any(state is OwnerState.WAITING for _, state in owners) and has_dependents:
        return Delete("Foreground")
    if ORPHAN in meta.finalizers:
        return Delete("Orphan")
    if FOREGROUND in meta.finalizers:
        return Delete("Foreground")
    return Delete("Background")


def decide_owner(meta: ObjectMeta, dependents: Sequence[ObjectMeta], *, in_circle: bool = False) -> Verdict:
    """Decide what to do with an object that is being deleted, given its dependents.

    With the policy Orphan, the caller first removes the owner reference from all dependents (see :class:`DropOwners`),
    and the finalizer is removed when no dependents are left. With the policy Foreground, the owner waits only for
    dependents with ``blockOwnerDeletion``.

    Args:
        in_circle: whether the object waits for itself, see :func:`waits_for_itself`.
    """
    if not meta.HasField("deletionTimestamp"):
        return Keep()
    if ORPHAN in meta.finalizers:
        return DropFinalizer(ORPHAN) if not dependents else Keep()
    if FOREGROUND in meta.finalizers:
        blocking = any(ref.uid == meta.uid and ref.blockOwnerDeletion for d in dependents for ref in d.ownerReferences)
        if not blocking:
            return DropFinalizer(FOREGROUND)
        return UnblockOwners() if in_circle else Keep()
    return Keep()


def is_waiting(meta: ObjectMeta) -> bool:
    """Whether the object is being deleted in the foreground, and so stays until its dependents are gone."""
    return meta.HasField("deletionTimestamp") and FOREGROUND in meta.finalizers


def waits_for_itself(
    meta: ObjectMeta, owner_of: Callable[[ObjectMeta, OwnerReference], ObjectMeta | None]
) -> Parts[bool]:
    """Whether an object that waits for its dependents indirectly waits for itself. Yields for each owner reference, so
    that other tasks can run.

    Args:
        owner_of: returns the owner that a reference of an object names, or None if it does not exist.
    """
    seen: set[str] = set()
    unseen = [meta]
    while unseen:
        dependent = unseen.pop()
        for ref in dependent.ownerReferences:
            yield
            if not ref.blockOwnerDeletion or ref.uid in seen or ref.uid == dependent.uid:
                continue
            if ref.uid == meta.uid:
                return True
            seen.add(ref.uid)
            owner = owner_of(dependent, ref)
            if owner is not None and is_waiting(owner):
                unseen.append(owner)
    return False
