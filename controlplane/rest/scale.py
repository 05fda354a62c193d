"""Convert a write of the subresource ``scale`` to a patch of the Scale."""

from __future__ import annotations

import json

from aiohttp import web

from controlplane.api.options import PatchType
from controlplane.api.scale import read_scale
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.errors import bad_request
from controlplane.rest import bodies, request_parsing

__all__ = ["patch_of"]


async def patch_of(request: web.Request) -> tuple[PatchType, bytes]:
    """The type and the text of the patch in a PATCH, or of the patch that has the effect of a PUT. Raises ApiError."""
    if request.method == "PATCH":
        return request_parsing.patch_type(request), await bodies.read(request)
    scale = read_scale(await bodies.value(request), request[request_parsing.REQUEST].warnings)
    if scale.metadata.name != (name := request[request_parsing.REQUEST].operation.name):
        raise bad_request(f"the name of the object ({scale.metadata.name}) does not match the name on the URL ({name})")
    meta = to_json(scale.metadata)
    return PatchType.MERGE, json.dumps({"metadata": meta, "spec": {"replicas": scale.spec.replicas}}).encode()
