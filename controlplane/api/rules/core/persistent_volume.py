"""Rules for PersistentVolumes. ``pod_volume_sources`` has those for the sources that pods can have too."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Any, Final

from controlplane.api.rules.core.claim import VOLUME_MODES, class_annotation_warnings, validate_access_modes
from controlplane.api.rules.core.pod_scheduling import validate_node_selector
from controlplane.api.rules.core.pod_volume_sources import (
    default_storage_source,
    validate_driver_name,
    validate_storage_source,
)
from controlplane.api.rules.core.pod_warnings import node_term_warnings
from controlplane.api.rules.core.quantities import round_up
from controlplane.kube.backups import RESTORE, is_local
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s.core_v1_pb2 import (
    CSIPersistentVolumeSource,
    PersistentVolume,
    PersistentVolumeSource,
    PersistentVolumeSpec,
    VolumeNodeAffinity,
)

__all__ = [
    "default_volume",
    "default_volume_source",
    "prepare_new_volume",
    "prepare_volume_status",
    "set_phase_time",
    "validate_inline_volume",
    "validate_volume",
    "validate_volume_update",
    "volume_warnings",
]

#: The sources in the order in which Kubernetes looks at them. The first one of a volume is validated, and the others
#: are refused.
_SOURCES: Final = (
    "hostPath", "gcePersistentDisk", "awsElasticBlockStore", "glusterfs", "flocker", "nfs", "rbd", "quobyte", "cephfs",
    "iscsi", "cinder", "fc", "flexVolume", "azureFile", "vsphereVolume", "photonPersistentDisk", "portworxVolume",
    "azureDisk", "scaleIO", "local", "storageos", "csi",
)  # fmt: skip
#: The sources that no kubelet mounts any more, with their names in warnings and the first release without them.
_REMOVED_SOURCES: Final = {
    "cephfs": ("cephfs", "1.31"),
    "glusterfs": ("glusterfs", "1.26"),
    "photonPersistentDisk": ("photonPersistentDisk", "1.16"),
    "rbd": ("rbd", "1.31"),
    "scaleIO": ("scaleIO", "1.22"),
    "storageos": ("storageOS", "1.25"),
}
_CSI_SECRETS: Final = (
    "controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef",
)  # fmt: skip
#: An update of the node affinity may replace these labels with their successors.
_STABLE_LABELS: Final = {
    "beta.kubernetes.io/arch": "kubernetes.io/arch",
    "beta.kubernetes.io/instance-type": "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/os": "kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region": "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone": "topology.kubernetes.io/zone",
}
_ISCSI_INTERFACE_BYTES_MAX: Final = 64


def default_volume(volume: PersistentVolume) -> None:
    spec = volume.spec
    round_up(spec.capacity)
    default_volume_source(spec.persistentVolumeSource)
    spec.persistentVolumeReclaimPolicy = spec.persistentVolumeReclaimPolicy or "Retain"
    if not spec.HasField("volumeMode"):
        spec.volumeMode = "Filesystem"


def default_volume_source(sources: PersistentVolumeSource) -> None:
    for field, source in sources.ListFields():
        default_storage_source(field.name, source)
    if sources.HasField("hostPath") and not sources.hostPath.HasField("type"):
        sources.hostPath.type = ""


def prepare_new_volume(volume: PersistentVolume) -> None:
    volume.status.phase = "Pending"
    volume.status.lastPhaseTransitionTime.CopyFrom(volume.metadata.creationTimestamp)


def prepare_volume_status(new: PersistentVolume, _old: PersistentVolume) -> None:
    new.status.phase = new.status.phase or "Pending"


def set_phase_time(new: PersistentVolume, old: PersistentVolume, now_s: int) -> None:
    """Record when the phase changes, unless the client sets that time itself."""
    sent_s, stored_s = (one.status.lastPhaseTransitionTime.seconds for one in (new, old))
    if new.status.phase != old.status.phase and sent_s in (0, stored_s):
        new.status.lastPhaseTransitionTime.seconds = now_s
    elif stored_s and not sent_s:
        new.status.lastPhaseTransitionTime.seconds = stored_s


def validate_volume(volume: PersistentVolume, faults: FieldErrors) -> None:
    spec, sources = volume.spec, volume.spec.persistentVolumeSource
    faults.present("spec.capacity", spec.capacity)
    if list(spec.capacity) != ["storage"]:
        faults.unsupported("spec.capacity", ", ".join(sorted(spec.capacity)), ("storage",))
    for name, amount in amounts(spec.capacity).items():
        if amount <= 0:
            faults.invalid(f"spec.capacity[{name}]", spec.capacity[name].string, "must be greater than zero")
    source = _validate_sources(sources, volume.metadata.name, "spec", faults)
    validate_access_modes(spec.accessModes, "spec.accessModes", faults)
    at, policy = "spec.persistentVolumeReclaimPolicy", spec.persistentVolumeReclaimPolicy
    faults.one_of(at, policy, ("Delete", "Recycle", "Retain"))
    if policy == "Recycle" and posixpath.normpath(sources.hostPath.path) in ("/", "//"):
        faults.forbidden(at, "may not be 'Recycle' for a hostPath mount of '/'")
    if spec.storageClassName:
        faults.check("spec.storageClassName", spec.storageClassName, check_name_subdomain(spec.storageClassName))
    faults.one_of("spec.volumeMode", spec.volumeMode, VOLUME_MODES)
    if not spec.HasField("nodeAffinity"):
        if source == "local":
            faults.required("spec.nodeAffinity", "a local volume must say which nodes have it")
    elif faults.present("spec.nodeAffinity.required", spec.nodeAffinity.HasField("required")):
        validate_node_selector(spec.nodeAffinity.required, "spec.nodeAffinity.required", faults)
    if spec.HasField("volumeAttributesClassName"):
        faults.required_name("spec.volumeAttributesClassName", spec.volumeAttributesClassName, check_name_subdomain)
        faults.present("spec.csi", sources.HasField("csi"), "must be specified with volumeAttributesClassName")


def validate_inline_volume(spec: PersistentVolumeSpec, path: str, faults: FieldErrors) -> None:
    """Validate the volume in a VolumeAttachment that stands for a pod's own volume."""
    why = "may not be specified for an inline volume"
    for field, value in spec.ListFields():
        if field.name in ("capacity", "claimRef", "nodeAffinity", "storageClassName") and value != "":
            faults.forbidden(f"{path}.{field.name}", why)
    faults.present(f"{path}.csi", spec.persistentVolumeSource.HasField("csi"))
    _validate_sources(spec.persistentVolumeSource, "", path, faults)
    validate_access_modes(spec.accessModes, f"{path}.accessModes", faults)
    if spec.persistentVolumeReclaimPolicy not in ("", "Retain"):
        faults.forbidden(f"{path}.persistentVolumeReclaimPolicy", "may only be Retain for an inline volume")
    if spec.HasField("volumeMode") and spec.volumeMode != "Filesystem":
        faults.forbidden(f"{path}.volumeMode", "may only be Filesystem for an inline volume")


def _validate_sources(sources: PersistentVolumeSource, volume_name: str, path: str, faults: FieldErrors) -> str:
    """Validate the source of a volume, and return its name. The odd paths are those of Kubernetes."""
    present = {field.name: source for field, source in sources.ListFields()}
    names = [name for name in _SOURCES if name in present]
    faults.present(path, names, "must specify a volume type")
    for name in names:
        if name in (names[0], "flexVolume"):  # Kubernetes accepts a flexVolume beside a source that comes before it
            at = f"{path}.{'persistentDisk' if name == 'gcePersistentDisk' else name}"
            validate_storage_source(name, present[name], at, faults)
            _validate_own_fields(name, present[name], volume_name, at, faults)
        else:
            at = f"{path}.{'cephFS' if name == 'cephfs' else name}"
            faults.forbidden(at, "may not specify more than 1 volume type")
    return names[0] if names else ""


def _validate_own_fields(name: str, source: Any, volume_name: str, path: str, faults: FieldErrors) -> None:
    """Apply the rules that a source has only in a PersistentVolume."""
    match name:
        case "azureFile" if source.HasField("secretNamespace"):
            faults.present(f"{path}.secretNamespace", source.secretNamespace)
        case "csi":
            _validate_csi(source, path, faults)
        case "glusterfs" if source.HasField("endpointsNamespace"):
            namespace = source.endpointsNamespace
            faults.check(f"{path}.endpointsNamespace", namespace, check_name_label(namespace))
        case "iscsi":
            interface = f"{volume_name}:{source.targetPortal}".encode()
            if source.HasField("initiatorName") and len(interface) > _ISCSI_INTERFACE_BYTES_MAX:
                why = f"with initiatorName, VOLUME:PORTAL may have at most {_ISCSI_INTERFACE_BYTES_MAX} characters"
                faults.invalid(f"{path}.targetportal", source.targetPortal, why)
            if source.HasField("secretRef"):
                faults.present(f"{path}.secretRef.name", source.secretRef.name)


def _validate_csi(source: CSIPersistentVolumeSource, path: str, faults: FieldErrors) -> None:
    validate_driver_name(source.driver, f"{path}.driver", faults)
    faults.present(f"{path}.volumeHandle", source.volumeHandle)
    for field, secret in source.ListFields():
        if field.name in _CSI_SECRETS:
            faults.required_name(f"{path}.{field.name}.name", secret.name, check_name_subdomain)
            faults.required_name(f"{path}.{field.name}.namespace", secret.namespace, check_name_label)


def validate_volume_update(new: PersistentVolume, old: PersistentVolume, faults: FieldErrors) -> None:
    spec, stored = new.spec, old.spec
    sources = PersistentVolumeSource()
    sources.CopyFrom(spec.persistentVolumeSource)
    if sources.HasField("csi") and not stored.persistentVolumeSource.csi.HasField("controllerExpandSecretRef"):
        sources.csi.ClearField("controllerExpandSecretRef")
    # A restore gives a volume of our own provisioner another directory, perhaps on another node.
    is_moving = RESTORE in old.metadata.annotations and is_local(old) and is_local(new)
    if not is_moving and not same(sources, stored.persistentVolumeSource):
        faults.forbidden("spec.persistentvolumesource", "spec.persistentvolumesource is immutable after creation")
    if spec.volumeMode != stored.volumeMode:
        faults.invalid("volumeMode", spec.volumeMode, "field is immutable")
    if (
        not is_moving
        and stored.HasField("nodeAffinity")
        and not _keeps_affinity(spec.nodeAffinity, stored.nodeAffinity)
    ):
        faults.invalid("nodeAffinity", "(changed)", "field is immutable, except for updating from beta label to GA")
    if stored.HasField("volumeAttributesClassName") and not spec.HasField("volumeAttributesClassName"):
        faults.forbidden("spec.volumeAttributesClassName", "may not be removed")


def _keeps_affinity(new: VolumeNodeAffinity, old: VolumeNodeAffinity) -> bool:
    renamed = VolumeNodeAffinity()
    renamed.CopyFrom(old)
    for term, wanted_term in zip(renamed.required.nodeSelectorTerms, new.required.nodeSelectorTerms, strict=False):
        for field in ("matchExpressions", "matchFields"):
            for requirement, wanted in zip(getattr(term, field), getattr(wanted_term, field), strict=False):
                if _STABLE_LABELS.get(requirement.key, "") == wanted.key:  # an empty key has an error of its own
                    requirement.key = wanted.key
    return same(new, renamed)


def volume_warnings(volume: PersistentVolume, _old: PersistentVolume | None) -> Iterator[str]:
    spec = volume.spec
    yield from class_annotation_warnings(volume.metadata)
    if spec.persistentVolumeReclaimPolicy == "Recycle":
        yield "spec.persistentVolumeReclaimPolicy: Recycle is deprecated; use dynamic provisioning"
    for index, term in enumerate(spec.nodeAffinity.required.nodeSelectorTerms):
        yield from node_term_warnings(term, f"spec.nodeAffinity.required.nodeSelectorTerms[{index}]")
    for field, _ in spec.persistentVolumeSource.ListFields():
        if field.name in _REMOVED_SOURCES:
            name, release = _REMOVED_SOURCES[field.name]
            yield f"spec.{name}: deprecated, and without function since v{release}"
