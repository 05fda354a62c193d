"""Read and create the owner reference of an object's controller, which is the one reference with ``controller: true``.
All functions are pure."""

from __future__ import annotations

from collections.abc import Hashable
from functools import cache
from typing import Any, cast

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector, ObjectMeta, OwnerReference

__all__ = ["controller_of", "controller_reference", "is_a", "selector_of"]


def controller_of(meta: ObjectMeta) -> OwnerReference | None:
    """The reference to the controller that manages the object, if any."""
    for reference in meta.ownerReferences:
        if reference.controller:
            return reference
    return None


def is_a(reference: OwnerReference, kind: type[Any]) -> bool:
    """Whether the reference names an object of this kind. The group is compared too, because other groups may have
    kinds of the same name."""
    name, group = _name_and_group(cast(Hashable, kind))
    return reference.kind == name and reference.apiVersion.rpartition("/")[0] == group


@cache
def _name_and_group(kind: Hashable) -> tuple[str, str]:
    info = info_of(cast("type[Any]", kind))
    return info.kind, info.api_version.rpartition("/")[0]


def controller_reference(owner: Any) -> OwnerReference:
    """The owner reference that makes ``owner`` the controller of an object."""
    info = info_of(type(owner))
    return OwnerReference(
        apiVersion=info.api_version,
        kind=info.kind,
        name=owner.metadata.name,
        uid=owner.metadata.uid,
        controller=True,
        blockOwnerDeletion=True,
    )


def selector_of(owner: Any) -> LabelSelector:
    """The selector of an object that controls pods. A ReplicationController has a plain map of labels, which is
    converted."""
    selector = owner.spec.selector
    return selector if isinstance(selector, LabelSelector) else LabelSelector(matchLabels=selector)
