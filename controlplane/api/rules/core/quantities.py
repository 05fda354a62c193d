"""Rules for lists of resources: their names and their amounts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.kube.pod_amounts import amounts
from controlplane.kube.quantity import QuantityError, canonical, to_nano
from controlplane.kube.quota_usage import OBJECT_COUNTS
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "check_container_resource",
    "check_quota_resource",
    "check_resource",
    "is_extended",
    "is_native",
    "may_overcommit",
    "round_up",
    "validate_amount",
]

_OF_CONTAINERS: Final = ("cpu", "ephemeral-storage", "memory")
#: The names under which quotas count objects.
_COUNTS: Final = OBJECT_COUNTS | {"services.loadbalancers", "services.nodeports"}
_OF_QUOTAS: Final = frozenset(
    {*_COUNTS, "requests.storage"}
    | {f"{prefix}{name}" for prefix in ("", "limits.", "requests.") for name in _OF_CONTAINERS}
)
_MILLI: Final = 10**6
_ONE: Final = 10**9


def is_native(name: str) -> bool:
    """Whether Kubernetes itself defines a resource."""
    return "/" not in name or "kubernetes.io/" in name


def is_extended(name: str) -> bool:
    """Whether a name is that of an extended resource, such as ``example.com/gpu``."""
    return not is_native(name) and not name.startswith("requests.") and check_label_key(f"requests.{name}") is None


def may_overcommit(name: str) -> bool:
    """Whether the request of a resource may be less than its limit."""
    return is_native(name) and not name.startswith("hugepages-")


def check_resource(name: str) -> str | None:
    """Check the name of a resource of any use."""
    return None if name == "storage" else check_quota_resource(name)


def check_quota_resource(name: str) -> str | None:
    """Check the name of a resource in a quota."""
    if "/" in name or name in _OF_QUOTAS or name.startswith(("hugepages-", "requests.hugepages-")):
        return check_label_key(name)
    return "must be a standard resource type or fully qualified"


def check_container_resource(name: str) -> str | None:
    """Check the name of a resource that a container can request."""
    if "/" not in name and name not in _OF_CONTAINERS and not name.startswith("hugepages-"):
        return "must be a standard resource for containers"
    if not is_native(name) and not is_extended(name):
        return "must be the name of an extended resource, such as 'example.com/gpu'"
    return check_label_key(name)


def validate_amount(name: str, quantity: Quantity, path: str, faults: FieldErrors) -> None:
    """Refuse a negative amount of the resource ``name``, and a fraction of an object or of a device."""
    try:
        nano = to_nano(quantity.string)
    except QuantityError as error:  # only protobuf can carry a malformed quantity
        faults.invalid(path, quantity.string, str(error))
        return
    if nano < 0:
        faults.invalid(path, quantity.string, "must be greater than or equal to 0")
    if nano % _ONE and (name in _COUNTS or is_extended(name)):
        faults.invalid(path, quantity.string, "must be an integer")


def round_up(quantities: Mapping[str, Quantity]) -> None:
    """Round amounts to thousandths, away from zero, in place."""
    for name, nano in amounts(quantities).items():
        if nano % _MILLI:
            millis = -(-abs(nano) // _MILLI)
            quantities[name].string = canonical(f"{millis if nano > 0 else -millis}m")
