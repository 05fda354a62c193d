"""Decides which saved objects a restore brings back, what they need, and in which order. All functions are pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from controlplane.api.admission.pod_account import ROOT_CERTIFICATES
from controlplane.api.codec import to_dict
from controlplane.api.extension_servers import SETTINGS
from controlplane.api.kinds import BUILT_IN
from controlplane.api.stored.storage import storage_key
from controlplane.kube.backups import GROUP
from controlplane.kube.encoding.values import at
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.recovery.resources import Contents, ObjectId, is_made_endpoints
from controlplane.store.key_classes import KeyClass, fact_of

CLAIM: Final = "PersistentVolumeClaim"
VOLUME: Final = "PersistentVolume"
#: The annotation of a Job that is suspended until the restore has written its status.
HELD: Final = f"{GROUP}/held"
#: The label of the Secrets of ``undo``. Its value is the namespace that was restored.
UNDO_LABEL: Final = f"{GROUP}/undo"
INSTALLATION: Final = "the cluster keeps its present settings and records"
FINISHED: Final = "finished pods must not run again"

_CUSTOM: Final = "custom resources"
_OTHERS: Final = "other kinds"
_CLUSTER: Final = "other cluster-scoped kinds"
_CALLERS: Final = ("APIService", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration")
#: The order of writes. Limits follow the objects that were admitted already, and precede the pods that controllers
#: create. Custom resources precede the workloads, so that an operator in the namespace finds them with their status.
_ORDER: Final = (
    "Namespace", "CustomResourceDefinition", _CLUSTER, "ServiceAccount", "Role", "RoleBinding", "ClusterRoleBinding",
    "Secret", "ConfigMap", "Service", _OTHERS, CLAIM, "Pod", "LimitRange", "ResourceQuota", _CUSTOM,
    "ReplicationController", "Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job", "CronJob",
    "HorizontalPodAutoscaler", *_CALLERS,
)  # fmt: skip
#: Kind → the built-in owners that create such objects again without loss.
_RECREATED_BY: Final = {
    "Pod": ("ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet", "Job"),
    CLAIM: ("Pod",),
    "ResourceClaim": ("Pod",),
}
#: Kind → the owners that keep such objects as their history.
_HISTORY_OF: Final = {
    "ReplicaSet": ("Deployment",),
    "ControllerRevision": ("StatefulSet", "DaemonSet"),
    "Job": ("CronJob",),
}
_SLICE_MANAGERS: Final = ("endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io")
#: The fields that name a class, at any depth of a spec.
CLASS_FIELDS: Final = {
    "priorityClassName": "PriorityClass", "runtimeClassName": "RuntimeClass", "storageClassName": "StorageClass",
    "volumeAttributesClassName": "VolumeAttributesClass", "ingressClassName": "IngressClass",
    "deviceClassName": "DeviceClass",
}  # fmt: skip
_KINDS: Final = {kind.kind: kind for kind in BUILT_IN}
_CLUSTER_KINDS: Final = frozenset(kind.kind for kind in BUILT_IN if not kind.namespaced)


def in_namespace(saved: Contents, namespace: str) -> list[ObjectId]:
    """Return a namespace and all of its objects."""
    return [which for which in saved.objects if which.namespace == namespace or which == ("Namespace", "", namespace)]


def owner_id(saved: Contents, namespace: str, reference: Any) -> ObjectId:
    """Return the id of the owner of an object in this namespace. A reference does not state the owner's scope."""
    which = ObjectId.of(reference.apiVersion, reference.kind, "", reference.name)
    return which if which in saved.objects or which.kind in _CLUSTER_KINDS else which._replace(namespace=namespace)


def _controller(saved: Contents, which: ObjectId, kinds: Mapping[str, Collection[str]]) -> ObjectId | None:
    references = saved.objects[which].metadata.ownerReferences
    owners = (owner_id(saved, which.namespace, one) for one in references if one.controller)
    return next((owner for owner in owners if owner.kind in kinds.get(which.kind, ())), None)


def history_owner(saved: Contents, which: ObjectId) -> ObjectId | None:
    """Return the workload whose history of rollouts or runs includes this object."""
    return _controller(saved, which, _HISTORY_OF)


def why_left_out(saved: Contents, which: ObjectId) -> str:
    """Return why the restore of a namespace leaves an object out, or an empty string."""
    obj = saved.objects[which]
    meta = obj.metadata
    if is_of_installation(which):
        return INSTALLATION
    if which.kind == "Event":
        return "events describe the earlier objects"
    if which.kind == "Pod" and pod_is_finished(obj):
        return FINISHED
    if _controller(saved, which, _RECREATED_BY) or _is_maintained(which, obj):
        return "the cluster creates such objects itself"
    # A deleted claim keeps serving its pods, so its files may be current.
    if meta.HasField("deletionTimestamp") and which.kind not in (CLAIM, "Namespace"):
        return "the deletion had begun at that time"
    if HELD in meta.annotations:
        return "another restore had not finished the object at that time"
    return ""


def is_of_installation(which: ObjectId) -> bool:
    """Whether a restore must leave an object as it is. A missing Node may be created, and cluster-scoped objects are
    never reset."""
    if not which.namespace or (kind := _KINDS.get(which.kind)) is None:
        return False
    fact = fact_of(storage_key(kind, which.namespace, which.name))
    return fact is not None and fact.key_class is KeyClass.INSTALLATION


def _is_maintained(which: ObjectId, obj: Any) -> bool:
    match which.kind:
        case "Pod":
            return MIRROR_ANNOTATION in obj.metadata.annotations
        case "ConfigMap":
            return which.name == ROOT_CERTIFICATES or (which.namespace, which.name) == SETTINGS
        case "EndpointSlice":
            manager = obj.metadata.labels.get("endpointslice.kubernetes.io/managed-by")
            return manager in _SLICE_MANAGERS or (which.namespace, which.name) == ("default", "kubernetes")
        case "Lease":
            return which.namespace in ("kube-node-lease", "kube-system")
    return which.kind == "PodCertificateRequest" or is_made_endpoints(obj)


def needs_of(saved: Contents, which: ObjectId) -> Iterator[ObjectId]:
    """Yield the cluster-scoped objects that an object names."""
    manifest = to_dict(saved.objects[which])
    if which.namespace:
        yield ObjectId("Namespace", "", which.namespace)
    if which.is_custom:
        yield ObjectId("CustomResourceDefinition", "", saved.info(which).qualified)
    elif at(manifest, "roleRef", "kind") == "ClusterRole":
        yield ObjectId("ClusterRole", "", manifest["roleRef"]["name"])
    yield from _classes_in([manifest.get("spec"), manifest.get("template")])


def _classes_in(value: Any) -> Iterator[ObjectId]:
    if isinstance(value, list):
        for item in value:
            yield from _classes_in(item)
    elif isinstance(value, dict):
        for name, item in value.items():
            if name in CLASS_FIELDS and isinstance(item, str):
                yield ObjectId(CLASS_FIELDS[name], "", item)
            yield from _classes_in(item)


def attached_to(saved: Contents, namespace: str) -> Iterator[tuple[ObjectId, bool]]:
    """Yield the cluster-scoped objects that name accounts or Services of a namespace, and whether they name others."""
    for which, obj in saved.objects.items():
        if which.kind in ("ClusterRoleBinding", *_CALLERS):
            manifest = to_dict(obj)
            services = [at(one, "clientConfig", "service") for one in manifest.get("webhooks") or ()]
            named = manifest.get("subjects") or services or [at(manifest, "spec", "service")]
            if namespace in (namespaces := {at(one, "namespace") for one in named}):
                yield which, len(namespaces) > 1


def dependents_by_owner(saved: Contents, among: Iterable[ObjectId]) -> dict[ObjectId, list[ObjectId]]:
    found = defaultdict(list)
    for which in among:
        for reference in saved.objects[which].metadata.ownerReferences:
            found[owner_id(saved, which.namespace, reference)].append(which)
    return found


def rank_of(which: ObjectId) -> int:
    if which.kind in _ORDER:
        return _ORDER.index(which.kind)
    return _ORDER.index(_CUSTOM if which.is_custom else _OTHERS if which.namespace else _CLUSTER)


def follows_claims(which: ObjectId) -> bool:
    return rank_of(which) >= _ORDER.index(CLAIM)


def in_order(saved: Contents, chosen: Iterable[ObjectId], existing: Collection[ObjectId]) -> list[ObjectId]:
    """Sort objects for writing. A workload or a custom resource follows the objects that it owns, because its
    controller would otherwise create new ones, such as a Secret with another password."""

    def rank(which: ObjectId) -> tuple[float, ObjectId]:
        if which.kind in ("LimitRange", "ResourceQuota") and which in existing:
            return 0.5, which  # the present limits may refuse the saved objects
        if which.kind == "ResourceQuota":
            limited = at(to_dict(saved.objects[which]), "spec", "hard") or ()
            if any(name.startswith(("count/", "replicationcontrollers")) for name in limited):
                return len(_ORDER), which
        return rank_of(which), which

    ranked = sorted(chosen, key=rank)
    dependents, seen, order = dependents_by_owner(saved, ranked), set(), []
    stack = [(which, False) for which in reversed(ranked)]
    while stack:
        which, is_ready = stack.pop()
        if is_ready:
            order.append(which)
        elif which not in seen:
            seen.add(which)
            stack.append((which, True))
            if rank_of(which) >= _ORDER.index(_CUSTOM):
                stack += [(one, False) for one in reversed(dependents.get(which, []))]
    return order
