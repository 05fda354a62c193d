"""Tells whether an object names a controller as its owner."""

from __future__ import annotations

from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["is_made_by_controller"]


def is_made_by_controller(meta: ObjectMeta) -> bool:
    return any(owner.controller for owner in meta.ownerReferences)
