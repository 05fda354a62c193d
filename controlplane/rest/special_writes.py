"""Bindings, which assign a pod to a node."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from controlplane.api.binding import BINDING
from controlplane.api.registry import KindTable
from controlplane.base.errors import Code
from controlplane.kube.errors import ConflictError, ErrorSubject, NotFoundError, bad_request
from controlplane.kube.names import check_name_subdomain
from controlplane.pb.k8s.core_v1_pb2 import Binding
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import bodies
from controlplane.rest.request_parsing import RequestTarget

__all__ = ["BINDING", "BINDINGS", "binding", "check_bound"]

BINDINGS: Final = KindTable((BINDING,))


def binding(request: web.Request, target: RequestTarget, sent: Any) -> api_pb2.Binding:
    """Read the Binding in a POST to ``pods/NAME/binding`` or ``bindings``.

    Raises:
        ApiError: the Binding names no node or no pod, or names another pod than the path.
    """
    body = bodies.as_message(request, sent, Binding, "v1")
    meta, node = body.metadata, body.target
    bodies.check_namespace(meta, target)
    if target.name and meta.name != target.name:
        raise bad_request("name in URL does not match name in Binding object")
    if not meta.name:
        raise bad_request("metadata.name: must name a Pod")
    if node.kind not in ("", "Node") or check_name_subdomain(node.name):
        raise bad_request("target: must name a Node")
    return api_pb2.Binding(
        namespace=target.namespace,
        name=meta.name,
        uid=meta.uid,
        resource_version=meta.resourceVersion,
        node_name=node.name,
        annotations=meta.annotations,
        labels=meta.labels,
    )


def check_bound(name: str, result: api_pb2.BindResult) -> None:
    """Raise ApiError unless this request has bound the pod."""
    if result.bound and result.reason != "AlreadyBound":
        return
    has_other_uid = result.message.startswith("Precondition failed")
    if result.reason == "NotFound" and not has_other_uid:
        raise NotFoundError(Code.NOT_FOUND, result.message, reason="NotFound", subject=ErrorSubject("pods", name))
    subject = ErrorSubject("pods" if has_other_uid else "pods/binding", name)
    text = f'Operation cannot be fulfilled on {subject.kind} "{name}": {result.message}'
    raise ConflictError(Code.ABORTED, text, reason="Conflict", subject=subject)
