"""Authorization of nodes in the resource API: the reads that an agent makes and the events that it writes.

These rules apply over gRPC. Over Kubernetes' HTTP API, a node counts as a kubelet (``node_authorizer``).

The rules follow the Node authorizer of Kubernetes, as far as our agents need it. A node can read the objects that its
pods and its proxy need. It can write only its own events, the mirror pods of its static pods, and the certificate
requests of its pods. It updates its Node object and the status of its pods through its session, which is authorized by
the node's name.

A node can read a Secret, ConfigMap or claim only by name, and only if a pod bound to the node refers to it. It can also
read the volumes of such claims, and read the service accounts of such pods and get tokens for them.

For network policies, a node can read these policies, the namespaces, and a reduced view of all pods (``pod_peers``).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

from controlplane.api.access.ingress_secrets import why_not_for_ingress
from controlplane.api.access.node_certificates import is_certificate_request, why_not_requested
from controlplane.api.access.pod_peers import reads_peers
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import NotFoundError
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Container, EphemeralContainerCommon, Pod, PodSpec
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.authorization import deny

__all__ = [
    "check_node_session", "names_in", "why_never_for_agent", "why_no_mirror", "why_not_for_agent", "why_not_for_pod",
]  # fmt: skip

_CERTIFICATE_REQUESTS: Final = "podcertificaterequests"
#: A read of these resources must name the object, and the pod that needs it.
_ONE_BY_ONE: Final = frozenset(
    {"configmaps", "persistentvolumeclaims", "persistentvolumes", "secrets", "serviceaccounts", _CERTIFICATE_REQUESTS}
)
_READS: Final = _ONE_BY_ONE | {
    "clustertrustbundles", "endpointslices", "events", "ingressclasses", "ingresses", "namespaces", "networkpolicies",
    "nodes", "runtimeclasses", "services",
}  # fmt: skip


async def why_not_for_agent(agent: Identity, method: str, request: Any, calls: ResourceCalls) -> str:
    """Return why a node's agent may not make a request, or an empty string if it may."""
    if why := why_never_for_agent(agent, method, request):
        return why
    if method == "PUT":
        return await _why_not_replaced(agent.name, request.object.event.metadata, calls)
    return await _why_not_needed(agent.name, request, calls)


def why_never_for_agent(agent: Identity, method: str, request: Any) -> str:
    """Return why an agent may not make a request whatever the store contains, or an empty string."""
    if hasattr(request, "object"):
        if method == "POST" and request.object.WhichOneof("kind") == "pod":
            return why_no_mirror(agent.name, request.object.pod)
        if method == "POST" and is_certificate_request(request.object):
            return ""  # _why_not_needed compares it with its pod
        if request.object.WhichOneof("kind") != "event":
            return "a node writes events, and nothing else outside its session"
        if request.object.event.source.host != agent.name:
            return f"the event is of {request.object.event.source.host[:64]!r}"
        if request.object.event.metadata.finalizers or request.object.event.metadata.ownerReferences:
            return "an event of a node may hold up no other object: no finalizers, no owners"
    elif hasattr(request, "resource"):
        if request.resource not in _READS and not reads_peers(agent, request):
            return f"a node does not read {request.resource[:64]!r}"
        if request.resource in _ONE_BY_ONE and method != "GET":
            return f"a node reads the {request.resource} that its pods name, one by one"
        if request.resource == "events" and method != "GET":
            return "a node reads only single events, to update its own"
        if request.resource in _ONE_BY_ONE and not (request.for_pod or request.for_ingress):
            return f"a node reads a {request.resource.removesuffix('s')} for a pod, which it must name"
    return ""


def why_no_mirror(node: str, pod: Pod) -> str:
    """Return why a node may not create this pod as the mirror pod of a static pod, or an empty string if it may."""
    meta = pod.metadata
    if MIRROR_ANNOTATION not in meta.annotations:
        return "a node may create only the mirror pods of its static pods"
    if pod.spec.nodeName != node:
        return f"the pod is bound to node {pod.spec.nodeName[:64]!r}"
    if meta.finalizers or any((one.kind, one.name) != ("Node", node) for one in meta.ownerReferences):
        return "a mirror pod may have no finalizers, and no owner except its Node"
    if _refers_to_objects(pod):
        return "a static pod may not refer to other objects"
    # A ReplicaSet would adopt a pod without a controller, and delete one of its real pods.
    if [(one.controller, one.blockOwnerDeletion) for one in meta.ownerReferences] != [(True, False)]:
        return "a node can create only pods whose controller is its Node, without blockOwnerDeletion"
    return ""


def _refers_to_objects(pod: Pod) -> bool:
    spec = pod.spec
    sources = (one for volume in spec.volumes for one in volume.volumeSource.projected.sources)
    return (
        any((spec.serviceAccountName, spec.imagePullSecrets, spec.resourceClaims, claims_of(pod)))
        or any(chain(_secrets_of(spec), _config_maps_of(spec)))
        or any(volume.volumeSource.HasField("csi") for volume in spec.volumes)
        or any(field.name != "downwardAPI" for one in sources for field, _ in one.ListFields())
    )


async def _why_not_replaced(node: str, meta: Any, calls: ResourceCalls) -> str:
    """Refuse to replace another node's event. If the event does not exist, the update itself reports the error."""
    try:
        stored = await calls.get(api_pb2.GetRequest(resource="events", namespace=meta.namespace, name=meta.name))
    except NotFoundError:
        return ""
    host = stored.event.source.host
    return "" if host == node else f"the event it replaces is of {host[:64]!r}"


async def _why_not_needed(node: str, request: Any, calls: ResourceCalls) -> str:
    """Refuse an object unless a pod that is bound to the node needs it, or an Ingress that the node serves."""
    if hasattr(request, "object") and is_certificate_request(request.object):
        return await why_not_requested(node, request.object.unstructured, calls)
    if getattr(request, "for_ingress", ""):
        return await why_not_for_ingress(node, request, calls)
    resource = getattr(request, "resource", "")
    if resource not in _ONE_BY_ONE and not isinstance(request, api_pb2.CreateTokenRequest):
        return ""
    if not request.for_pod:
        return "a node gets a token for a pod, which it must name"
    # Try without a quorum first. A lagging replica may not know the pod yet, so a refusal needs a read with a quorum.
    if not await _why_not_for_named_pod(node, request, calls, serializable=True):
        return ""
    return await _why_not_for_named_pod(node, request, calls, serializable=False)


async def _why_not_for_named_pod(node: str, request: Any, calls: ResourceCalls, *, serializable: bool) -> str:
    """Read the pod that a request is made for, and return why it does not need the object, or an empty string."""
    get = api_pb2.GetRequest(
        resource="pods", namespace=request.namespace, name=request.for_pod, serializable=serializable
    )
    try:
        pod = (await calls.get(get)).pod
    except NotFoundError:
        return "there is no such pod"
    if why := why_not_for_pod(node, pod, request):
        return why
    if getattr(request, "resource", "") == "persistentvolumes":
        return await _why_not_volume(pod, request.name, calls, serializable=serializable)
    return ""


def why_not_for_pod(node: str, pod: Pod, request: Any) -> str:
    """Return why a node may not get the requested object on behalf of a pod, or an empty string if it may."""
    if pod.spec.nodeName != node:
        return "the pod is not bound to this node"
    if MIRROR_ANNOTATION in pod.metadata.annotations:
        return "a static pod gets no objects or tokens from the API, because its node defines it"
    if isinstance(request, api_pb2.CreateTokenRequest):
        if request.service_account != (pod.spec.serviceAccountName or "default"):
            return "the pod has another service account"
        known = {
            source.serviceAccountToken.audience for v in pod.spec.volumes for source in v.volumeSource.projected.sources
        }
        return "" if known.issuperset(request.audiences) else "the pod has no token for that audience"
    if request.resource == "persistentvolumes":
        return ""  # _why_not_volume checks the pod's claims
    if request.resource in ("serviceaccounts", _CERTIFICATE_REQUESTS):
        if not any(
            one.HasField("podCertificate") for v in pod.spec.volumes for one in v.volumeSource.projected.sources
        ):
            return "the pod has no podCertificate volume"
        is_its = request.resource == _CERTIFICATE_REQUESTS or request.name == (pod.spec.serviceAccountName or "default")
        return "" if is_its else "the pod has another service account"
    is_named = request.name in names_in(pod, request.resource)
    return "" if is_named else f"the pod does not name that {request.resource.removesuffix('s')}"


def names_in(pod: Pod, resource: str) -> Iterable[str]:
    """Return the names of the ConfigMaps, Secrets, claims or service accounts that a pod refers to."""
    match resource:
        case "configmaps":
            return _config_maps_of(pod.spec)
        case "secrets":
            return chain(_secrets_of(pod.spec), (one.name for one in pod.spec.imagePullSecrets))
        case "serviceaccounts":
            return (pod.spec.serviceAccountName or "default",)
    return claims_of(pod)


async def _why_not_volume(pod: Pod, name: str, calls: ResourceCalls, *, serializable: bool) -> str:
    """Return why a node may not read a volume for a pod, or an empty string if it may.

    One of the pod's claims must be bound to the volume.
    """
    for claim in claims_of(pod):
        request = api_pb2.GetRequest(
            resource="persistentvolumeclaims",
            namespace=pod.metadata.namespace,
            name=claim,
            serializable=serializable,
        )
        with contextlib.suppress(NotFoundError):
            fields = fields_of((await calls.get(request)).unstructured)
            if (fields.get("spec") or {}).get("volumeName") == name:
                return ""
    return "no claim of the pod is bound to that volume"


def _containers(spec: PodSpec) -> tuple[Container | EphemeralContainerCommon, ...]:
    ephemeral = (one.ephemeralContainerCommon for one in spec.ephemeralContainers)
    return (*spec.initContainers, *spec.containers, *ephemeral)


#: The fields in which volume sources name the credentials of their storage.
_SECRET_REFERENCES: Final = ("secretRef", "nodePublishSecretRef")


def _secrets_of(spec: PodSpec) -> Iterator[str]:
    """Names of the Secrets that a pod refers to."""
    for volume in spec.volumes:
        for _, driver in volume.volumeSource.ListFields():
            yield getattr(driver, "secretName", "")
            yield from (getattr(driver, name).name for name in _SECRET_REFERENCES if hasattr(driver, name))
        for source in volume.volumeSource.projected.sources:
            yield source.secret.localObjectReference.name
    for container in _containers(spec):
        for variable in container.env:
            yield variable.valueFrom.secretKeyRef.localObjectReference.name
        for origin in container.envFrom:
            yield origin.secretRef.localObjectReference.name


def _config_maps_of(spec: PodSpec) -> Iterator[str]:
    """Names of the ConfigMaps that a pod refers to."""
    for volume in spec.volumes:
        yield volume.volumeSource.configMap.localObjectReference.name
        for source in volume.volumeSource.projected.sources:
            yield source.configMap.localObjectReference.name
    for container in _containers(spec):
        for variable in container.env:
            yield variable.valueFrom.configMapKeyRef.localObjectReference.name
        for origin in container.envFrom:
            yield origin.configMapRef.localObjectReference.name


def check_node_session(caller: Identity | None, node: str, method: str = "/quarterdeck.v1.Nodes/Session") -> None:
    """Check that the caller may hold the session or the view of ``node``.

    The node itself and administrators may. Without TLS, every caller may.

    Raises:
        StatusError: PermissionDenied.
    """
    if caller is not None and not caller.is_admin and (caller.kind, caller.name) != (IdentityKind.NODE, node):
        deny(caller, method, f"it is not node {node[:64]!r}")
