"""Subresources that change one part of an object: pod bindings, approvals of CertificateSigningRequests, and finalizers
of Namespaces."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.registry import Kind, KindTable
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, ConflictError, NotFoundError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.parameters import RequestTarget

__all__ = ["BINDING", "BINDINGS", "approval_patch", "binding", "check_bound", "finalize_patch"]

#: The collection ``bindings``. Schedulers can post a Binding there instead of to the pod.
BINDING: Final = Kind("v1", "Binding", "bindings")
BINDINGS: Final = KindTable((BINDING,))
_NOT_FOUND: Final = frozenset({"NotFound"})


def binding(target: RequestTarget, sent: Any) -> api_pb2.Binding:
    """Read the Binding in a POST to ``pods/NAME/binding`` or ``bindings``.

    Raises:
        ApiError: the Binding names no node or no pod, or names another pod than the path.
    """
    meta, node = _mapping(sent, "metadata"), _mapping(sent, "target")
    name = target.name or str(meta.get("name") or "")
    if meta.get("name") not in (None, "", name):
        raise bad_request("name in URL does not match name in Binding object")
    if not name:
        raise bad_request("metadata.name: must name a Pod")
    if node.get("kind") not in (None, "", "Node") or not node.get("name"):
        raise bad_request("target: must name a Node")
    return api_pb2.Binding(
        namespace=target.namespace,
        name=name,
        uid=str(meta.get("uid") or ""),
        resource_version=str(meta.get("resourceVersion") or ""),
        node_name=str(node["name"]),
    )


def check_bound(result: api_pb2.BindResult) -> None:
    """Raise ApiError if the pod was not bound."""
    if result.bound:
        return
    if result.reason in _NOT_FOUND:
        raise NotFoundError(Code.NOT_FOUND, result.message, reason="NotFound")
    raise ConflictError(
        Code.ABORTED, f"Operation cannot be fulfilled on pods/binding: {result.message}", reason="Conflict"
    )


def approval_patch(sent: Any) -> dict[str, Any]:
    """The patch for a PUT to ``certificatesigningrequests/NAME/approval``. Only the conditions, labels and
    annotations of the object in the body are used."""
    status, meta = _mapping(sent, "status"), _mapping(sent, "metadata")
    added = {name: meta[name] for name in ("labels", "annotations") if meta.get(name)}
    return {"metadata": {**_version(sent), **added}, "status": {"conditions": status.get("conditions") or []}}


def finalize_patch(sent: Any) -> dict[str, Any]:
    """The patch for a PUT to ``namespaces/NAME/finalize``. Only the finalizers in the spec of the Namespace in the body
    are used."""
    return {"metadata": _version(sent), "spec": {"finalizers": _mapping(sent, "spec").get("finalizers") or None}}


def _version(sent: Any) -> dict[str, Any]:
    version = _mapping(sent, "metadata").get("resourceVersion")
    return {"resourceVersion": version} if version else {}


def _mapping(sent: Any, field: str) -> dict[str, Any]:
    found = sent.get(field) if isinstance(sent, dict) else None
    if found is not None and not isinstance(found, dict):
        raise ApiError(Code.INVALID_ARGUMENT, f"{field}: must be an object", reason="BadRequest")
    return found or {}
