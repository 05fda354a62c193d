"""The objects that expressions of a MutatingAdmissionPolicy construct: ``Object{...}`` and ``JSONPatch{...}``.

The type of a nested object is named after its path, such as ``Object.spec.containers``. As in Kubernetes, the compiler
does not know the schema, so these types have all fields. Their names are checked when a result becomes JSON.
"""

from __future__ import annotations

import base64
import math
from typing import Any, Final

from controlplane.api.cel.functions import spend_chars
from controlplane.api.cel.types import DYN, STRING, Duration, EvaluationError, Timestamp, Type, type_name
from controlplane.kube.encoding.documents import DEPTH_MAX
from controlplane.kube.regex import Steps

__all__ = ["JSON_PATCH", "OBJECT", "ConstructedObject", "as_json", "field_type", "is_constructible"]

OBJECT: Final = Type("Object")
JSON_PATCH: Final = Type("JSONPatch")
_PATCH_FIELDS: Final = {"op": STRING, "path": STRING, "from": STRING, "value": DYN}


class ConstructedObject(dict[str, Any]):
    """The fields of an object that an expression has constructed."""

    def __init__(self, type: Type) -> None:
        super().__init__()
        self.type = type


def is_constructible(kind: Type) -> bool:
    """Return whether the expressions of a mutation can construct objects of a type."""
    return kind == JSON_PATCH or kind.name.partition(".")[0] == OBJECT.name


def field_type(kind: Type, name: str) -> Type | None:
    """Return the type of a field of a constructible type, or None if there is no such field."""
    return _PATCH_FIELDS.get(name) if kind == JSON_PATCH else DYN


def as_json(value: Any, steps: Steps, path: str = "", depth: int = 0) -> Any:
    """Return a copy of a value that contains only plain JSON values.

    ``path`` is the type name that an object must have at this place; empty if any name is allowed. The copy costs
    steps, because a short expression can repeat a large value many times.

    Raises:
        EvaluationError: JSON cannot represent the value, or an object has the type of another field.
    """
    steps.spend(1)
    if depth > DEPTH_MAX:
        raise EvaluationError(f"the result has more than {DEPTH_MAX} levels")
    if isinstance(value, ConstructedObject) and value.type != JSON_PATCH:
        if path and value.type.name != path:
            raise EvaluationError(f'type mismatch: unexpected type name "{value.type}", expected "{path}"')
        path = value.type.name
    if isinstance(value, dict):
        if not all(isinstance(key, str) for key in value):
            raise EvaluationError("the keys of a map in the result must be strings")
        spend_chars(steps, *value)
        return {key: as_json(item, steps, path and f"{path}.{key}", depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [as_json(item, steps, path, depth + 1) for item in value]
    return _scalar(value, steps)


def _scalar(value: Any, steps: Steps) -> Any:
    match value:
        case str() | bytes():
            spend_chars(steps, value)
            return value if isinstance(value, str) else base64.b64encode(value).decode()
        case None | bool():
            return value
        case int():
            return int(value)
        case float() if math.isfinite(value):
            return value
        case Timestamp() | Duration():
            return str(value)
    raise EvaluationError(f"JSON cannot represent a value of type {type_name(value)} in the result")
