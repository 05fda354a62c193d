"""The node restriction: what a node may write into the objects that it is allowed to change, in every protocol.

The rules are those of Kubernetes' admission plugin NodeRestriction, and some for our pod network and Ingress servers.
The API refuses a write that breaks them. An agent's session drops the offending part, so that the node keeps working.
This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import filterfalse
from typing import Any, Final

from controlplane.api.access.node_access import why_no_mirror
from controlplane.api.kind import Kind
from controlplane.base.security.identity import NODE_PREFIX
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.ingresses import EXCLUDED_LABEL, PROXY_ANNOTATION
from controlplane.kube.movable_addresses import SUPPORT_ANNOTATION
from controlplane.kube.objects import AGENT_HTTP_PORT, MIRROR_ANNOTATION
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, PersistentVolumeClaim, Pod, PodStatus

__all__ = ["device_claims", "may_annotate", "may_label", "why_restricted"]

#: Labels of Kubernetes' own domains that a node may set.
_LABELS: Final = frozenset(
    {
        "kubernetes.io/arch", "kubernetes.io/hostname", "kubernetes.io/os", "beta.kubernetes.io/arch",
        "beta.kubernetes.io/instance-type", "beta.kubernetes.io/os", "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/region", "topology.kubernetes.io/zone",
    }
)  # fmt: skip
_OPEN_DOMAINS: Final = (".kubelet.kubernetes.io", ".node.kubernetes.io")
_RESERVED_DOMAINS: Final = (".kubernetes.io", ".k8s.io")
_KUBELET_SIGNERS: Final = ("kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving")
_OUR_PREFIX: Final = "quarterdeck.dev/"
#: With these annotations, agents attract the traffic of pods and Ingresses. Our others belong to controllers.
_OF_AGENTS: Final = frozenset(
    {AGENT_HTTP_PORT, PROXY_ANNOTATION, SUPPORT_ANNOTATION, "quarterdeck.dev/pod-network-address"}
)


def may_label(key: str) -> bool:
    """Return whether a node may set a label on itself. The other labels can decide where sensitive pods run."""
    domain = f".{key.rpartition('/')[0]}"
    return key in _LABELS or domain.endswith(_OPEN_DOMAINS) or not domain.endswith(_RESERVED_DOMAINS)


def may_annotate(key: str, *, is_agent: bool) -> bool:
    """Return whether a node may set an annotation on itself."""
    return not key.startswith(_OUR_PREFIX) or (is_agent and key in _OF_AGENTS)


def device_claims(status: PodStatus) -> PodStatus:
    """Return the part of a pod's status that grants it devices. A node may not change that part."""
    claims = PodStatus(
        resourceClaimStatuses=status.resourceClaimStatuses,
        nodeAllocatableResourceClaimStatuses=status.nodeAllocatableResourceClaimStatuses,
    )
    if status.HasField("extendedResourceClaimStatus"):
        claims.extendedResourceClaimStatus.CopyFrom(status.extendedResourceClaimStatus)
    return claims


def why_restricted(node: str, kind: Kind, new: Any, old: Any) -> str:
    """Return why a node may not write ``new`` in place of ``old``, or an empty string if it may.

    ``old`` is None for a new object.
    """
    match kind.qualified:
        case "pods":
            return why_no_mirror(node, new) if old is None else _why_not_pod(node, new, old)
        case "events":
            return _why_not_event(node, new, old)
        case "nodes" | "leases.coordination.k8s.io" | "csinodes.storage.k8s.io" if new.metadata.name != node:
            return f'node "{node}" can write only the {kind.kind} with its own name'
        case "nodes":
            return _why_not_node(node, new, old)
        case "certificatesigningrequests.certificates.k8s.io" if old is None:
            return _why_not_signing_request(node, new)
        case "persistentvolumeclaims" if old is None or _without_size(new) != _without_size(old):
            return f'node "{node}" can update only the capacity, the conditions and the allocated resources of a claim'
    return ""


def _why_not_signing_request(node: str, new: CertificateSigningRequest) -> str:
    """An approver who overlooks the subject would give the node the identity of another one."""
    from controlplane.base.security.pki import SigningRequest  # a slow import, which a starting replica defers

    if new.spec.signerName not in _KUBELET_SIGNERS:
        return ""
    try:
        subject = SigningRequest.read(new.spec.request).identity.common_name
    except ValueError as error:
        return str(error)
    return "" if subject == NODE_PREFIX + node else f"can only create a node CSR with CN={NODE_PREFIX}{node}"


def _without_size(claim: PersistentVolumeClaim) -> dict[str, Any]:
    rest = PersistentVolumeClaim(metadata=claim.metadata, spec=claim.spec, status=claim.status)
    rest.metadata.ClearField("resourceVersion")
    rest.metadata.ClearField("managedFields")
    for field in ("capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"):
        rest.status.ClearField(field)
    return to_json(rest)


def _why_not_pod(node: str, new: Pod, old: Pod) -> str:
    if old.spec.nodeName != node:
        return f'node "{node}" can change only pods with spec.nodeName set to itself'
    if _changed(new.metadata.labels, old.metadata.labels):
        return f'node "{node}" cannot update the labels of a pod'
    # Without the annotation, the node would get Secrets and tokens for a pod that it wrote itself.
    if MIRROR_ANNOTATION in _changed(new.metadata.annotations, old.metadata.annotations):
        return f'node "{node}" cannot add, change or remove the mirror pod annotation'
    if device_claims(new.status) != device_claims(old.status):
        return f'node "{node}" cannot update the resource claim statuses of a pod'
    return ""


def _why_not_event(node: str, new: Event, old: Event | None) -> str:
    if any(event.source.host != node for event in (new, old) if event is not None):
        return f'node "{node}" can write only events with source.host set to itself'
    if new.metadata.finalizers or new.metadata.ownerReferences:
        return "an event of a node may have no finalizers and no owners"
    return ""


def _why_not_node(node: str, new: Node, old: Node | None) -> str:
    before = Node() if old is None else old
    if old is not None and list(new.spec.taints) != list(old.spec.taints):
        return f'node "{node}" is not allowed to modify taints'
    if list(new.metadata.ownerReferences) != list(before.metadata.ownerReferences):
        return f'node "{node}" is not allowed to modify ownerReferences'
    # Other nodes route this range to the node, so it could receive the traffic of their pods.
    if (new.spec.podCIDR, list(new.spec.podCIDRs)) != (before.spec.podCIDR, list(before.spec.podCIDRs)):
        return f'node "{node}" is not allowed to choose its podCIDR'
    if refused := sorted(filterfalse(may_label, _changed(new.metadata.labels, before.metadata.labels))):
        return f'node "{node}" is not allowed to modify labels: {", ".join(refused[:10])}'
    # This label keeps the TLS Secrets of Ingresses from the node.
    if EXCLUDED_LABEL in before.metadata.labels and EXCLUDED_LABEL not in new.metadata.labels:
        return f'node "{node}" is not allowed to remove the label {EXCLUDED_LABEL}'
    annotations = _changed(new.metadata.annotations, before.metadata.annotations)
    if not all(may_annotate(key, is_agent=False) for key in annotations):
        return f'node "{node}" is not allowed to modify annotations that begin with {_OUR_PREFIX}'
    return ""


def _changed(new: Mapping[str, str], old: Mapping[str, str]) -> set[str]:
    """Return the keys that were added, changed or removed."""
    return {key for key, _ in set(new.items()) ^ set(old.items())}
