"""Rules for the status of a ResourceClaim: its allocation, its consumers, and the state of its devices."""

from __future__ import annotations

import re
from operator import attrgetter
from typing import Final

from controlplane.api.rules.addresses import check_interface
from controlplane.api.rules.core.pod_scheduling import validate_node_selector
from controlplane.api.rules.resource.claims import (
    ITEMS_MAX,
    default_tolerations,
    request_names,
    validate_request_name,
    validate_tolerated_taint,
)
from controlplane.api.rules.resource.parts import (
    items_of,
    validate_binding_conditions,
    validate_configuration,
    validate_driver,
    validate_json_object,
    validate_label,
    validate_pool,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import immutable, validate_conditions
from controlplane.pb.k8s.resource_v1_pb2 import (
    AllocatedDeviceStatus,
    AllocationResult,
    DeviceRequestAllocationResult,
    ResourceClaim,
)

__all__ = ["on_status", "validate_status", "validate_status_update"]

_CONSUMERS_MAX: Final = 256
_CONDITIONS_MAX: Final = 8
_ADDRESSES_MAX: Final = 16
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
#: Identifies a device, or a share of it.
_DEVICE: Final = attrgetter("driver", "pool", "device", "shareID")


def on_status(new: ResourceClaim, old: ResourceClaim) -> None:
    """Set the defaults of the allocation, and drop the state of the devices that are no longer allocated."""
    for result in new.status.allocation.devices.results:
        default_tolerations(result.tolerations)
        del result.skipNodeOperations[:]  # its feature gate is off
    released = _allocated(old) - _allocated(new)
    for index in reversed(range(len(new.status.devices))):
        if _DEVICE(new.status.devices[index]) in released:
            del new.status.devices[index]


def _allocated(claim: ResourceClaim) -> set[tuple[str, ...]]:
    return set(map(_DEVICE, claim.status.allocation.devices.results))


def validate_status(claim: ResourceClaim, faults: FieldErrors) -> None:
    status, allocated = claim.status, _allocated(claim)
    for at, consumer in items_of(status.reservedFor, "status.reservedFor", faults, _CONSUMERS_MAX, attrgetter("uid")):
        for field in ("resource", "name", "uid"):
            faults.present(f"{at}.{field}", getattr(consumer, field))
    if status.reservedFor and not status.HasField("allocation"):
        faults.forbidden("status.reservedFor", "may not be specified when `allocated` is not set")
    for at, device in items_of(status.devices, "status.devices", faults, None, _DEVICE):
        _device_status(device, at, faults)
        if _DEVICE(device) not in allocated:
            faults.invalid(at, "/".join(filter(None, _DEVICE(device))), "must be an allocated device in the claim")


def validate_status_update(new: ResourceClaim, old: ResourceClaim, faults: FieldErrors) -> None:
    """An allocation can only be added and removed. A claim that is being deleted gets no new consumers."""
    if not new.status.HasField("allocation"):
        return
    if old.status.HasField("allocation"):
        on_status(old, old)  # earlier releases stored it without defaults
        immutable("status.allocation", new.status.allocation, old.status.allocation, faults)
    else:
        _allocation(new.status.allocation, "status.allocation", faults, request_names(new.spec.devices))
    now, before = (
        set(map(attrgetter("apiGroup", "resource", "name", "uid"), one.status.reservedFor)) for one in (new, old)
    )
    if new.metadata.HasField("deletionTimestamp") and now - before:
        faults.forbidden("status.reservedFor", "new entries may not be added while `deletionTimestamp` is set")


def _allocation(allocation: AllocationResult, path: str, faults: FieldErrors, names: set[str]) -> None:
    for at, result in items_of(allocation.devices.results, f"{path}.devices.results", faults, ITEMS_MAX):
        validate_request_name(result.request, f"{at}.request", faults, names)
        _device(result, at, faults)
        validate_binding_conditions(result, at, faults)
        for index, toleration in enumerate(result.tolerations):
            validate_tolerated_taint(toleration, f"{at}.tolerations[{index}]", faults)
    for at, config in items_of(allocation.devices.config, f"{path}.devices.config", faults, 2 * ITEMS_MAX):
        faults.required_one_of(f"{at}.source", config.source, ("FromClaim", "FromClass"))
        for place, name in items_of(config.requests, f"{at}.requests", faults, ITEMS_MAX, str):
            validate_request_name(name, place, faults, names)
        validate_configuration(config.deviceConfiguration, at, faults)
    if allocation.HasField("nodeSelector"):
        validate_node_selector(allocation.nodeSelector, f"{path}.nodeSelector", faults)


def _device(device: DeviceRequestAllocationResult | AllocatedDeviceStatus, path: str, faults: FieldErrors) -> None:
    validate_driver(device.driver, f"{path}.driver", faults)
    validate_pool(device.pool, f"{path}.pool", faults)
    validate_label(device.device, f"{path}.device", faults)
    if device.HasField("shareID") and not _UUID.fullmatch(device.shareID):
        faults.invalid(f"{path}.shareID", device.shareID, "must be a UUID with dashes and in lower case")


def _device_status(device: AllocatedDeviceStatus, path: str, faults: FieldErrors) -> None:
    _device(device, path, faults)
    faults.at_most_items(f"{path}.conditions", device.conditions, _CONDITIONS_MAX)
    validate_conditions(device.conditions, f"{path}.conditions", faults)
    if device.data.raw:
        validate_json_object(device.data.raw, f"{path}.data", faults)
    network, path = device.networkData, f"{path}.networkData"
    faults.at_most_bytes(f"{path}.interfaceName", network.interfaceName, 256)
    for at, address in items_of(network.ips, f"{path}.ips", faults, _ADDRESSES_MAX, str):
        faults.check(at, address, check_interface(address))
    faults.at_most_bytes(f"{path}.hardwareAddress", network.hardwareAddress, 128)
