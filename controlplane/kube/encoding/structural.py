"""Pure functions that apply a schema to an object of plain JSON values, as Kubernetes does for custom resources.

First, fields that the schema does not define are removed, and defaults are added. Then the object is validated: types,
required fields, and all other restrictions of the schema. The messages are those of Kubernetes.

The work is limited, including the evaluation of patterns that users wrote (``base.regex``). CEL rules
(``x-kubernetes-validations``) are evaluated later, in ``api.extensions.custom_rules``.
"""

from __future__ import annotations

import base64
import ipaddress
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date, datetime
from typing import Any, Final

from controlplane.base.cooperative import is_cooperative
from controlplane.base.regex import RegexError, Steps, TooManyStepsError, regex
from controlplane.kube.encoding.documents import DEPTH_MAX
from controlplane.kube.encoding.jsonpb import FAULTS_MAX
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.quantity import to_nano

__all__ = ["STEPS_MAX", "Checked", "check", "pruned", "with_defaults"]

#: Maximum cost of checking one object, in the steps of ``base.regex``. It takes about a tenth of a second. A pod needs
#: 300 steps.
STEPS_MAX: Final = 200_000
#: The limit for large objects, which are checked while other tasks also run. An object of the maximum size can have
#: 100,000 values.
_COOPERATIVE_STEPS_MAX: Final = 2_000_000
_TOO_MUCH: Final = f"it takes too long to check: too many values, too long ones, or more than {DEPTH_MAX} in each other"
#: Field name in errors that do not concern a single field.
_WHOLE: Final = "(document)"
#: Cost of checking one value against one schema.
_VALUE_STEPS: Final = 5
#: Number of characters that are compared in one step.
_COMPARED_CHARS: Final = 50
#: Limits for the text of errors: characters of a value or pattern, and values of an enumeration.
_SHOWN_CHARS_MAX: Final = 200
_SHOWN_VALUES_MAX: Final = 50


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of a check: the completed object, its errors, and the paths of unknown fields that were removed."""

    values: Any
    faults: FieldErrors
    unknown: tuple[str, ...]


def check(schema: Schema, values: Any, path: str = "", steps: Steps | None = None, *, old: Any = None) -> Checked:
    """Complete and validate an object. ``values`` is not changed.

    Args:
        path: path of ``values`` if it is a part of an object.
        steps: the budget for the check.
        old: the object before an update. Unchanged values are not validated, because the schema may be stricter now.
    """
    steps = steps or _steps()
    unknown: list[str] = []
    judge = _Judge(steps)
    try:
        values = _completed(schema, values, path, unknown, steps)
        if old is not None:
            others = _steps()
            _find_unchanged(schema, values, _completed(schema, old, path, [], others), path, judge.unchanged, others)
        judge.judge(schema, values, path)
    except TooManyStepsError:
        judge.faults.forbidden(path or _WHOLE, _TOO_MUCH)
    return Checked(values, judge.faults, tuple(unknown))


def with_defaults(schema: Schema, values: Any, unknown: list[str] | None = None) -> Any:
    """Complete an object that is read from the store, because the schema may have changed since the write.

    ``unknown`` collects the paths of fields that were removed.
    """
    try:
        return _completed(schema, values, "", [] if unknown is None else unknown, _steps())
    # a small object with large defaults: return it without them, because an error would make it unreadable
    except TooManyStepsError:
        return values


def pruned(schema: Schema, values: Any) -> Any:
    """Remove the fields that the schema does not define, and add no defaults.

    Raises:
        ValueError: the object is too large or too deep.
    """
    try:
        return _completed(schema, values, "", [], _steps(), defaults=False)
    except TooManyStepsError as error:
        raise ValueError(_TOO_MUCH) from error


def _steps() -> Steps:
    """Return the budget for one object."""
    return Steps(_COOPERATIVE_STEPS_MAX if is_cooperative() else STEPS_MAX)


# -- pruning and defaults -------------------------------------------------------------------------------------------


def _completed(
    schema: Schema, value: Any, path: str, unknown: list[str], steps: Steps, depth: int = 0, *, defaults: bool = True
) -> Any:
    steps.spend(_VALUE_STEPS)
    if depth > DEPTH_MAX:
        raise TooManyStepsError
    if isinstance(value, dict) and (not schema.types or schema.type == "object"):
        found = {}
        for name, item in value.items():
            field, at = schema.field(name), _below(path, name)
            if field is None:
                if schema.preserves_unknown:
                    found[name] = _copied(item, steps, depth + 1)
                elif len(unknown) < FAULTS_MAX:
                    unknown.append(at)
            elif item is not None or field.nullable:
                found[name] = _completed(field, item, at, unknown, steps, depth + 1, defaults=defaults)
        for name, default in schema.defaults.items() if defaults else ():
            if name not in found and (field := schema.field(name)) is not None:
                found[name] = _completed(field, default, name, [], steps, depth + 1)
        return found
    if isinstance(value, list) and (items := schema.items) is not None:
        return [
            _completed(items, item, f"{path}[{at}]", unknown, steps, depth + 1, defaults=defaults)
            for at, item in enumerate(value)
        ]
    if isinstance(value, str) and schema.lenient and schema.node.get("format") == "byte":
        value = "".join(value.split())  # clients written in Go cannot decode base64 that contains spaces
    return _copied(value, steps, depth)


def _copied(value: Any, steps: Steps, depth: int) -> Any:
    """Return a deep copy. The copy costs steps, because a large default can apply many times."""
    steps.spend(1)
    if depth > DEPTH_MAX:
        raise TooManyStepsError
    if isinstance(value, dict):
        return {name: _copied(item, steps, depth + 1) for name, item in value.items()}
    return [_copied(item, steps, depth + 1) for item in value] if isinstance(value, list) else value


# -- comparison with the old object ---------------------------------------------------------------------------------


def _find_unchanged(schema: Schema | None, new: Any, old: Any, path: str, found: set[str], steps: Steps) -> bool:
    """Return whether a value is unchanged, and add the paths of all unchanged values in it to ``found``.

    Items of a list are compared individually only if the list is a map, where keys identify them. Other lists are
    compared as a whole.
    """
    if isinstance(new, dict) and isinstance(old, dict):
        steps.spend(1)
        is_same = new.keys() == old.keys()
        for name in new.keys() & old.keys():
            field = schema.field(name) if schema is not None else None
            is_same &= _find_unchanged(field, new[name], old[name], _below(path, name), found, steps)
    else:
        text = json.dumps(new, sort_keys=True)
        steps.spend(1 + len(text) // _COMPARED_CHARS)
        is_same = text == json.dumps(old, sort_keys=True)
        if not is_same and isinstance(new, list) and isinstance(old, list) and schema and schema.list_type == "map":
            before = {_key_of(schema, item): item for item in old}
            for at, item in enumerate(new):
                _find_unchanged(schema.items, item, before.get(_key_of(schema, item)), f"{path}[{at}]", found, steps)
    if is_same:
        found.add(path)
    return is_same


def _key_of(schema: Schema, item: Any) -> str:
    """Return the key of an item in a list of type ``map``."""
    keys = {key: item[key] for key in schema.list_keys if key in item} if isinstance(item, dict) else item
    return json.dumps(keys, sort_keys=True)


# -- validation -----------------------------------------------------------------------------------------------------


def _type_of(value: Any) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, int):
        return "integer"
    if isinstance(value, float):
        return "number"
    return "string" if isinstance(value, str) else "array" if isinstance(value, list) else "object"


class _Judge:
    """Collects the errors of one object, or of one alternative schema for a part of it.

    Attributes:
        unchanged: paths of values that are not validated.
    """

    def __init__(self, steps: Steps) -> None:
        self.faults = FieldErrors()
        self.unchanged: set[str] = set()
        self._steps = steps

    def judge(self, schema: Schema, value: Any, path: str) -> None:
        """Validate a value and everything in it. Errors are added to ``faults``."""
        self._steps.spend(_VALUE_STEPS)
        if len(self.faults.causes) >= FAULTS_MAX or (value is None and schema.nullable) or path in self.unchanged:
            return
        kind = _type_of(value)
        if schema.types and kind not in schema.types and not _is_number_of(schema.types, value):
            self._wrong(path, kind, f'must be of type {",".join(schema.types)}: "{kind}"', "FieldValueTypeInvalid")
            return
        for word, wanted in schema.rules:
            self._ask(schema, word, wanted, value, path)
        if isinstance(value, dict):
            for name, item in value.items():
                field = schema.field(name)
                if field is not None:
                    self.judge(field, item, _below(path, name))
        elif isinstance(value, list) and schema.items is not None:
            for at, item in enumerate(value):
                self.judge(schema.items, item, f"{path}[{at}]")

    def _ask(self, schema: Schema, word: str, wanted: Any, value: Any, path: str) -> None:
        """Apply one restriction to a value. A restriction does not apply to values of other types."""
        if isinstance(wanted, list):
            self._steps.spend(len(wanted) // 4)
        match word, value:
            case "required", dict():
                self._require(schema, wanted, value, path)
            case "enum", _ if not any(_same(value, one) for one in wanted):
                self.faults.unsupported(path, _short(str(value)), [str(one) for one in wanted[:_SHOWN_VALUES_MAX]])
            case "format", str() | int() | float() if not _is_of(wanted, value, self._steps):
                self._wrong(path, value, f"must be of type {wanted}: {_shown(str(value))}", "FieldValueTypeInvalid")
            case "pattern", str() if not self._matches(wanted, value):
                self._wrong(path, value, f"should match '{_short(wanted)}'")
            case "minLength", str() if len(value) < wanted:
                self._wrong(path, value, f"should be at least {wanted} chars long")
            case "maxLength", str() if len(value) > wanted:
                self._add(path, f"Too long: may not be more than {wanted} bytes", "FieldValueTooLong")
            case (("minimum" | "maximum" | "multipleOf"), int() | float()) if not isinstance(value, bool):
                self._compare(schema, word, wanted, value, path)
            case ("minItems", list()) | ("minProperties", dict()) if len(value) < wanted:
                what = "items" if isinstance(value, list) else "properties"
                self._wrong(path, len(value), f"should have at least {wanted} {what}")
            case ("maxItems", list()) | ("maxProperties", dict()) if len(value) > wanted:
                self._add(path, f"Too many: {len(value)}: must have at most {wanted} items", "FieldValueTooMany")
            case "x-kubernetes-list-type", list() if wanted != "atomic" and not schema.lenient:
                self._unique(schema, value, path)
            case "x-kubernetes-embedded-resource", dict():
                for name in ("apiVersion", "kind"):
                    if not value.get(name):
                        self.faults.required(_below(path, name), "must not be empty")
            case (("allOf" | "anyOf" | "oneOf"), _):
                self._choose(word, wanted, value, path)
            case "not", _ if not self._tried(wanted, value, path):
                self._wrong(path, None, f'"{path}" must not validate the schema (not)')

    def _require(self, schema: Schema, names: list[str], value: Mapping[str, Any], path: str) -> None:
        for name in names:
            if name in value or (schema.lenient and name == "message"):  # a condition's message may be empty
                continue
            field, at = schema.field(name), _below(path, name)
            if not schema.lenient or field is None or field.type == "string":
                self.faults.required(at)
            elif field.type == "object":
                self.judge(field, {}, at)

    def _compare(self, schema: Schema, word: str, wanted: float, value: float, path: str) -> None:
        limit = int(wanted) if wanted == int(wanted) else wanted
        if word == "multipleOf":
            times = value / wanted
            if (
                value % wanted
                if isinstance(value, int) and isinstance(wanted, int)
                else abs(times - round(times)) > 1e-9
            ):
                self._wrong(path, value, f"should be a multiple of {limit}")
            return
        low = word == "minimum"
        excluded = schema.node.get("exclusiveMinimum" if low else "exclusiveMaximum", False)
        if (value < wanted if low else value > wanted) or (excluded and value == wanted):
            than = f"{'greater' if low else 'less'} than{'' if excluded else ' or equal to'}"
            self._wrong(path, value, f"should be {than} {limit}")

    def _unique(self, schema: Schema, value: list[Any], path: str) -> None:
        """Check that a set has no duplicate items, and a map no duplicate keys."""
        seen: set[str] = set()
        for at, item in enumerate(value):
            text = _key_of(schema, item) if schema.list_type == "map" else json.dumps(item, sort_keys=True)
            if text in seen:
                self._add(f"{path}[{at}]", f"Duplicate value: {_short(text)}", "FieldValueDuplicate")
            seen.add(text)

    def _choose(self, word: str, alternatives: tuple[Schema, ...], value: Any, path: str) -> None:
        tried = [self._tried(one, value, path) for one in alternatives]
        fitting = sum(not causes for causes in tried)
        if word == "allOf":
            self.faults.causes += [cause for causes in tried for cause in causes]
        elif word == "anyOf" and not fitting:
            self._wrong(path, None, f'"{path}" must validate at least one schema (anyOf)')
        elif word == "oneOf" and fitting != 1:
            found = f"Found {fitting} valid alternatives" if fitting else "Found none valid"
            self._wrong(path, None, f'"{path}" must validate one and only one schema (oneOf). {found}')
        if word != "allOf" and not fitting:
            nearest = min(tried, key=len)  # the alternative with the fewest errors shows best what is missing
            self.faults.causes += nearest

    def _matches(self, pattern: str, text: str) -> bool:
        try:
            return regex(pattern, self._steps).search(text, self._steps)
        # kube-apiserver accepted the definition, because it supports more character classes than base.regex
        except RegexError:
            return True

    def _tried(self, schema: Schema, value: Any, path: str) -> list[FieldCause]:
        judge = _Judge(self._steps)
        judge.judge(schema, value, path)
        return judge.faults.causes

    def _wrong(self, path: str, value: Any, what: str, reason: str = "FieldValueInvalid") -> None:
        """Add an error in the format of Kubernetes, which repeats the field name in the message."""
        sentence = what if what.startswith('"') else f"{path} in body {what}".lstrip()
        self._add(path, f"Invalid value: {_shown(value)}: {sentence}", reason)

    def _add(self, path: str, message: str, reason: str) -> None:
        self.faults.causes.append(FieldCause(path or _WHOLE, message, reason))


def _below(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _is_number_of(types: tuple[str, ...], value: Any) -> bool:
    """Return whether a number is valid for the types: ``1`` is also a number, and ``1.0`` is also an integer."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return "number" in types or ("integer" in types and value == int(value))


def _same(one: Any, other: Any) -> bool:
    """Return whether two values are equal in JSON, where true is not equal to 1."""
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def _short(text: str) -> str:
    return text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}..."


def _shown(value: Any) -> str:
    """Format a value as Kubernetes does in errors. None becomes an empty string."""
    return json.dumps(_short(value) if isinstance(value, str) else "" if value is None else value, ensure_ascii=False)


# -- string and number formats --------------------------------------------------------------------------------------

_INTEGERS: Final = {"int32": 1 << 31, "int64": 1 << 63}
#: Formats that are checked, by a pattern and by a function that raises ValueError. Other formats accept any text.
_SHAPES: Final = {
    "cidr": "/",
    "date": r"^\d{4}-\d\d-\d\d$",
    "date-time": r"(?i)^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$",
    "duration": r"^[+-]?(0|((\d+(\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h))+|\d+ ?[a-zµ]+)$",
    "mac": r"(?i)^[0-9a-f]{2}([:-][0-9a-f]{2}){5}$",
    "uri": r"^(/|[A-Za-z][A-Za-z0-9+.-]*:)\S*$",
    "uuid": r"(?i)^[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}$",
}
_READERS: Final[dict[str, Callable[[str], object]]] = {
    "byte": lambda text: base64.b64decode("".join(text.split()), validate=True),
    "cidr": ipaddress.ip_interface,
    "date": date.fromisoformat,
    "date-time": lambda text: datetime.fromisoformat(text.upper()),
    "ipv4": ipaddress.IPv4Address,
    "ipv6": ipaddress.IPv6Address,
    "quantity": to_nano,
}


def _is_of(wanted: str, value: str | float, steps: Steps) -> bool:
    if not isinstance(value, str):
        limit = _INTEGERS.get(wanted, 0)
        return not limit or -limit <= value < limit
    steps.spend(len(value) // 50)
    if wanted in _SHAPES and not regex(_SHAPES[wanted]).search(value, steps):
        return False
    try:
        _READERS.get(wanted, str)(value)
    except ValueError:
        return False
    return True
