"""Authorization of the PodCertificateRequests that nodes create.

A signer relies on the pod, the service account and the node that a request names. So a node may request a certificate
only for a pod that is bound to it, and only from a signer that the pod's volumes name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import NotFoundError
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["is_certificate_request", "why_not_for_own_pod", "why_not_requested"]


def is_certificate_request(obj: api_pb2.Object) -> bool:
    """Return whether an object is a PodCertificateRequest."""
    return (obj.unstructured.api_version, obj.unstructured.kind) == ("certificates.k8s.io/v1", "PodCertificateRequest")


async def why_not_requested(node: str, request: api_pb2.Unstructured, calls: ResourceCalls) -> str:
    """Return why an agent may not create a PodCertificateRequest, or an empty string if it may."""

    async def get(resource: str, namespace: str, name: str) -> Any:
        found = await calls.get(api_pb2.GetRequest(resource=resource, namespace=namespace, name=name))
        return getattr(found, str(found.WhichOneof("kind")))

    return await why_not_for_own_pod(node, request.metadata, _spec_of(request), get)


async def why_not_for_own_pod(
    node: str, meta: Any, spec: dict[str, Any], get: Callable[[str, str, str], Awaitable[Any]]
) -> str:
    """Check the request of an agent or a kubelet. ``get`` reads an object by its resource, namespace and name."""
    if spec.get("nodeName") != node:
        return "the request names another node"
    try:
        pod = await get("pods", meta.namespace, str(spec.get("podName")))
        if pod.spec.nodeName != node or MIRROR_ANNOTATION in pod.metadata.annotations:
            return "the pod is not bound to this node, or is a static pod"
        account = pod.spec.serviceAccountName or "default"
        expected = {
            "podUID": pod.metadata.uid,
            "serviceAccountName": account,
            "serviceAccountUID": (await get("serviceaccounts", meta.namespace, account)).metadata.uid,
            "nodeUID": (await get("nodes", "", node)).metadata.uid,
        }
    except NotFoundError as error:
        return error.message
    if wrong := [name for name, value in expected.items() if spec.get(name) != value]:
        return f"spec.{wrong[0]} does not match the pod"
    sources = [source for volume in pod.spec.volumes for source in volume.volumeSource.projected.sources]
    if spec.get("signerName") not in [
        one.podCertificate.signerName for one in sources if one.HasField("podCertificate")
    ]:
        return "no volume of the pod names that signer"
    if meta.finalizers or any(one.uid != pod.metadata.uid or one.blockOwnerDeletion for one in meta.ownerReferences):
        return "the request may have no finalizers, and no owner but its pod"
    return ""


def _spec_of(request: api_pb2.Unstructured) -> dict[str, Any]:
    """Return the spec of a request that is not validated yet. It is empty if the request is malformed."""
    try:
        spec = fields_of(request).get("spec")
    except ValueError, AttributeError, RecursionError:
        return {}
    return spec if isinstance(spec, dict) else {}
