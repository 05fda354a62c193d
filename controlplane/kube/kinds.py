"""The names of the built-in kinds, as clients and the server know them. ``api.groups`` adds their behaviour."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Protocol, cast

from google.protobuf.message_factory import GetMessageClass

from controlplane.kube.objects import K8sObject, ObjT
from controlplane.pb.k8s import go_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "DEFINITIONS",
    "KINDS",
    "KindInfo",
    "built_in_kinds",
    "info_named",
    "info_of",
    "names_of",
    "unwrap",
    "unwrap_any",
    "wrap",
]

_NAMESPACED, _CLUSTER = True, False
#: API version → kind → its scope, its resource, and the short names of the resource.
_NAMES: Final[dict[str, dict[str, tuple[bool, str, *tuple[str, ...]]]]] = {
    "v1": {
        "ConfigMap": (_NAMESPACED, "configmaps", "cm"),
        "Endpoints": (_NAMESPACED, "endpoints", "ep"),
        "Event": (_NAMESPACED, "events", "ev"),
        "LimitRange": (_NAMESPACED, "limitranges", "limits"),
        "Namespace": (_CLUSTER, "namespaces", "ns"),
        "Node": (_CLUSTER, "nodes", "no"),
        "PersistentVolume": (_CLUSTER, "persistentvolumes", "pv"),
        "PersistentVolumeClaim": (_NAMESPACED, "persistentvolumeclaims", "pvc"),
        "Pod": (_NAMESPACED, "pods", "po"),
        "PodTemplate": (_NAMESPACED, "podtemplates"),
        "ReplicationController": (_NAMESPACED, "replicationcontrollers", "rc"),
        "ResourceQuota": (_NAMESPACED, "resourcequotas", "quota"),
        "Secret": (_NAMESPACED, "secrets"),
        "Service": (_NAMESPACED, "services", "svc"),
        "ServiceAccount": (_NAMESPACED, "serviceaccounts", "sa"),
    },
    "admissionregistration.k8s.io/v1": {
        "MutatingAdmissionPolicy": (_CLUSTER, "mutatingadmissionpolicies"),
        "MutatingAdmissionPolicyBinding": (_CLUSTER, "mutatingadmissionpolicybindings"),
        "MutatingWebhookConfiguration": (_CLUSTER, "mutatingwebhookconfigurations"),
        "ValidatingAdmissionPolicy": (_CLUSTER, "validatingadmissionpolicies"),
        "ValidatingAdmissionPolicyBinding": (_CLUSTER, "validatingadmissionpolicybindings"),
        "ValidatingWebhookConfiguration": (_CLUSTER, "validatingwebhookconfigurations"),
    },
    "apiextensions.k8s.io/v1": {
        "CustomResourceDefinition": (_CLUSTER, "customresourcedefinitions", "crd", "crds"),
    },
    "apiregistration.k8s.io/v1": {
        "APIService": (_CLUSTER, "apiservices"),
    },
    "apps/v1": {
        "ControllerRevision": (_NAMESPACED, "controllerrevisions"),
        "DaemonSet": (_NAMESPACED, "daemonsets", "ds"),
        "Deployment": (_NAMESPACED, "deployments", "deploy"),
        "ReplicaSet": (_NAMESPACED, "replicasets", "rs"),
        "StatefulSet": (_NAMESPACED, "statefulsets", "sts"),
    },
    "autoscaling/v1": {
        "HorizontalPodAutoscaler": (_NAMESPACED, "horizontalpodautoscalers", "hpa"),
    },
    "autoscaling/v2": {
        "HorizontalPodAutoscaler": (_NAMESPACED, "horizontalpodautoscalers", "hpa"),
    },
    "batch/v1": {
        "CronJob": (_NAMESPACED, "cronjobs", "cj"),
        "Job": (_NAMESPACED, "jobs"),
    },
    "certificates.k8s.io/v1": {
        "CertificateSigningRequest": (_CLUSTER, "certificatesigningrequests", "csr"),
        "ClusterTrustBundle": (_CLUSTER, "clustertrustbundles"),
        "PodCertificateRequest": (_NAMESPACED, "podcertificaterequests"),
    },
    "coordination.k8s.io/v1": {
        "Lease": (_NAMESPACED, "leases"),
    },
    "discovery.k8s.io/v1": {
        "EndpointSlice": (_NAMESPACED, "endpointslices"),
    },
    "events.k8s.io/v1": {
        "Event": (_NAMESPACED, "events", "ev"),
    },
    "flowcontrol.apiserver.k8s.io/v1": {
        "FlowSchema": (_CLUSTER, "flowschemas"),
        "PriorityLevelConfiguration": (_CLUSTER, "prioritylevelconfigurations"),
    },
    "networking.k8s.io/v1": {
        "IPAddress": (_CLUSTER, "ipaddresses", "ip"),
        "Ingress": (_NAMESPACED, "ingresses", "ing"),
        "IngressClass": (_CLUSTER, "ingressclasses"),
        "NetworkPolicy": (_NAMESPACED, "networkpolicies", "netpol"),
        "ServiceCIDR": (_CLUSTER, "servicecidrs"),
    },
    "node.k8s.io/v1": {
        "RuntimeClass": (_CLUSTER, "runtimeclasses"),
    },
    "policy/v1": {
        "PodDisruptionBudget": (_NAMESPACED, "poddisruptionbudgets", "pdb"),
    },
    "rbac.authorization.k8s.io/v1": {
        "ClusterRole": (_CLUSTER, "clusterroles"),
        "ClusterRoleBinding": (_CLUSTER, "clusterrolebindings"),
        "Role": (_NAMESPACED, "roles"),
        "RoleBinding": (_NAMESPACED, "rolebindings"),
    },
    "resource.k8s.io/v1": {
        "DeviceClass": (_CLUSTER, "deviceclasses"),
        "DeviceTaintRule": (_CLUSTER, "devicetaintrules"),
        "ResourceClaim": (_NAMESPACED, "resourceclaims"),
        "ResourceClaimTemplate": (_NAMESPACED, "resourceclaimtemplates"),
        "ResourceSlice": (_CLUSTER, "resourceslices"),
    },
    "scheduling.k8s.io/v1": {
        "PriorityClass": (_CLUSTER, "priorityclasses", "pc"),
    },
    "storage.k8s.io/v1": {
        "CSIDriver": (_CLUSTER, "csidrivers"),
        "CSINode": (_CLUSTER, "csinodes"),
        "CSIStorageCapacity": (_NAMESPACED, "csistoragecapacities"),
        "StorageClass": (_CLUSTER, "storageclasses", "sc"),
        "VolumeAttachment": (_CLUSTER, "volumeattachments"),
        "VolumeAttributesClass": (_CLUSTER, "volumeattributesclasses", "vac"),
    },
    "storagemigration.k8s.io/v1": {
        "StorageVersionMigration": (_CLUSTER, "storageversionmigrations"),
    },
}


class _Served(Protocol):
    """The names in the server's declaration of a kind."""

    @property
    def message(self) -> type[Any]: ...

    @property
    def kind(self) -> str: ...

    @property
    def api_version(self) -> str: ...

    @property
    def request_name(self) -> str: ...

    @property
    def field(self) -> str: ...

    @property
    def namespaced(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class KindInfo:
    """A row of the table of kinds. ``field`` is the field of ``api_pb2.Object``, and ``resource`` is the name in
    requests.

    Kinds without their own message type, including custom kinds, are ``Unstructured`` objects. For these kinds, pass
    the row to clients and caches instead of a message class.
    """

    message: type[Any]
    kind: str
    api_version: str
    resource: str
    field: str
    namespaced: bool

    @classmethod
    def of(cls, kind: _Served) -> KindInfo:
        """The row for a kind of the API server's table."""
        message = api_pb2.Unstructured if kind.field == "unstructured" else kind.message
        return cls(message, kind.kind, kind.api_version, kind.request_name, kind.field, kind.namespaced)

    @property
    def qualified(self) -> str:
        """The resource with its group and without a version, as messages name it: ``deployments.apps``."""
        plural, group = self.resource.partition(".")[0], self.api_version.rpartition("/")[0]
        return f"{plural}.{group}" if group else plural

    @property
    def as_type(self) -> Any:
        """The value to pass to clients and caches for this kind: its message class, or the row itself."""
        return self if self.message is api_pb2.Unstructured else self.message


def _manifest_names(message: Any) -> tuple[str, str]:
    """Return the ``apiVersion`` and ``kind`` for the descriptor of one of Kubernetes' messages."""
    return message.file.GetOptions().Extensions[go_pb2.api_version], message.name


#: The members of ``Object`` that hold one of Kubernetes' messages, by ``apiVersion`` and ``kind``.
_MEMBERS: Final = {
    _manifest_names(member.message_type): member
    for member in api_pb2.Object.DESCRIPTOR.fields
    if member.name != "unstructured"
}


def built_in_kinds() -> list[tuple[str, str]]:
    """Return the API version and the kind of each built-in kind."""
    return [(api_version, kind) for api_version, kinds in _NAMES.items() for kind in kinds]


def names_of(api_version: str, kind: str) -> tuple[str, str, str, tuple[str, ...], bool, type[Any], str]:
    """Return the API version, kind, resource, short names, scope, message class and member of ``Object`` of a built-in
    kind. The server's declaration of a kind begins with these values. Raises KeyError for other kinds."""
    namespaced, resource, *short_names = _NAMES[api_version][kind]
    names = api_version, kind, resource, tuple(short_names), namespaced
    member: Any = _MEMBERS.get((api_version, kind))
    if member is None:
        return *names, api_pb2.Unstructured, "unstructured"
    return *names, GetMessageClass(member.message_type), member.name


@cache
def info_named(api_version: str, kind: str) -> KindInfo:
    """The row of a built-in kind. Raises KeyError for other kinds."""
    _, _, resource, _, namespaced, message, field = names_of(api_version, kind)
    return KindInfo(message, kind, api_version, resource, field, namespaced)


#: The kinds that have a message of their own and a member in ``Object``, in the order of these members.
KINDS: Final = tuple(info_named(*names) for names in sorted(_MEMBERS, key=lambda names: _MEMBERS[names].number))
DEFINITIONS: Final = info_named("apiextensions.k8s.io/v1", "CustomResourceDefinition")
#: The row for an Unstructured object of any kind, because the object itself contains its kind.
_UNSTRUCTURED: Final = KindInfo(api_pb2.Unstructured, "", "", "", "unstructured", True)


def info_of(kind: type[Any] | KindInfo) -> KindInfo:
    """The row for a message class. A row is returned unchanged.

    Clients send and get most kinds as ``Unstructured``. ``encoding.messages`` converts these to their message class.

    Raises:
        KeyError: the class is not a kind of this API.
    """
    return kind if isinstance(kind, KindInfo) else _info_of_message(cast(Any, kind))


@cache
def _info_of_message(message: Any) -> KindInfo:
    if message is api_pb2.Unstructured:
        return _UNSTRUCTURED
    if not hasattr(message, "DESCRIPTOR"):
        raise KeyError(message)
    return info_named(*_manifest_names(message.DESCRIPTOR))


def wrap(obj: K8sObject) -> api_pb2.Object:
    """Copy the object into an ``Object`` message."""
    wrapped = api_pb2.Object()
    getattr(wrapped, info_of(type(obj)).field).CopyFrom(obj)
    return wrapped


def unwrap(kind: type[ObjT], wrapped: api_pb2.Object) -> ObjT:
    """The object in ``wrapped``, which must be of this kind. It is not copied.

    Raises:
        TypeError: the message has an object of another kind, or none.
    """
    field = info_of(kind).field
    held = wrapped.WhichOneof("kind")
    if held != field:
        raise TypeError(f"expected an Object holding {field}, got {held or 'nothing'}")
    return cast(ObjT, getattr(wrapped, field))


def unwrap_any(wrapped: api_pb2.Object) -> K8sObject:
    """The object in ``wrapped``, of any kind. Raises TypeError if there is none."""
    held = wrapped.WhichOneof("kind")
    if held is None:
        raise TypeError("the Object holds nothing")
    return cast(K8sObject, getattr(wrapped, held))
