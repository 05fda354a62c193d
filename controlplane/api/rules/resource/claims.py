"""Defaults and validation of DeviceClasses, of the specs of ResourceClaims, and of ResourceClaimTemplates."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

from controlplane.api.rules.core.quantities import is_extended
from controlplane.api.rules.resource.parts import (
    EFFECTS,
    items_of,
    validate_attribute_name,
    validate_configuration,
    validate_label,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value, check_name_subdomain
from controlplane.kube.regex import Steps
from controlplane.kube.validation import validate_annotations, validate_labels
from controlplane.pb.k8s.resource_v1_pb2 import (
    DeviceClaim,
    DeviceClass,
    DeviceConstraint,
    DeviceRequest,
    DeviceSelector,
    DeviceSubRequest,
    DeviceToleration,
    ExactDeviceRequest,
    ResourceClaim,
    ResourceClaimTemplate,
)

__all__ = [
    "ITEMS_MAX",
    "default_claim",
    "default_template",
    "default_tolerations",
    "request_names",
    "validate_claim",
    "validate_class",
    "validate_request_name",
    "validate_template",
    "validate_tolerated_taint",
]

#: Maximum number of requests, constraints, configurations, selectors and allocated devices.
ITEMS_MAX: Final = 32
_ALTERNATIVES_MAX: Final = 8
_EXPRESSION_BYTES_MAX: Final = 10 * 1024
#: Budget for compiling the selectors of one object, in the steps of ``kube.regex``.
_STEPS_MAX: Final = 2_000_000
_NAME: Final = attrgetter("name")


def default_claim(claim: ResourceClaim) -> None:
    _default_devices(claim.spec.devices)


def default_template(template: ResourceClaimTemplate) -> None:
    _default_devices(template.spec.spec.devices)


def _default_devices(devices: DeviceClaim) -> None:
    for request in devices.requests:
        choices: list[ExactDeviceRequest | DeviceSubRequest] = [request.exactly] if request.HasField("exactly") else []
        for choice in (*choices, *request.firstAvailable):
            choice.allocationMode = choice.allocationMode or "ExactCount"
            if choice.allocationMode == "ExactCount":
                choice.count = choice.count or 1
            default_tolerations(choice.tolerations)
            del choice.derivedAttributes[:]  # its feature gate is off


def default_tolerations(tolerations: Iterable[DeviceToleration]) -> None:
    for toleration in tolerations:
        toleration.operator = toleration.operator or "Equal"


def validate_class(device_class: DeviceClass, faults: FieldErrors) -> None:
    spec = device_class.spec
    _selectors(spec.selectors, "spec.selectors", faults, Steps(_STEPS_MAX))
    for at, config in items_of(spec.config, "spec.config", faults, ITEMS_MAX):
        validate_configuration(config.deviceConfiguration, at, faults)
    name = spec.extendedResourceName
    if spec.HasField("extendedResourceName") and not is_extended(name):
        faults.invalid("spec.extendedResourceName", name, "must be a valid extended resource name")


def validate_claim(claim: ResourceClaim, faults: FieldErrors) -> None:
    _devices(claim.spec.devices, "spec.devices", faults)


def validate_template(template: ResourceClaimTemplate, faults: FieldErrors) -> None:
    meta = template.spec.metadata
    validate_labels(meta.labels, "spec.metadata.labels", faults)
    validate_annotations(meta.annotations, "spec.metadata.annotations", faults)
    for field, value in meta.ListFields():
        if field.name not in ("labels", "annotations") and value:
            faults.forbidden(f"spec.metadata.{field.name}", "cannot be set")
    _devices(template.spec.spec.devices, "spec.spec.devices", faults)


def _devices(devices: DeviceClaim, path: str, faults: FieldErrors) -> None:
    names, steps = request_names(devices), Steps(_STEPS_MAX)
    for at, request in items_of(devices.requests, f"{path}.requests", faults, ITEMS_MAX, _NAME):
        _request(request, at, faults, steps)
    for at, constraint in items_of(devices.constraints, f"{path}.constraints", faults, ITEMS_MAX):
        _constraint(constraint, at, faults, names)
    for at, config in items_of(devices.config, f"{path}.config", faults, ITEMS_MAX):
        for place, name in items_of(config.requests, f"{at}.requests", faults, ITEMS_MAX, str):
            validate_request_name(name, place, faults, names)
        validate_configuration(config.deviceConfiguration, at, faults)


def request_names(devices: DeviceClaim) -> set[str]:
    """Return the names by which other fields refer to the requests of a claim and to their alternatives."""
    alternatives = (f"{request.name}/{one.name}" for request in devices.requests for one in request.firstAvailable)
    return {*map(_NAME, devices.requests), *alternatives}


def validate_request_name(name: str, path: str, faults: FieldErrors, names: set[str]) -> None:
    """Validate a reference to one of :func:`request_names`."""
    if name not in names:
        why = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'"
        faults.invalid(path, name, why)
        return
    for segment in name.split("/"):
        validate_label(segment, path, faults)


def _request(request: DeviceRequest, path: str, faults: FieldErrors, steps: Steps) -> None:
    validate_label(request.name, f"{path}.name", faults)
    why = "exactly one of `exactly` or `firstAvailable` is required"
    if request.HasField("exactly") and request.firstAvailable:
        faults.invalid(path, "<value omitted>", f"{why}, but multiple fields are set")
    if request.HasField("exactly"):
        _choice(request.exactly, f"{path}.exactly", faults, steps)
    else:
        faults.present(path, request.firstAvailable, why)
    for at, one in items_of(request.firstAvailable, f"{path}.firstAvailable", faults, _ALTERNATIVES_MAX, _NAME):
        validate_label(one.name, f"{at}.name", faults)
        _choice(one, at, faults, steps)


def _choice(choice: ExactDeviceRequest | DeviceSubRequest, path: str, faults: FieldErrors, steps: Steps) -> None:
    faults.required_name(f"{path}.deviceClassName", choice.deviceClassName, check_name_subdomain)
    _selectors(choice.selectors, f"{path}.selectors", faults, steps)
    faults.one_of(f"{path}.allocationMode", choice.allocationMode, ("All", "ExactCount"))
    if choice.allocationMode == "All" and choice.count:
        faults.invalid(f"{path}.count", choice.count, "must not be specified when allocationMode is 'All'")
    elif choice.allocationMode == "ExactCount":
        faults.at_least(f"{path}.count", choice.count, 1)
    for index, toleration in enumerate(choice.tolerations):
        _toleration(toleration, f"{path}.tolerations[{index}]", faults)


def _selectors(selectors: Sequence[DeviceSelector], path: str, faults: FieldErrors, steps: Steps) -> None:
    for at, selector in items_of(selectors, path, faults, ITEMS_MAX):
        text = selector.cel.expression
        if len(text.encode()) > _EXPRESSION_BYTES_MAX:
            faults.too_long(f"{at}.cel.expression", _EXPRESSION_BYTES_MAX)
        elif faults.present(f"{at}.cel", selector.HasField("cel")):
            # imported here because it is slow to load and most clusters have no devices
            from controlplane.api.cel.devices import check_selector

            faults.check(f"{at}.cel.expression", text, check_selector(text, steps))


def validate_tolerated_taint(toleration: DeviceToleration, path: str, faults: FieldErrors) -> None:
    """Validate a toleration except its value, which Kubernetes does not check in an allocation."""
    if toleration.key:
        faults.check(f"{path}.key", toleration.key, check_label_key(toleration.key))
    faults.one_of(f"{path}.operator", toleration.operator, ("Equal", "Exists"))
    if toleration.effect:
        faults.one_of(f"{path}.effect", toleration.effect, EFFECTS)


def _toleration(toleration: DeviceToleration, path: str, faults: FieldErrors) -> None:
    validate_tolerated_taint(toleration, path, faults)
    if toleration.operator == "Exists" and toleration.value:
        faults.invalid(f"{path}.value", toleration.value, "must be empty for operator `Exists`")
    elif toleration.operator == "Equal":
        faults.check(f"{path}.value", toleration.value, check_label_value(toleration.value))


def _constraint(constraint: DeviceConstraint, path: str, faults: FieldErrors, names: set[str]) -> None:
    for at, name in items_of(constraint.requests, f"{path}.requests", faults, ITEMS_MAX, str):
        validate_request_name(name, at, faults, names)
    if not constraint.HasField("matchAttribute") and not constraint.HasField("distinctAttribute"):
        faults.required(path, 'exactly one of "matchAttribute" or "distinctAttribute" is required')
        return
    field = "matchAttribute" if constraint.HasField("matchAttribute") else "distinctAttribute"
    attribute = getattr(constraint, field)
    validate_attribute_name(attribute, f"{path}.{field}", faults)
    if "/" not in attribute:
        faults.invalid(f"{path}.{field}", attribute, "must be a domain and a name separated by a slash")
