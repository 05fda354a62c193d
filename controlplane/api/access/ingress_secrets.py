"""Authorization of nodes that read the certificates of Ingresses."""

from __future__ import annotations

from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import NotFoundError
from controlplane.kube.ingresses import built_in_classes, class_of, serves_ingresses, tls_secrets_of
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest, ListRequest, Object

__all__ = ["certificate_in", "why_not_for_ingress"]


async def why_not_for_ingress(node: str, request: GetRequest, calls: ResourceCalls) -> str:
    """Return why a node may not read an object for the Ingress ``request.for_ingress``, or an empty string if it may.

    The object must be a Secret in ``spec.tls`` of an Ingress of a built-in class, and the node must serve Ingresses.
    """
    if request.resource != "secrets":
        return "for an Ingress, a node may read only Secrets"
    local = request.serializable
    named = GetRequest(resource="ingresses", namespace=request.namespace, name=request.for_ingress, serializable=local)
    try:
        ingress = (await calls.get(named)).unstructured
        reader = (await calls.get(GetRequest(resource="nodes", name=node, serializable=local))).node
    except NotFoundError as error:
        return str(error)
    if not serves_ingresses(reader):
        return "the node serves no Ingresses"
    if request.name not in tls_secrets_of(ingress):
        return "the Ingress does not name that secret"
    classes = await calls.list(ListRequest(resource="ingressclasses", serializable=local))
    if class_of(ingress) not in built_in_classes(one.unstructured for one in classes.items):
        return "another controller serves the Ingress"
    return ""


def certificate_in(secret: Object) -> Object:
    """Return what a node gets of an Ingress's Secret: the certificate with its key, or no data if one is missing.

    The author of an Ingress can name any Secret of the namespace. Annotations may repeat a Secret's data.
    """
    whole = secret.unstructured
    data = fields_of(whole).get("data") or {}
    pair = ("tls.crt", "tls.key")
    part = Object()
    for name in ("name", "namespace", "uid", "resourceVersion"):
        setattr(part.unstructured.metadata, name, getattr(whole.metadata, name))
    set_fields(part.unstructured, {"data": {key: data[key] for key in pair} if data.keys() >= set(pair) else {}})
    return part
