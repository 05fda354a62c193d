"""Validation of references to a pod's own fields and resources, which variables and volume files use."""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.core.pod_checks import parsed_amount
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.kube.quantity import canonical
from controlplane.pb.k8s.core_v1_pb2 import ObjectFieldSelector, ResourceFieldSelector

__all__ = ["FIELDS_OF_FILES", "FIELDS_OF_VARIABLES", "validate_field_reference", "validate_resource_reference"]

_MAPS: Final = ("metadata.annotations", "metadata.labels")
_NAMES: Final = ("metadata.name", "metadata.namespace", "metadata.uid")
FIELDS_OF_FILES: Final = (*_MAPS, *_NAMES)
FIELDS_OF_VARIABLES: Final = (
    *_NAMES, "spec.nodeName", "spec.serviceAccountName", "status.hostIP", "status.hostIPs", "status.podIP",
    "status.podIPs",
)  # fmt: skip
#: Other fields are invalid. These are merely unsupported in a place that does not allow them.
_KNOWN_FIELDS: Final = frozenset(
    {*FIELDS_OF_FILES, *FIELDS_OF_VARIABLES, "spec.restartPolicy", "spec.schedulerName", "status.phase"}
)
_RESOURCES: Final = tuple(
    f"{part}.{name}" for part in ("limits", "requests") for name in ("cpu", "ephemeral-storage", "memory")
)
_HUGE_PAGES: Final = ("limits.hugepages-", "requests.hugepages-")
_CPU_DIVISORS: Final = ("1m", "1")
_BYTE_DIVISORS: Final = ("1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei")


def validate_field_reference(
    reference: ObjectFieldSelector, allowed: tuple[str, ...], path: str, faults: FieldErrors
) -> None:
    """Validate a ``fieldRef``. It names one of the ``allowed`` fields, a label or an annotation."""
    field = "spec.nodeName" if reference.fieldPath == "spec.host" else reference.fieldPath
    base, bracket, key = field.removesuffix("']").partition("['")
    if not field:
        faults.required(f"{path}.fieldPath")
    elif reference.apiVersion not in ("", "v1"):
        faults.invalid(f"{path}.fieldPath", field, f"pods have no version {reference.apiVersion!r}: use v1")
    elif bracket and base in _MAPS and field.endswith("']"):
        faults.check(path, key, check_label_key(key.lower() if base == "metadata.annotations" else key))
    elif field not in _KNOWN_FIELDS:
        choices = ", ".join((*allowed, *(f"{name}['KEY']" for name in _MAPS)))
        faults.invalid(f"{path}.fieldPath", field, f"field label not supported; use one of {choices}")
    else:
        faults.one_of(f"{path}.fieldPath", field, allowed)


def validate_resource_reference(
    reference: ResourceFieldSelector, path: str, faults: FieldErrors, *, needs_container: bool
) -> None:
    """Validate a ``resourceFieldRef``. A volume belongs to no container, so its references must name one."""
    resource = reference.resource
    is_known = resource in _RESOURCES or resource.startswith(_HUGE_PAGES)
    if needs_container and not reference.containerName:
        faults.required(f"{path}.containerName")
    elif not resource:
        faults.required(f"{path}.resource")
    elif not is_known:
        faults.unsupported(f"{path}.resource", resource, _RESOURCES)
    if parsed_amount(reference.divisor, f"{path}.divisor", faults) and is_known:
        divisors = _CPU_DIVISORS if resource in ("limits.cpu", "requests.cpu") else _BYTE_DIVISORS
        if canonical(reference.divisor.string) not in divisors:
            faults.invalid(f"{path}.divisor", reference.divisor.string, f"must be one of {', '.join(divisors)}")
