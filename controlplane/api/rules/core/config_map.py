"""Rules for ConfigMaps."""

from __future__ import annotations

from typing import Any

from controlplane.base.limits import MIB
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_config_key
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap

__all__ = ["validate_config_map", "validate_config_map_update", "validate_frozen_data"]


def validate_config_map(config_map: ConfigMap, faults: FieldErrors) -> None:
    for key in config_map.data:
        faults.check(f"data[{key}]", key, check_config_key(key))
        if key in config_map.binaryData:
            faults.invalid(f"data[{key}]", key, "a key may not be in both data and binaryData")
    for key in config_map.binaryData:
        faults.check(f"binaryData[{key}]", key, check_config_key(key))
    values = (*(text.encode() for text in config_map.data.values()), *config_map.binaryData.values())
    if sum(map(len, values)) > MIB:
        faults.too_long("[]", MIB)  # Kubernetes' path for the whole object


def validate_config_map_update(new: ConfigMap, old: ConfigMap, faults: FieldErrors) -> None:
    validate_frozen_data(new, old, ("data", "binaryData"), faults)


def validate_frozen_data(new: Any, old: Any, fields: tuple[str, ...], faults: FieldErrors) -> None:
    """Refuse changes of the data of a ConfigMap or Secret that is ``immutable``, and of that mark itself."""
    if old.immutable:
        for name in ("immutable", *fields):
            if getattr(new, name) != getattr(old, name):
                faults.forbidden(name, "field is immutable when `immutable` is set")
