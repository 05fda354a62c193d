"""Rules for the kinds of the group ``storage.k8s.io``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from controlplane.api.rules.core.persistent_volume import default_volume_source, validate_inline_volume
from controlplane.api.rules.core.pod_volume_sources import validate_driver_name
from controlplane.api.rules.core.pod_warnings import node_label_warning
from controlplane.api.rules.core.quantities import validate_amount
from controlplane.kube.encoding.presence import same, set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_subdomain
from controlplane.kube.validation import immutable, validate_label_selector
from controlplane.pb.k8s.core_v1_pb2 import TopologySelectorTerm
from controlplane.pb.k8s.storage_v1_pb2 import (
    CSIDriver,
    CSINode,
    CSIStorageCapacity,
    StorageClass,
    VolumeAttachment,
    VolumeAttributesClass,
)

__all__ = [
    "capacity_warnings",
    "csi_driver_warnings",
    "default_attachment",
    "default_csi_driver",
    "prepare_csi_driver_update",
    "prepare_csi_node",
    "storage_class_warnings",
    "validate_attachment",
    "validate_attachment_status",
    "validate_attributes_class",
    "validate_attributes_class_update",
    "validate_capacity",
    "validate_capacity_update",
    "validate_csi_driver",
    "validate_csi_driver_update",
    "validate_csi_node",
    "validate_csi_node_update",
    "validate_storage_class",
]

_MAP_BYTES_MAX: Final = 256 * 1024
_PARAMETERS_MAX: Final = 512
_ERROR_BYTES_MAX: Final = 1_024
_NODE_ID_BYTES_MAX: Final = 256
_DRIVER_DEFAULTS: Final[dict[str, bool | str]] = {
    "attachRequired": True,
    "fsGroupPolicy": "ReadWriteOnceWithFSType",
    "podInfoOnMount": False,
    "preventPodSchedulingIfMissing": False,
    "requiresRepublish": False,
    "seLinuxMount": False,
    "storageCapacity": False,
}


# -- StorageClass and VolumeAttributesClass ---------------------------------------------------------------------------


def validate_storage_class(storage_class: StorageClass, faults: FieldErrors) -> None:
    faults.required_name("provisioner", storage_class.provisioner.lower(), check_label_key)
    _validate_parameters(storage_class.parameters, faults)
    if storage_class.reclaimPolicy:
        faults.one_of("reclaimPolicy", storage_class.reclaimPolicy, ("Delete", "Retain"))
    faults.one_of("volumeBindingMode", storage_class.volumeBindingMode, ("Immediate", "WaitForFirstConsumer"))
    terms: set[frozenset[tuple[str, frozenset[str]]]] = {frozenset()}  # Kubernetes calls an empty term a duplicate
    for index, term in enumerate(storage_class.allowedTopologies):
        at = f"allowedTopologies[{index}].matchLabelExpressions"
        _validate_topology(term, at, faults)
        meaning = frozenset({one.key: frozenset(one.values) for one in term.matchLabelExpressions}.items())
        if meaning in terms:
            faults.duplicate(at, "")
        terms.add(meaning)


def _validate_parameters(parameters: Mapping[str, str], faults: FieldErrors) -> None:
    if len(parameters) > _PARAMETERS_MAX:
        faults.too_long("parameters", _PARAMETERS_MAX)  # Kubernetes reports the number as a length
        return
    if "" in parameters:
        faults.invalid("parameters", "", "a key may not be empty")
    _validate_map_size(parameters, "parameters", faults)


def _validate_map_size(texts: Mapping[str, str], path: str, faults: FieldErrors) -> None:
    faults.at_most_bytes(path, "".join((*texts, *texts.values())), _MAP_BYTES_MAX)


def _validate_topology(term: TopologySelectorTerm, path: str, faults: FieldErrors) -> None:
    keys: set[str] = set()
    for index, requirement in enumerate(term.matchLabelExpressions):
        at = f"{path}[{index}]"
        faults.check(f"{at}.key", requirement.key, check_label_key(requirement.key))
        faults.unique(f"{at}.key", requirement.key, keys)
        faults.present(f"{at}.values", requirement.values)
        values: set[str] = set()
        for number, value in enumerate(requirement.values):
            faults.unique(f"{at}.values[{number}]", value, values)


def storage_class_warnings(storage_class: StorageClass, _old: StorageClass | None) -> Iterator[str]:
    for index, term in enumerate(storage_class.allowedTopologies):
        for number, one in enumerate(term.matchLabelExpressions):
            if warning := node_label_warning(one.key):
                yield f"allowedTopologies[{index}].matchLabelExpressions[{number}].key: {warning}"


def validate_attributes_class(attributes: VolumeAttributesClass, faults: FieldErrors) -> None:
    faults.required_name("driverName", attributes.driverName.lower(), check_label_key)
    faults.present("parameters", attributes.parameters, "must contain at least one key/value pair")
    _validate_parameters(attributes.parameters, faults)


def validate_attributes_class_update(
    new: VolumeAttributesClass, old: VolumeAttributesClass, faults: FieldErrors
) -> None:
    for name in ("driverName", "parameters"):
        if getattr(new, name) != getattr(old, name):
            faults.forbidden(name, f"updates to {name} are forbidden.")


# -- VolumeAttachment -------------------------------------------------------------------------------------------------


def default_attachment(attachment: VolumeAttachment) -> None:
    default_volume_source(attachment.spec.source.inlineVolumeSpec.persistentVolumeSource)


def validate_attachment(attachment: VolumeAttachment, faults: FieldErrors) -> None:
    spec, source = attachment.spec, attachment.spec.source
    validate_driver_name(spec.attacher, "spec.attacher", faults)
    at = "spec.source.persistentVolumeName"
    one_source = "must specify exactly one of inlineVolumeSpec and persistentVolumeName"
    if source.HasField("persistentVolumeName"):
        faults.check(at, source.persistentVolumeName, check_name_subdomain(source.persistentVolumeName))
        if source.HasField("inlineVolumeSpec"):
            faults.forbidden("spec.source", one_source)
        else:
            faults.present(at, source.persistentVolumeName)
    elif faults.present("spec.source", source.HasField("inlineVolumeSpec"), one_source):
        validate_inline_volume(source.inlineVolumeSpec, "spec.source.inlineVolumeSpec", faults)
    faults.check("spec.nodeName", spec.nodeName, check_name_subdomain(spec.nodeName))


def validate_attachment_status(attachment: VolumeAttachment, faults: FieldErrors) -> None:
    status = attachment.status
    _validate_map_size(status.attachmentMetadata, "status.attachmentMetadata", faults)
    for name, error in (("attachError", status.attachError), ("detachError", status.detachError)):
        faults.at_most_bytes(f"status.{name}.message", error.message, _ERROR_BYTES_MAX)
        faults.at_least(f"status.{name}.errorCode", error.errorCode, 0)


# -- CSIDriver --------------------------------------------------------------------------------------------------------


def default_csi_driver(driver: CSIDriver) -> None:
    set_absent(driver.spec, **_DRIVER_DEFAULTS)
    if not driver.spec.volumeLifecycleModes:
        driver.spec.volumeLifecycleModes.append("Persistent")


def prepare_csi_driver_update(new: CSIDriver, old: CSIDriver) -> None:
    """Count the changes of the spec. Unlike other kinds, a new CSIDriver has no generation."""
    if not same(new.spec, old.spec):
        new.metadata.generation = old.metadata.generation + 1


def validate_csi_driver(driver: CSIDriver, faults: FieldErrors) -> None:
    spec = driver.spec
    for mode in spec.volumeLifecycleModes:
        faults.one_of("spec.volumeLifecycleModes", mode, ("Persistent", "Ephemeral"))
    faults.one_of("spec.fsGroupPolicy", spec.fsGroupPolicy, ("File", "None", "ReadWriteOnceWithFSType"))
    audiences: set[str] = set()
    for index, request in enumerate(spec.tokenRequests):
        at = f"spec.tokenRequests[{index}]"
        if faults.unique(f"{at}.audience", request.audience, audiences) and request.HasField("expirationSeconds"):
            faults.between(f"{at}.expirationSeconds", request.expirationSeconds, 600, 1 << 32)
    if spec.HasField("nodeAllocatableUpdatePeriodSeconds"):
        faults.at_least("spec.nodeAllocatableUpdatePeriodSeconds", spec.nodeAllocatableUpdatePeriodSeconds, 10)
    if spec.HasField("serviceAccountTokenInSecrets") and not spec.tokenRequests:
        shown = str(spec.serviceAccountTokenInSecrets).lower()
        faults.invalid("spec.serviceAccountTokenInSecrets", shown, "may only be set together with tokenRequests")


def validate_csi_driver_update(new: CSIDriver, old: CSIDriver, faults: FieldErrors) -> None:
    immutable("spec.attachedRequired", new.spec.attachRequired, old.spec.attachRequired, faults)  # Kubernetes' path
    immutable("spec.volumeLifecycleModes", new.spec.volumeLifecycleModes, old.spec.volumeLifecycleModes, faults)


def csi_driver_warnings(new: CSIDriver, old: CSIDriver | None) -> Iterator[str]:
    has_new_requests = new.spec.tokenRequests and (old is None or new.spec.tokenRequests != old.spec.tokenRequests)
    if has_new_requests and not new.spec.HasField("serviceAccountTokenInSecrets"):
        yield "spec.serviceAccountTokenInSecrets is unset; set it if the driver allows it, or tokens may be logged"


# -- CSINode ----------------------------------------------------------------------------------------------------------


def prepare_csi_node(node: CSINode, _old: CSINode | None = None) -> None:
    node.ClearField("status")  # the feature gate CSIVolumeHealth is off


def validate_csi_node(node: CSINode, faults: FieldErrors) -> None:
    names: set[str] = set()
    for index, driver in enumerate(node.spec.drivers):
        at = f"spec.drivers[{index}]"
        validate_driver_name(driver.name, f"{at}.name", faults)
        faults.unique(f"{at}.name", driver.name, names)
        if faults.present(f"{at}.nodeID", driver.nodeID) and len(driver.nodeID.encode()) > _NODE_ID_BYTES_MAX:
            faults.invalid(f"{at}.nodeID", driver.nodeID, f"must have at most {_NODE_ID_BYTES_MAX} characters")
        keys: set[str] = set()
        for key in driver.topologyKeys:
            faults.present(at, key, "a topology key may not be empty")
            faults.unique(at, key, keys)
            faults.check(at, key, check_label_key(key))
        faults.at_least(f"{at}.allocatable.count", driver.allocatable.count, 0)


def validate_csi_node_update(new: CSINode, old: CSINode, faults: FieldErrors) -> None:
    """Drivers may be added and removed. Of a driver that stays, only ``allocatable`` may change."""
    stored = {driver.name: driver for driver in old.spec.drivers}
    for driver in new.spec.drivers:
        before = stored.get(driver.name, driver)
        if driver.nodeID != before.nodeID or driver.topologyKeys != before.topologyKeys:
            faults.invalid("spec.drivers", driver.name, "field is immutable")


# -- CSIStorageCapacity -----------------------------------------------------------------------------------------------


def validate_capacity(capacity: CSIStorageCapacity, faults: FieldErrors) -> None:
    validate_label_selector(capacity.nodeTopology, "nodeTopology", faults)
    faults.check("storageClassName", capacity.storageClassName, check_name_subdomain(capacity.storageClassName))
    if capacity.HasField("capacity"):
        validate_amount("storage", capacity.capacity, "capacity", faults)


def validate_capacity_update(new: CSIStorageCapacity, old: CSIStorageCapacity, faults: FieldErrors) -> None:
    topologies = [one.nodeTopology if one.HasField("nodeTopology") else None for one in (new, old)]
    immutable("nodeTopology", topologies[0], topologies[1], faults)
    immutable("storageClassName", new.storageClassName, old.storageClassName, faults)


def capacity_warnings(capacity: CSIStorageCapacity, _old: CSIStorageCapacity | None) -> Iterator[str]:
    selector = capacity.nodeTopology
    paths = {f"matchExpressions[{index}].key": one.key for index, one in enumerate(selector.matchExpressions)}
    for path, key in (paths | {f"matchLabels.{key}": key for key in selector.matchLabels}).items():
        if warning := node_label_warning(key):
            yield f"nodeTopology.{path}: {key} is {warning}"
