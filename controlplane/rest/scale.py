"""Convert changes of the subresource ``scale`` to patches of the object. All functions are pure."""

from __future__ import annotations

import json
from typing import Any, Final

from controlplane.api.patches.patch import merge_patch
from controlplane.api.registry import Kind
from controlplane.kube.errors import bad_request

__all__ = ["merge_patch_of"]

#: Patch types that cannot change a scale.
_NOT_TAKEN: Final = ("application/json-patch+json", "application/apply-patch+yaml")


def merge_patch_of(kind: Kind, sent: Any, content_type: str) -> bytes:
    """The merge patch of the object that corresponds to a complete Scale or to a merge patch of a Scale. Only the
    number of replicas can change."""
    if content_type in _NOT_TAKEN or not isinstance(sent, dict):
        raise bad_request("a scale is changed by a merge patch, or replaced")
    spec, meta = sent.get("spec"), sent.get("metadata")
    replicas = spec.get("replicas") if isinstance(spec, dict) else None
    if isinstance(replicas, bool) or not isinstance(replicas, int):
        raise bad_request("spec.replicas: Required value: a whole number")
    assert kind.scale is not None  # otherwise the kind has no subresource scale
    patch: Any = replicas
    for name in reversed(kind.scale.replicas):
        patch = {name: patch}
    if isinstance(meta, dict) and meta.get("resourceVersion"):
        patch = merge_patch(patch, {"metadata": {"resourceVersion": meta["resourceVersion"]}})
    return json.dumps(patch).encode()
