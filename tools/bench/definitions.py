"""Creates CustomResourceDefinitions like those of real operators, with deep schemas and a description for most
fields."""

from __future__ import annotations

import random
from typing import Any, Final

__all__ = ["GROUP", "definition"]

GROUP: Final = "bench.example.com"
#: A description of the typical length in such schemas.
_TEXT: Final = (
    "This field says how the part of the object that it belongs to behaves when the cluster has no room left for it, "
    "and is ignored otherwise."
)
_LEAVES: Final = ("string", "string", "string", "boolean", "integer")


def definition(plural: str, fields: int) -> dict[str, Any]:
    """Return the definition of ``plural`` with this number of fields. Each field takes about 120 bytes."""
    schema = {"type": "object", "properties": {"spec": _object(fields, random.Random(plural))}}  # noqa: S311
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"plural": plural, "singular": plural[:-1], "kind": plural[:-1].title()}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
    }


def _object(fields: int, rand: random.Random) -> dict[str, Any]:
    """Return the schema of an object that has this number of fields in total, at all depths."""
    properties: dict[str, Any] = {}
    while fields > 0:
        name = f"{rand.choice(('max', 'min', 'use', 'pod'))}Option{len(properties)}"
        below = min(fields - 1, int(fields * rand.random() * 0.6)) if len(properties) % 3 == 0 else 0
        node = _object(below, rand) if below else {"type": rand.choice(_LEAVES)}
        properties[name] = {"type": "array", "items": node} if below and rand.random() < 0.2 else node
        if rand.random() < 0.6:
            properties[name]["description"] = _TEXT
        fields -= 1 + below
    return {"type": "object", "properties": properties}
