"""Validation of ConfigMaps."""

from __future__ import annotations

from controlplane.base.limits import MIB
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_config_key,
)
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap

__all__ = ["validate_config_map", "validate_config_map_update"]


def validate_config_map(config_map: ConfigMap, faults: FieldErrors) -> None:
    """Validate a ConfigMap. Its keys must be valid file names, and a key may not be in both ``data`` and
    ``binaryData``."""
    for path, keys in (("data", config_map.data), ("binaryData", config_map.binaryData)):
        for key in keys:
            faults.check(f"{path}[{key}]", key, check_config_key(key))
    for key in set(config_map.data) & set(config_map.binaryData):
        faults.invalid(f"data.{key}", key, "a key may not be in both data and binaryData")
    data = (*(text.encode() for text in config_map.data.values()), *config_map.binaryData.values())
    if sum(map(len, data)) > MIB:
        faults.causes.append(FieldCause("[]", f"Too long: may not be more than {MIB} bytes", "FieldValueTooLong"))


def validate_config_map_update(new: ConfigMap, old: ConfigMap, faults: FieldErrors) -> None:
    """If ``immutable`` is set, the data and ``immutable`` itself cannot change."""
    if not old.immutable:
        return
    if not new.immutable:
        faults.forbidden("immutable", "field is immutable when `immutable` is set")
    for name in ("data", "binaryData"):
        if dict(getattr(new, name)) != dict(getattr(old, name)):
            faults.forbidden(name, "field is immutable when `immutable` is set")
