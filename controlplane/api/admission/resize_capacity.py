"""Refuses a resize that the pod's node could not grant even without its other pods."""

from __future__ import annotations

from controlplane.api.admission.step import Write
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.objects import ObjectStore
from controlplane.kube.errors import FieldCause
from controlplane.kube.pod_amounts import amounts, of_pod, written

__all__ = ["check_node_capacity"]


async def check_node_capacity(store: ObjectStore, write: Write) -> None:
    """Raise ApiError (Forbidden) if the new requests exceed what the node has reported as allocatable."""
    spec = write.new.spec
    if not spec.nodeName or spec == write.old.spec:
        return
    node = await store.get(kind_of_resource("nodes"), "", spec.nodeName, serializable=write.serializable)
    allocatable = {} if node is None else amounts(node.message().status.allocatable)
    lacking = "; ".join(
        f"{name}, requested: {written(name, amount)}, allocatable: {written(name, allocatable[name])}"
        for name, amount in sorted(of_pod(spec, "requests").items())
        if name in ("cpu", "memory") and amount > allocatable.get(name, amount)
    )
    if lacking:
        why = f"node didn't have enough allocatable resources: {lacking}"
        raise write.forbidden(why, FieldCause("", "", "NodeCapacity"))
