"""Convert a write of the subresource ``scale`` to a patch of the Scale."""

from __future__ import annotations

import json
from typing import Any, Final

from aiohttp import web

from controlplane.api.patches.patch import merge_patch
from controlplane.api.registry import Kind
from controlplane.api.scale import read_scale
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.errors import bad_request
from controlplane.pb.quarterdeck.v1.api_pb2 import PatchRequest
from controlplane.rest import bodies, parameters

__all__ = ["merge_patch_of", "patch_of"]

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


async def patch_of(request: web.Request) -> tuple[Any, bytes]:
    """The type and the text of the patch in a PATCH, or of the patch that has the effect of a PUT. Raises ApiError."""
    if request.method == "PATCH":
        return parameters.patch_type(request), await bodies.read(request)
    scale = read_scale(await bodies.value(request), request[parameters.REQUEST].warnings)
    meta = {"name": None, **to_json(scale.metadata)}
    return PatchRequest.MERGE, json.dumps({"metadata": meta, "spec": {"replicas": scale.spec.replicas}}).encode()
