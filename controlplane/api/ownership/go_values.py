"""An object as Kubernetes' Go types hold it, in plain JSON values.

Owners are computed from that form, which is also the form of answers. In it, a struct that is no pointer exists even if
it is empty, and an empty string, number, list or map is absent. So the creator of a pod owns ``resources`` of each
container but not ``spec``, which even an empty pod has. Custom resources have no Go types, and stay as they are.
"""

from __future__ import annotations

from typing import Any

from controlplane.api.codec import as_answered, message_class
from controlplane.api.kind import Kind
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.schema import Schema, published

__all__ = ["empty_values", "go_values", "schema_of"]


def schema_of(kind: Kind) -> Schema | None:
    """The schema that tells how the fields of a kind are owned and merged."""
    return published(kind.api_version, kind.kind) if kind.schema is None else kind.schema()


def go_values(obj: Any) -> dict[str, Any]:
    """The whole object, without its ``managedFields``."""
    values = as_answered(obj)
    values["metadata"].pop("managedFields", None)
    return values


def empty_values(kind: Kind) -> dict[str, Any]:
    """The object with which a new object is compared."""
    message = message_class(kind)
    return {"metadata": {}} if message is None else _without_pod_security(answer_json(message()))


def _without_pod_security(values: dict[str, Any]) -> dict[str, Any]:
    """Every answer has the ``securityContext`` of a pod, but in Go that is a default, which the creator owns."""
    kept = {name: value for name, value in values.items() if name != "securityContext"}
    return {name: _without_pod_security(value) if isinstance(value, dict) else value for name, value in kept.items()}
