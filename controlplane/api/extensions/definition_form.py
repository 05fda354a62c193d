"""The form in which Kubernetes stores a CustomResourceDefinition.

Kubernetes reads a definition into Go types and writes them out again. That removes unknown fields and most empty ones,
and it adds the required fields that are missing. The other built-in kinds get this form from their protobuf messages.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from controlplane.base.cooperative import let_others_run
from controlplane.kube.encoding.documents import DEPTH_MAX

__all__ = ["FormError", "in_stored_form"]


class FormError(ValueError):
    """A value does not have the type of its field. ``fields`` has the names that lead to the value."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.fields: list[str] = []


#: Returns the stored form of a value at a depth. Null becomes the empty value of the type. Raises FormError.
_Form = Callable[[Any, int], Any]


def in_stored_form(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the spec and the status of a definition in their stored form. Raises FormError."""
    found: dict[str, Any] = _DEFINITION(values, 0)
    return found


def _scalar(name: str, empty: Any, *others: type) -> _Form:
    types = (type(empty), *others)

    def form(value: Any, _depth: int) -> Any:
        if value is not None and type(value) not in types:
            raise FormError(f"must be {name}")
        return empty if value is None else value

    return form


def _integer(bits: int) -> _Form:
    def form(value: Any, _depth: int) -> Any:
        if type(value) is not int or not -(1 << bits - 1) <= value < 1 << bits - 1:
            raise FormError(f"must be an integer of {bits} bits")
        return value

    return form


def _list(item: _Form) -> _Form:
    def form(value: Any, depth: int) -> Any:
        if value is not None and type(value) is not list:
            raise FormError("must be a list")
        return [item(one, depth + 1) for one in value or ()]

    return form


def _map(item: _Form) -> _Form:
    return lambda value, depth: {key: item(one, depth + 1) for key, one in _mapping(value, depth).items()}


def _mapping(value: Any, depth: int) -> Mapping[str, Any]:
    if value is not None and not isinstance(value, dict):
        raise FormError("must be a mapping")
    if depth > DEPTH_MAX:
        raise FormError(f"is nested deeper than {DEPTH_MAX} levels")
    return value or {}


def _struct(
    *, required: Mapping[str, _Form] = {}, optional: Mapping[str, _Form] = {}, pointers: Mapping[str, _Form] = {}
) -> _Form:
    """Return the form of an object.

    Args:
        required: the fields that are always present.
        optional: the fields that are left out if they are empty.
        pointers: the fields whose empty value differs from an absent one.
    """
    fields = {**required, **optional, **pointers}

    def form(value: Any, depth: int) -> Any:
        found = {}
        for name, item in (dict.fromkeys(required) | dict(_mapping(value, depth))).items():
            if name in required or (item is not None and name in fields):
                try:
                    stored = fields[name](item, depth + 1)
                except FormError as error:
                    error.fields.insert(0, name)
                    raise
                if stored or name not in optional:
                    found[name] = stored
        return found

    return form


def _anything(value: Any, _depth: int) -> Any:
    return value


def _schema(value: Any, depth: int) -> Any:
    let_others_run()
    return _SCHEMA(value, depth)


def _schema_or_bool(value: Any, depth: int) -> Any:
    return value if isinstance(value, bool) else _schema(value, depth)


def _schema_or_list(items: _Form) -> _Form:
    """Return the form of a field that has a schema or a list. Kubernetes takes any other value for null."""

    def form(value: Any, depth: int) -> Any:
        if isinstance(value, dict):
            return _schema(value, depth)
        return (items(value, depth) or None) if isinstance(value, list) else None

    return form


def _each(form: _Form, names: str) -> dict[str, _Form]:
    return dict.fromkeys(names.split(), form)


_TEXT: Final = _scalar("a string", "")
_TEXTS: Final = _list(_TEXT)
_BOOL: Final = _scalar("true or false", False)
_RULE: Final = _struct(
    required={"rule": _TEXT},
    optional=_each(_TEXT, "message messageExpression fieldPath"),
    pointers={"reason": _TEXT, "optionalOldSelf": _BOOL},
)
_SCHEMA: Final = _struct(
    optional={
        **_each(_TEXT, "id $schema description type format title pattern"),
        **_each(_BOOL, "exclusiveMaximum exclusiveMinimum uniqueItems nullable"),
        **_each(_BOOL, "x-kubernetes-embedded-resource x-kubernetes-int-or-string"),
        **_each(_TEXTS, "required x-kubernetes-list-map-keys"),
        **_each(_list(_schema), "allOf anyOf oneOf"),
        **_each(_map(_schema), "properties patternProperties definitions"),
        "enum": _list(_anything),
        "x-kubernetes-validations": _list(_RULE),
    },
    pointers={
        **_each(_TEXT, "$ref x-kubernetes-list-type x-kubernetes-map-type"),
        **_each(_anything, "default example"),
        **_each(_scalar("a number", 0, float), "maximum minimum multipleOf"),
        **_each(_integer(64), "maxLength minLength maxItems minItems maxProperties minProperties"),
        **_each(_schema_or_bool, "additionalProperties additionalItems"),
        "items": _schema_or_list(_list(_schema)),
        "not": _schema,
        "dependencies": _map(_schema_or_list(_TEXTS)),
        "externalDocs": _struct(optional=_each(_TEXT, "description url")),
        "x-kubernetes-preserve-unknown-fields": _BOOL,
    },
)
_NAMES: Final = _struct(
    required=_each(_TEXT, "plural kind"),
    optional={**_each(_TEXT, "singular listKind"), **_each(_TEXTS, "shortNames categories")},
)
_COLUMN: Final = _struct(
    required=_each(_TEXT, "name type jsonPath"),
    optional={**_each(_TEXT, "format description"), "priority": _integer(32)},
)
_SCALE: Final = _struct(
    required=_each(_TEXT, "specReplicasPath statusReplicasPath"), pointers={"labelSelectorPath": _TEXT}
)
_VERSION: Final = _struct(
    required={"name": _TEXT, "served": _BOOL, "storage": _BOOL},
    optional={
        "deprecated": _BOOL,
        "additionalPrinterColumns": _list(_COLUMN),
        "selectableFields": _list(_struct(required={"jsonPath": _TEXT})),
    },
    pointers={
        "deprecationWarning": _TEXT,
        "schema": _struct(pointers={"openAPIV3Schema": _schema}),
        "subresources": _struct(pointers={"status": _struct(), "scale": _SCALE}),
    },
)
_SERVICE: Final = _struct(required=_each(_TEXT, "namespace name"), pointers={"path": _TEXT, "port": _integer(32)})
_WEBHOOK: Final = _struct(
    optional={"conversionReviewVersions": _TEXTS},
    pointers={"clientConfig": _struct(optional={"caBundle": _TEXT}, pointers={"url": _TEXT, "service": _SERVICE})},
)
_SPEC: Final = _struct(
    required={"group": _TEXT, "names": _NAMES, "scope": _TEXT, "versions": _list(_VERSION)},
    optional={"preserveUnknownFields": _BOOL},
    pointers={"conversion": _struct(required={"strategy": _TEXT}, optional={"webhook": _WEBHOOK})},
)
_CONDITION: Final = _struct(
    required=_each(_TEXT, "type status"),
    optional={**_each(_TEXT, "lastTransitionTime reason message"), "observedGeneration": _integer(64)},
)
_STATUS: Final = _struct(
    required={"acceptedNames": _NAMES},
    optional={"conditions": _list(_CONDITION), "storedVersions": _TEXTS, "observedGeneration": _integer(64)},
)
_DEFINITION: Final = _struct(required={"spec": _SPEC}, pointers={"status": _STATUS})
