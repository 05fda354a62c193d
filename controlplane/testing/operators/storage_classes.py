"""The storage classes that objects name. A cluster has only the class ``local``, and other claims would never bind."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from controlplane.kube.encoding.values import items_at
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.testing.operators.manifests import Manifest, mappings_in

__all__ = ["missing_classes", "storage_class"]

_CLASS_FIELD: Final = re.compile(r"(storage|volume|pvc)[-_.]?class(es|[-_]?names?|ref)?$", re.IGNORECASE)
_STORAGE_FIELD: Final = re.compile(r"storage|persisten|volume|pvc", re.IGNORECASE)


def missing_classes(values: Any) -> set[str]:
    """Return the storage classes that objects or patches name at any depth, without those that they define.

    Return none if a role among the objects may create storage classes, because that is then the operator's work.
    """
    mappings = list(mappings_in(values))
    rules = (one for one in mappings if "storageclasses" in items_at(one, "resources"))
    if any(verb in ("create", "*") for rule in rules for verb in items_at(rule, "verbs")):
        return set()
    defined = {
        name for one in mappings if one.get("kind") == "StorageClass" for name in _names(one.get("metadata"), "name")
    }
    return {name for one in mappings for name in _named_in(one)} - defined


def storage_class(name: str) -> Manifest:
    """Return a class that works like ``local``."""
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": LOCAL_PROVISIONER,
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": True,
    }


def _named_in(mapping: dict[str, Any]) -> Iterator[str]:
    # A variable or a JSON patch has the field's name as a value.
    pairs = [*mapping.items(), (mapping.get("name") or mapping.get("path"), mapping.get("value"))]
    for key, value in pairs:
        if _CLASS_FIELD.search(str(key)):
            yield from _names(value, "name")
        elif isinstance(value, dict) and _STORAGE_FIELD.search(str(key)):
            yield from _names(value, "class", "className")


def _names(value: Any, *keys: str) -> list[str]:
    found = [value.get(key) for key in keys] if isinstance(value, dict) else value
    return [one for one in (found if isinstance(found, list) else [found]) if isinstance(one, str) and one]
