"""Defaults and validation of ResourceSlices, in which drivers publish devices, and of DeviceTaintRules."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Final

from controlplane.api.rules.core.pod_scheduling import validate_node_selector
from controlplane.api.rules.resource.parts import (
    EFFECTS,
    items_of,
    validate_attribute_name,
    validate_binding_conditions,
    validate_driver,
    validate_label,
    validate_pool,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value, check_name_label, check_name_subdomain
from controlplane.kube.quantity import to_nano
from controlplane.kube.validation import validate_conditions
from controlplane.pb.k8s.resource_pb2 import Quantity
from controlplane.pb.k8s.resource_v1_pb2 import (
    CapacityRequestPolicy,
    Counter,
    Device,
    DeviceAttribute,
    DeviceTaint,
    DeviceTaintRule,
    ResourceSlice,
    ResourceSliceSpec,
)

__all__ = [
    "default_slice",
    "new_rule",
    "new_slice",
    "set_rule_time",
    "set_slice_times",
    "slice_warnings",
    "validate_rule",
    "validate_rule_status",
    "validate_slice",
]

_DEVICES_MAX: Final = 128
#: The limit if a device of the slice has taints or consumes counters.
_COMPLEX_DEVICES_MAX: Final = 64
_COUNTER_SETS_MAX: Final = 8
_COUNTERS_MAX: Final = 32
_CONSUMPTIONS_MAX: Final = 2
_ATTRIBUTES_MAX: Final = 32
_VALUE_BYTES_MAX: Final = 64
_VALID_VALUES_MAX: Final = 10
_TAINTS_MAX: Final = 16
_CONDITIONS_MAX: Final = 8
#: Keys of attributes and capacities are shortened to this length in the paths of errors.
_ATTRIBUTE_KEY_MAX: Final = 96
_NAME: Final = attrgetter("name")
_NUMBER: Final = r"(0|[1-9][0-9]*+)"
_PRERELEASE: Final = rf"([0-9]*+[A-Za-z-][0-9A-Za-z-]*+|{_NUMBER})"
_VERSION: Final = re.compile(
    rf"{_NUMBER}(\.{_NUMBER}){{2}}(-{_PRERELEASE}(\.{_PRERELEASE})*+)?(\+[0-9A-Za-z-]++(\.[0-9A-Za-z-]++)*+)?"
)


def default_slice(published: ResourceSlice) -> None:
    """Drop the fields whose feature gates are off."""
    published.spec.ClearField("partitionTypeAttribute")
    published.spec.ClearField("skipNodeOperations")
    for device in published.spec.devices:
        device.ClearField("nodeAllocatableResources")
        for consumption in device.consumesCounters:
            consumption.ClearField("compatibilityGroups")
        for attribute in device.attributes.values():
            del attribute.ints[:], attribute.bools[:], attribute.strings[:], attribute.versions[:]


def new_slice(published: ResourceSlice) -> None:
    set_slice_times(published, published, published.metadata.creationTimestamp.seconds)


def set_slice_times(new: ResourceSlice, _old: ResourceSlice, now_s: int) -> None:
    """Set ``timeAdded`` in the taints that lack it."""
    for device in new.spec.devices:
        for taint in device.taints:
            taint.timeAdded.seconds = taint.timeAdded.seconds or now_s


def validate_slice(published: ResourceSlice, faults: FieldErrors) -> None:
    spec = published.spec
    validate_driver(spec.driver, "spec.driver", faults)
    validate_pool(spec.pool.name, "spec.pool.name", faults)
    faults.at_least("spec.pool.generation", spec.pool.generation, 0)
    faults.at_least("spec.pool.resourceSliceCount", spec.pool.resourceSliceCount, 1)
    _nodes(spec, "spec", faults, ("allNodes", "perDeviceNodeSelection"))
    if spec.HasField("nodeSelector") and (terms := len(spec.nodeSelector.nodeSelectorTerms)) != 1:
        faults.invalid("spec.nodeSelector.nodeSelectorTerms", terms, "must have exactly one node selector term")
    if spec.devices and spec.sharedCounters:
        faults.invalid("spec", "", "only one of `sharedCounters` or `devices` is allowed")
    limit = _COMPLEX_DEVICES_MAX if any(one.taints or one.consumesCounters for one in spec.devices) else _DEVICES_MAX
    for at, device in items_of(spec.devices, "spec.devices", faults, limit, _NAME):
        _device(device, at, faults)
        if spec.perDeviceNodeSelection:
            _nodes(device, at, faults, ("allNodes",))
        elif device.HasField("nodeName") or device.HasField("nodeSelector") or device.HasField("allNodes"):
            why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is true"
            faults.invalid(at, device.name, why)
    for at, shared in items_of(spec.sharedCounters, "spec.sharedCounters", faults, _COUNTER_SETS_MAX, _NAME):
        faults.required_name(f"{at}.name", shared.name, check_name_label)
        _counters(shared.counters, f"{at}.counters", faults)


def slice_warnings(new: ResourceSlice, _old: ResourceSlice | None) -> Iterator[str]:
    if new.spec.driver != new.spec.driver.lower():
        yield f'spec.driver: driver names should be lowercase; "{new.spec.driver}" contains uppercase characters'


def _nodes(holder: ResourceSliceSpec | Device, path: str, faults: FieldErrors, flags: tuple[str, ...]) -> None:
    """Check that exactly one field says which nodes can use the devices. ``flags`` are the boolean ones."""
    present = {field.name: value for field, value in holder.ListFields()}
    if "nodeName" in present:
        faults.check(f"{path}.nodeName", holder.nodeName, check_name_subdomain(holder.nodeName))
    if "nodeSelector" in present:
        validate_node_selector(holder.nodeSelector, f"{path}.nodeSelector", faults)
    for flag in flags:
        if present.get(flag) is False:
            faults.invalid(f"{path}.{flag}", "false", "must be either unset or set to true")
    names = ("nodeName", "nodeSelector", *flags)
    chosen, why = [name for name in names if present.get(name)], f"exactly one of {', '.join(names)} is required"
    if faults.present(path, chosen, why) and len(chosen) > 1:
        faults.invalid(path, chosen, f"{why}, but multiple fields are set")


def _device(device: Device, path: str, faults: FieldErrors) -> None:
    validate_label(device.name, f"{path}.name", faults)
    if (count := len(device.attributes) + len(device.capacity)) > _ATTRIBUTES_MAX:
        faults.invalid(path, count, f"the total number of attributes and capacities must not exceed {_ATTRIBUTES_MAX}")
    for name, attribute in sorted(device.attributes.items()):
        at = f"{path}.attributes[{_shortened(name, _ATTRIBUTE_KEY_MAX)}]"
        validate_attribute_name(name, f"{path}.attributes", faults)
        _attribute(attribute, at, faults)
    for name, capacity in sorted(device.capacity.items()):
        at = f"{path}.capacity[{_shortened(name, _ATTRIBUTE_KEY_MAX)}]"
        validate_attribute_name(name, f"{path}.capacity", faults)
        if capacity.HasField("requestPolicy") and not device.allowMultipleAllocations:
            faults.forbidden(f"{at}.requestPolicy", "allowMultipleAllocations must be true")
        elif capacity.HasField("requestPolicy"):
            _request_policy(capacity.requestPolicy, _amount(capacity.value), f"{at}.requestPolicy", faults)
    consumptions, key = device.consumesCounters, attrgetter("counterSet")
    for at, consumption in items_of(consumptions, f"{path}.consumesCounters", faults, _CONSUMPTIONS_MAX, key):
        faults.required_name(f"{at}.counterSet", consumption.counterSet, check_name_label)
        _counters(consumption.counters, f"{at}.counters", faults)
    for at, taint in items_of(device.taints, f"{path}.taints", faults, _TAINTS_MAX):
        _taint(taint, at, faults)
    validate_binding_conditions(device, path, faults)


def _shortened(key: str, limit: int) -> str:
    return key if len(key) <= limit else f"{key[: (limit - 2) // 2]}...{key[-((limit - 3) // 2) :]}"


def _attribute(attribute: DeviceAttribute, path: str, faults: FieldErrors) -> None:
    faults.at_most_bytes(f"{path}.string", attribute.string, _VALUE_BYTES_MAX)
    faults.at_most_bytes(f"{path}.version", attribute.version, _VALUE_BYTES_MAX)
    if attribute.HasField("version") and not _VERSION.fullmatch(attribute.version):
        faults.invalid(f"{path}.version", attribute.version, "must be a string compatible with semver.org spec 2.0.0")
    if len(attribute.ListFields()) != 1:
        faults.invalid(path, "<value omitted>", "exactly one value must be specified")


def _counters(counters: Mapping[str, Counter], path: str, faults: FieldErrors) -> None:
    if faults.present(path, counters) and faults.at_most_items(path, counters, _COUNTERS_MAX):
        for name in sorted(counters):
            validate_label(name, path, faults)


def _amount(quantity: Quantity) -> int:
    return to_nano(quantity.string or "0")


def _request_policy(policy: CapacityRequestPolicy, capacity: int, path: str, faults: FieldErrors) -> None:
    """Validate the amounts in which a capacity can be shared."""
    if policy.validValues and policy.HasField("validRange"):
        faults.forbidden(path, 'cannot specify "validValues" and "validRange" at the same time')
    elif not policy.validValues and not policy.HasField("validRange"):
        return
    elif not policy.HasField("default"):
        faults.required(f"{path}.default", "required when validValues or validRange is defined")
    elif policy.validValues:
        _valid_values(policy, capacity, f"{path}.validValues", faults)
    elif faults.present(f"{path}.validRange.min", policy.validRange.HasField("min")):
        _valid_range(policy, capacity, f"{path}.validRange", faults)


def _valid_values(policy: CapacityRequestPolicy, capacity: int, path: str, faults: FieldErrors) -> None:
    previous = _amount(policy.validValues[0])
    for at, value in items_of(policy.validValues, path, faults, _VALID_VALUES_MAX, _amount):
        if _amount(value) < previous:
            faults.invalid(at, value.string, "values must be sorted in ascending order")
        if (previous := _amount(value)) > capacity:
            faults.invalid(at, value.string, "option is larger than capacity value")
    if _amount(policy.default) not in map(_amount, policy.validValues):
        faults.invalid(path, policy.default.string, "default value is not valid according to the requestPolicy")


def _valid_range(policy: CapacityRequestPolicy, capacity: int, path: str, faults: FieldErrors) -> None:
    valid = policy.validRange
    default, low, step = _amount(policy.default), _amount(valid.min), _amount(valid.step)
    if low > capacity:
        faults.invalid(f"{path}.min", valid.min.string, "must not be larger than the capacity value")
    high = _amount(valid.max) if valid.HasField("max") else default
    if not low <= default <= high:
        faults.invalid(f"{path}.default", policy.default.string, "must be between min and max")
    if valid.HasField("max") and not low <= high <= capacity:
        faults.invalid(f"{path}.max", valid.max.string, "must be between min and the capacity value")
    if not valid.HasField("step"):
        return
    amounts = [("default", policy.default), *((field.name, value) for field, value in valid.ListFields())]
    outside = [(name, value) for name, value in amounts if step > 0 and not 0 <= _amount(value) // 10**9 < 2**63]
    for name, value in outside:
        faults.invalid(f"{path}.{name}", value.string, "must be between 0 and 2^63 - 1")
    if step <= 0 or low + step > capacity:
        faults.invalid(f"{path}.step", valid.step.string, "must be positive, and one step must fit into the capacity")
    elif not outside and ((default - low) % step or (high - low) % step):
        faults.invalid(f"{path}.step", valid.step.string, "the default and max must be min plus a multiple of the step")


def _taint(taint: DeviceTaint, path: str, faults: FieldErrors) -> None:
    faults.check(f"{path}.key", taint.key, check_label_key(taint.key))
    faults.check(f"{path}.value", taint.value, check_label_value(taint.value))
    faults.required_one_of(f"{path}.effect", taint.effect, EFFECTS)


def new_rule(rule: DeviceTaintRule) -> None:
    set_rule_time(rule, DeviceTaintRule(), rule.metadata.creationTimestamp.seconds)


def set_rule_time(new: DeviceTaintRule, old: DeviceTaintRule, now_s: int) -> None:
    """Set ``timeAdded`` unless the client chose a time. Tolerations count from it, so a new effect gets a new time."""
    taint, before = new.spec.taint, old.spec.taint
    if taint.timeAdded.seconds in (0, before.timeAdded.seconds):
        taint.timeAdded.seconds = (taint.effect == before.effect and before.timeAdded.seconds) or now_s


def validate_rule(rule: DeviceTaintRule, faults: FieldErrors) -> None:
    checks = {"driver": validate_driver, "pool": validate_pool, "device": validate_label}
    for field, value in rule.spec.deviceSelector.ListFields():
        checks[field.name](value, f"spec.deviceSelector.{field.name}", faults)
    _taint(rule.spec.taint, "spec.taint", faults)


def validate_rule_status(rule: DeviceTaintRule, faults: FieldErrors) -> None:
    faults.at_most_items("status.conditions", rule.status.conditions, _CONDITIONS_MAX)
    validate_conditions(rule.status.conditions, "status.conditions", faults)
