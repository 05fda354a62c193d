"""Validation of the names and lists that several kinds of dynamic resource allocation have."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.pb.k8s.resource_v1_pb2 import Device, DeviceConfiguration, DeviceRequestAllocationResult

__all__ = [
    "EFFECTS",
    "items_of",
    "validate_attribute_name",
    "validate_binding_conditions",
    "validate_configuration",
    "validate_driver",
    "validate_json_object",
    "validate_label",
    "validate_pool",
]


#: The effects of a device's taint.
EFFECTS: Final = ("NoExecute", "NoSchedule", "None")
_DRIVER_MAX: Final = 63
_POOL_MAX: Final = 253
_IDENTIFIER_MAX: Final = 32
_JSON_BYTES_MAX: Final = 10 * 1024
_BINDING_CONDITIONS_MAX: Final = 4
_IDENTIFIER: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def items_of[ItemT](
    items: Sequence[ItemT],
    path: str,
    faults: FieldErrors,
    limit: int | None,
    key: Callable[[ItemT], Hashable] | None = None,
) -> Iterator[tuple[str, ItemT]]:
    """Yield the path and the value of each item, unless there are too many. Items with the same key are errors."""
    if limit is None or faults.at_most_items(path, items, limit):
        seen: set[Hashable] = set()
        for index, item in enumerate(items):
            if key is not None:
                faults.unique(f"{path}[{index}]", key(item), seen)
            yield f"{path}[{index}]", item


def validate_label(name: str, path: str, faults: FieldErrors) -> None:
    """Validate the name of a request, a device or a counter."""
    faults.check(path, name, check_name_label(name))


def validate_driver(name: str, path: str, faults: FieldErrors) -> None:
    faults.required_name(path, name, lambda text: check_name_subdomain(text.lower()))
    faults.at_most_bytes(path, name, _DRIVER_MAX)


def validate_pool(name: str, path: str, faults: FieldErrors) -> None:
    faults.required_name(path, name, lambda text: next(filter(None, map(check_name_subdomain, text.split("/"))), None))
    faults.at_most_bytes(path, name, _POOL_MAX)


def validate_attribute_name(name: str, path: str, faults: FieldErrors) -> None:
    """Validate the name of an attribute or a capacity: an identifier, which can follow a domain and a slash."""
    domain, slash, identifier = name.rpartition("/")
    if "/" in domain:  # Kubernetes does not check names with several slashes
        return
    if domain:
        validate_driver(domain, path, faults)
    elif slash:
        faults.invalid(path, name, "the domain must not be empty")
    faults.at_most_bytes(path, identifier, _IDENTIFIER_MAX)
    if not _IDENTIFIER.fullmatch(identifier):
        faults.invalid(path, identifier, "must start with a letter or '_', followed by letters, digits and '_'")


def validate_configuration(configuration: DeviceConfiguration, path: str, faults: FieldErrors) -> None:
    if faults.present(f"{path}.opaque", configuration.HasField("opaque")):
        validate_driver(configuration.opaque.driver, f"{path}.opaque.driver", faults)
        validate_json_object(configuration.opaque.parameters.raw, f"{path}.opaque.parameters", faults)


def validate_json_object(raw: bytes, path: str, faults: FieldErrors) -> None:
    """Validate the data that only a driver understands."""
    if len(raw) > _JSON_BYTES_MAX:
        faults.too_long(path, _JSON_BYTES_MAX)
    elif faults.present(path, raw not in (b"", b"null")) and not isinstance(json.loads(raw), dict):
        faults.invalid(path, "<value omitted>", "must be a valid JSON object")


def validate_binding_conditions(device: Device | DeviceRequestAllocationResult, path: str, faults: FieldErrors) -> None:
    """Validate the conditions that tell whether a device is ready for a pod, or has failed."""
    ready, failed = device.bindingConditions, device.bindingFailureConditions
    for field, own, other in (("bindingConditions", ready, failed), ("bindingFailureConditions", failed, ready)):
        if other and not own:
            faults.invalid(f"{path}.{field}", [], "bindingConditions and bindingFailureConditions need each other")
        for at, condition in items_of(own, f"{path}.{field}", faults, _BINDING_CONDITIONS_MAX, str):
            faults.check(at, condition, check_label_key(condition))
            if own is failed and condition in ready:
                faults.invalid(at, condition, "bindingFailureConditions must not overlap with bindingConditions")
