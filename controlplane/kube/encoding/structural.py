"""Pure functions that apply a schema to an object of plain JSON values, as Kubernetes does for custom resources.

First, fields that the schema does not define are removed, and defaults are added. Then the object is validated: types,
required fields, and all other restrictions of the schema. The messages are those of Kubernetes.

The work is limited, including the evaluation of patterns that users wrote (``kube.regex``). CEL rules
(``x-kubernetes-validations``) are evaluated later, in ``api.extensions.custom_rules``.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from itertools import islice
from typing import Any, Final

from controlplane.base.event_loop.cooperative import is_cooperative, let_others_run
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.documents import DEPTH_MAX
from controlplane.kube.encoding.formats import has_format
from controlplane.kube.encoding.jsonpb import FAULTS_MAX, MessageReader
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.regex import RegexError, Steps, TooManyStepsError, regex
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = [
    "STEPS_MAX",
    "WHOLE",
    "check",
    "nested_values",
    "null_errors",
    "pruned",
    "unknown_fields",
    "violations",
    "with_defaults",
]

#: Maximum cost of checking one object, in the steps of ``kube.regex``. It takes about a tenth of a second. A pod needs
#: 300 steps.
STEPS_MAX: Final = 200_000
#: The limit for large objects, which are checked while other tasks also run. An object of the maximum size can have
#: 100,000 values.
_COOPERATIVE_STEPS_MAX: Final = 2_000_000
_TOO_MUCH: Final = f"it takes too long to check: too many or too long values, or more than {DEPTH_MAX} levels"
#: Field name in errors that do not concern a single field, as in kube-apiserver.
WHOLE: Final = "<nil>"
#: Cost of checking one value against one schema.
_VALUE_STEPS: Final = 5
#: Number of characters that are compared in one step.
_COMPARED_CHARS: Final = 50
#: Limits for the text of errors: characters of a value or pattern, and values of an enumeration.
_SHOWN_CHARS_MAX: Final = 200
_SHOWN_VALUES_MAX: Final = 50
#: What null means in a map or list of metadata, by type: the zero value of Go.
_ZERO: Final[dict[str, Any]] = {"object": {}, "string": ""}
_INTEGER_BITS: Final = {"int32": 32, "int64": 64}
_FLOAT_MAX: Final = 3.4028235e38


def check(schema: Schema, values: Any, path: str = "", *, old: Any = None) -> list[FieldCause]:
    """Return the errors that an object has after :func:`with_defaults`. ``values`` is not changed.

    Args:
        path: path of ``values`` if it is a part of an object.
        old: the object before an update. Unchanged values are not validated, because the schema may be stricter now.
    """
    steps = _steps()
    judge = _Judge(steps, path)
    try:
        values = _completed(schema, values, path, [], steps)
        if old is not None:
            others = _steps()
            old = _completed(schema, old, path, [], others)
            _find_unchanged(schema, values, old, path, judge.unchanged, others)
        judge.judge(schema, values, path)
        duplicates = list(islice(_duplicates(schema, values, path), FAULTS_MAX))
        if duplicates and next(_duplicates(schema, old, path), None) is None:
            judge.faults.causes += duplicates
    except TooManyStepsError:
        judge.faults.forbidden(path or WHOLE, _TOO_MUCH)
    return judge.faults.causes


def violations(schema: Schema, value: Any, path: str, steps: Steps) -> list[FieldCause]:
    """Validate a value as it is, without defaults. Raises TooManyStepsError."""
    judge = _Judge(steps, path)
    judge.judge(schema, value, path)
    return judge.faults.causes


def null_errors(schema: Schema, values: Any) -> list[FieldCause]:
    """Return the errors of the fields that are null, but are not nullable and have no default."""
    judge = _Judge(_steps(), "")
    with suppress(TooManyStepsError):  # the check of the whole object has the same limit
        for holder, name, field, path in _null_fields(schema, values, ""):
            if holder.is_embedded and name in ("apiVersion", "kind"):
                judge.faults.invalid(path, "null", "must be a string")
            elif not field.nullable and field.node.get("default") is None:
                judge.judge(field, None, path)
    return judge.faults.causes[:FAULTS_MAX]


def _null_fields(schema: Schema, value: Any, path: str) -> Iterator[tuple[Schema, str, Schema, str]]:
    """Yield the fields that are null, outside of metadata: the schema of the mapping, the name, schema and path."""
    let_others_run()
    if isinstance(value, dict):
        for name, item in value.items():
            if (field := schema.field(name)) is None or field.lenient:
                continue
            if item is None:
                yield schema, name, field, _below(path, name)
            elif isinstance(item, dict | list):
                yield from _null_fields(field, item, _below(path, name))
    elif isinstance(value, list) and (items := schema.items) is not None:
        for at, item in enumerate(value):
            yield from _null_fields(items, item, f"{path}[{at}]")


def unknown_fields(schema: Schema, value: Any, steps: Steps) -> list[str]:
    """Return the paths of the fields that the schema does not define. Raises TooManyStepsError."""
    unknown: list[str] = []
    _completed(schema, value, "", unknown, steps, defaults=False)
    return unknown


def nested_values(schema: Schema, value: Any, path: str) -> Iterator[tuple[Schema, Any, str]]:
    """Yield an object or list and all objects and lists in it, each with its schema and its path."""
    waiting = [(schema, value, path)] if isinstance(value, dict | list) else []
    while waiting:
        let_others_run()
        yield (found := waiting.pop())
        schema, value, path = found
        if isinstance(value, dict):
            named = schema.node.get("properties", ())
            for name, item in reversed(value.items()):
                if isinstance(item, dict | list) and (field := schema.field(name)) is not None:
                    waiting.append((field, item, _below(path, name) if name in named else f"{path}[{name}]"))
        elif (items := schema.items) is not None:
            inner = [(items, one, f"{path}[{at}]") for at, one in enumerate(value) if isinstance(one, dict | list)]
            waiting += reversed(inner)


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
            elif (item := _for_null(schema, field, name) if item is None else item) is not None or field.nullable:
                found[name] = _completed(field, item, at, unknown, steps, depth + 1, defaults=defaults)
        for name, default in schema.defaults.items() if defaults else ():
            if name not in found and (field := schema.field(name)) is not None:
                found[name] = _completed(field, default, name, [], steps, depth + 1)
        if schema.is_embedded:
            found |= {name: None for name in ("apiVersion", "kind") if value.get(name, "") is None}  # to be refused
            if "metadata" in value:
                found["metadata"] = _as_metadata(found.get("metadata", {}))
        return found
    if isinstance(value, list) and (items := schema.items) is not None:
        filled = (_for_null(schema, items) if item is None else item for item in value)
        return [
            _completed(items, item, f"{path}[{at}]", unknown, steps, depth + 1, defaults=defaults)
            for at, item in enumerate(filled)
        ]
    return _copied(value, steps, depth)


def _as_metadata(values: Any) -> Any:
    """Return the metadata of an embedded object in the form of answers. Unreadable values are left for validation."""
    meta, reader = ObjectMeta(), MessageReader(unknown=[], like_go=True)
    reader.read(values, meta)
    return values if reader.faults else answer_json(meta)


def _for_null(holder: Schema, schema: Schema, name: str | None = None) -> Any:
    """Return the value that replaces null in an object, a map or a list, or None if there is no such value.

    A key of a map must stay: a selector without its only key would select everything.
    """
    if schema.nullable or name in holder.node.get("properties", ()):
        return None
    return _ZERO.get(schema.type) if holder.lenient else schema.node.get("default")


def _copied(value: Any, steps: Steps, depth: int) -> Any:
    """Return a deep copy. The copy costs steps, because a large default can apply many times."""
    steps.spend(1)
    if depth > DEPTH_MAX:
        raise TooManyStepsError
    if isinstance(value, dict):
        return {name: _copied(item, steps, depth + 1) for name, item in value.items()}
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 63 and abs(value) < 10**21:
        return int(Decimal(repr(float(value))))  # Go reads it as a float, and writes the shortest digits of that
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
    if isinstance(value, int) and -(1 << 63) <= value < 1 << 63:
        return "integer"
    if isinstance(value, int | float):
        return "number"
    return "string" if isinstance(value, str) else "array" if isinstance(value, list) else "object"


class _Judge:
    """Collects the errors of one object, or of one alternative schema for a part of it.

    Attributes:
        unchanged: paths of values that are not validated.
    """

    def __init__(self, steps: Steps, top: str) -> None:
        """``top`` is the path of the outermost value. Errors of alternatives and of number ranges name this path."""
        self.faults = FieldErrors()
        self.unchanged: set[str] = set()
        self._steps = steps
        self._top = top

    def judge(self, schema: Schema, value: Any, path: str) -> None:
        """Validate a value and everything in it. Errors are added to ``faults``."""
        self._steps.spend(_VALUE_STEPS)
        if len(self.faults.causes) >= FAULTS_MAX or path in self.unchanged:
            return
        kind = _type_of(value)
        fits = not schema.types or kind in schema.types or _is_number_of(schema.types, value)
        if not fits and (value is not None or not schema.nullable):
            self._wrong(path, kind, f'must be of type {",".join(schema.types)}: "{kind}"', "FieldValueTypeInvalid")
            if schema.lenient:
                return
        if fits and kind in ("integer", "number"):
            self._range(schema, value, path)
        elif kind == "string":
            self._text(schema, value, path)
        for word, wanted in schema.rules:
            if value is not None or word == "enum":
                self._ask(schema, word, wanted, value, path)
        if isinstance(value, dict):
            for name, item in value.items():
                field = schema.field(name)
                if field is not None:
                    self.judge(field, item, _below(path, name))
        elif isinstance(value, list) and schema.items is not None:
            for at, item in enumerate(value):
                self.judge(schema.items, item, f"{path}[{at}]")

    def _range(self, schema: Schema, value: float, path: str) -> None:
        """Check that a number fits into the Go type of its format."""
        form = schema.node.get("format", "")
        if schema.type == "integer":
            limit = 1 << _INTEGER_BITS.get(form, 64) - 1
            fits = -limit <= value < limit
        else:
            fits = (schema.type, form) != ("number", "float") or abs(value) <= _FLOAT_MAX
        if not fits and schema.lenient:
            self._wrong(path, value, f"must be of type {form}: {_shown(str(value))}", "FieldValueTypeInvalid")
        elif not fits:
            self._somewhere(f"Checked value must be of type {schema.type} with format {form} in {path}")

    def _text(self, schema: Schema, value: str, path: str) -> None:
        node = schema.node
        if len(value) > node.get("maxLength", math.inf):
            self._add(path, f"Too long: may not be more than {node['maxLength']} bytes", "FieldValueTooLong")
        elif len(value) < node.get("minLength", 0):
            self._wrong(path, value, f"should be at least {node['minLength']} chars long")
        elif "pattern" in node and not self._matches(node["pattern"], value):
            self._wrong(path, value, f"should match '{_short(node['pattern'])}'")
        if form := node.get("format"):
            self._steps.spend(len(value) // _COMPARED_CHARS)
            if (form == "date-time" or not schema.lenient) and not has_format(value, form):
                self._wrong(path, value, f"must be of type {form}: {_shown(value)}", "FieldValueTypeInvalid")

    def _ask(self, schema: Schema, word: str, wanted: Any, value: Any, path: str) -> None:
        """Apply one restriction to a value. A restriction does not apply to values of other types."""
        if isinstance(wanted, list):
            self._steps.spend(len(wanted) // 4)
        match word, value:
            case "required", dict():
                for name in wanted:
                    if name not in value:
                        self.faults.required(_below(path, name))
            case "enum", _ if wanted and (value is None or not any(_same(value, one) for one in wanted)):
                shown = [
                    one if isinstance(one, str) else json.dumps(one) for one in (value, *wanted[:_SHOWN_VALUES_MAX])
                ]
                self.faults.unsupported(path or WHOLE, _short(shown[0]), shown[1:])
            case (("minimum" | "maximum" | "multipleOf"), int() | float()) if not isinstance(value, bool):
                self._compare(schema, word, wanted, value, path)
            case ("minItems", list()) | ("minProperties", dict()) if len(value) < wanted:
                what = "items" if isinstance(value, list) else "properties"
                self._wrong(path, len(value), f"should have at least {wanted} {what}")
            case ("maxItems", list()) | ("maxProperties", dict()) if len(value) > wanted:
                self._add(path, f"Too many: {len(value)}: must have at most {wanted} items", "FieldValueTooMany")
            case "additionalProperties", dict() if wanted is False and value:
                name = next(iter(value))
                self._add(path, f"Invalid value: {_shown(name)}: {path}.{_short(name)} in body is a forbidden property")
            case (("allOf" | "anyOf" | "oneOf"), _):
                self._choose(word, wanted, value, path)
            case "not", _ if not self._tried(wanted, value, path):
                self._somewhere(f'"{path}" must not validate the schema (not)')

    def _compare(self, schema: Schema, word: str, wanted: float, value: float, path: str) -> None:
        # Kubernetes compares an integer with the whole part of a limit.
        limit = int(wanted) if isinstance(value, int) or wanted == int(wanted) else wanted
        if word == "multipleOf":
            if limit <= 0:
                self._add(path, f"Invalid value: {limit}: factor MultipleOf declared for {path} must be positive")
            elif not _is_multiple(value, limit):
                self._wrong(path, value, f"should be a multiple of {limit}")
            return
        low = word == "minimum"
        excluded = schema.node.get("exclusiveMinimum" if low else "exclusiveMaximum", False)
        if (value < limit if low else value > limit) or (excluded and value == limit):
            than = f"{'greater' if low else 'less'} than{'' if excluded else ' or equal to'}"
            self._wrong(path, value, f"should be {than} {limit}")

    def _choose(self, word: str, alternatives: tuple[Schema, ...], value: Any, path: str) -> None:
        tried = [self._tried(one, value, path) for one in alternatives]
        fitting = sum(not causes for causes in tried)
        if word == "allOf" and fitting < len(tried):
            self.faults.causes += [cause for causes in tried for cause in causes]
            self._somewhere(f'"{path}" must validate all the schemas (allOf){"" if fitting else ". None validated"}')
        elif word == "anyOf" and not fitting:
            self._somewhere(f'"{path}" must validate at least one schema (anyOf)')
        elif word == "oneOf" and fitting != 1:
            found = f"Found {fitting} valid alternatives" if fitting else "Found none valid"
            self._somewhere(f'"{path}" must validate one and only one schema (oneOf). {found}')
        if word != "allOf" and not fitting:
            nearest = min(tried, key=len)  # the alternative with the fewest errors shows best what is missing
            self.faults.causes += nearest

    def _matches(self, pattern: str, text: str) -> bool:
        try:
            return regex(pattern, self._steps).search(text, self._steps)
        # kube-apiserver accepted the definition, because it allows larger patterns than base.regex
        except RegexError:
            return True

    def _tried(self, schema: Schema, value: Any, path: str) -> list[FieldCause]:
        judge = _Judge(self._steps, self._top)
        judge.judge(schema, value, path)
        return judge.faults.causes

    def _wrong(self, path: str, value: Any, what: str, reason: str = "FieldValueInvalid") -> None:
        """Add an error in the format of Kubernetes, which repeats the field name in the message."""
        self._add(path, f"Invalid value: {_shown(value)}: {f'{path} in body {what}'.lstrip()}", reason)

    def _somewhere(self, sentence: str) -> None:
        """Add an error that names its field only in the message."""
        self._add(self._top, f'Invalid value: "": {sentence}')

    def _add(self, path: str, message: str, reason: str = "FieldValueInvalid") -> None:
        self.faults.causes.append(FieldCause(path or WHOLE, message, reason))


def _duplicates(schema: Schema, value: Any, path: str) -> Iterator[FieldCause]:
    """Yield an error for each item of a set, and for each key of a list of type ``map``, that occurs twice."""
    for inner, items, at in () if schema.lenient else nested_values(schema, value, path):
        if not isinstance(items, list) or inner.list_type == "atomic" or inner.lenient:
            continue
        counts: Counter[str] = Counter()
        for number, item in enumerate(items):
            if inner.list_type == "map" and not isinstance(item, dict | None):
                why = f"Invalid value: {_short(json.dumps(item))}: must be an object for an array of list-type map"
                yield FieldCause(f"{at}[{number}]", why, "FieldValueInvalid")
                break
            text = _key_of(inner, item or {}) if inner.list_type == "map" else json.dumps(item, sort_keys=True)
            counts[text] += 1
            if counts[text] == 2:
                yield FieldCause(f"{at}[{number}]", f"Duplicate value: {_short(text)}", "FieldValueDuplicate")


def _below(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _is_number_of(types: tuple[str, ...], value: Any) -> bool:
    """Return whether a number is valid for the types: ``1`` is also a number, and ``1.0`` is also an integer."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return "number" in types or ("integer" in types and abs(value) < 1 << 53 and value == int(value))


def _is_multiple(value: float, factor: float) -> bool:
    """Return whether a number is a multiple of a positive factor, apart from the rounding errors of floats."""
    if isinstance(value, int) and isinstance(factor, int):
        return value % factor == 0
    times = Fraction(value) / Fraction(factor)
    return not times or (round(times) != 0 and abs(times - round(times)) <= Fraction(1, 10**9))


def _same(one: Any, other: Any) -> bool:
    """Return whether two values are equal in JSON, where true is not equal to 1."""
    if one != other:
        return False
    if isinstance(one, list):
        return all(map(_same, one, other, strict=False))
    if isinstance(one, dict):
        return all(_same(value, other[name]) for name, value in one.items())
    return isinstance(one, bool) == isinstance(other, bool)


def _short(text: str) -> str:
    return text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}..."


def _shown(value: Any) -> str:
    """Format a value as Kubernetes does in errors. None becomes an empty string."""
    return json.dumps(_short(value) if isinstance(value, str) else "" if value is None else value, ensure_ascii=False)
