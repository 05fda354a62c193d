"""Small rules that the parts of a pod share: required fields, choices, file paths, IDs and quantities."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Container, EphemeralContainer, PodSpec
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "ID_MAX", "PULL_POLICIES", "all_containers", "as_container", "is_set", "optional_choice", "parsed_amount",
     "required_fields",  "validate_file_name", "validate_ids",
    "validate_no_parent", "validate_relative_path",
]  # fmt: skip

#: The largest ID of a user or group.
ID_MAX: Final = (1 << 31) - 1
PULL_POLICIES: Final = ("Always", "IfNotPresent", "Never")


def as_container(ephemeral: EphemeralContainer) -> Container:
    """Convert an ephemeral container to a Container. The fields of both have the same numbers."""
    return Container.FromString(ephemeral.ephemeralContainerCommon.SerializeToString())


def all_containers(spec: PodSpec, path: str) -> Iterator[tuple[str, Container]]:
    """Yield the init containers, the containers and copies of the ephemeral containers, each with its path."""
    for index, container in enumerate(spec.initContainers):
        yield f"{path}.initContainers[{index}]", container
    for index, container in enumerate(spec.containers):
        yield f"{path}.containers[{index}]", container
    for index, ephemeral in enumerate(spec.ephemeralContainers):
        yield f"{path}.ephemeralContainers[{index}]", as_container(ephemeral)


def is_set(message: Any, name: str) -> bool:
    """Whether a list has items, or another field is present."""
    if message.DESCRIPTOR.fields_by_name[name].is_repeated:
        return bool(getattr(message, name))
    return bool(message.HasField(name))


def required_fields(message: Any, names: tuple[str, ...], path: str, faults: FieldErrors) -> None:
    """Require that these strings or lists are not empty."""
    for name in names:
        if not getattr(message, name):
            faults.required(f"{path}.{name}")


def optional_choice(message: Any, name: str, choices: tuple[str, ...], path: str, faults: FieldErrors) -> None:
    """Require that the field ``name`` is absent or one of ``choices``."""
    if message.HasField(name):
        faults.one_of(f"{path}.{name}", getattr(message, name), choices)


def validate_ids(message: Any, names: tuple[str, ...], path: str, faults: FieldErrors) -> None:
    """Validate the fields that hold the ID of a user or group."""
    for name in names:
        faults.between(f"{path}.{name}", getattr(message, name), 0, ID_MAX)


def validate_no_parent(value: str, path: str, faults: FieldErrors) -> None:
    """Refuse a file path that has the element ``..``."""
    if ".." in value.split("/"):
        faults.invalid(path, value, "must not contain '..'")


def validate_relative_path(value: str, path: str, faults: FieldErrors) -> None:
    """Refuse a file path that leaves its directory."""
    if value.startswith("/"):
        faults.invalid(path, value, "must be a relative path")
    validate_no_parent(value, path, faults)


def validate_file_name(value: str, path: str, faults: FieldErrors) -> None:
    """Validate the path of a file that a node writes into a volume. Names that begin with ``..`` are the node's."""
    if not value:
        faults.required(path)
    validate_relative_path(value, path, faults)
    if value.startswith("..") and not value.startswith("../"):
        faults.invalid(path, value, "must not start with '..'")


def parsed_amount(quantity: Quantity, path: str, faults: FieldErrors) -> int:
    """Return a quantity in billionths. A malformed one, which only protobuf can carry, is an error and counts as 0."""
    try:
        return to_nano(quantity.string or "0")
    except QuantityError as error:
        faults.invalid(path, quantity.string, str(error))
        return 0
