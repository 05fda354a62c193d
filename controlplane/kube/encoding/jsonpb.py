"""Pure functions that convert between plain JSON values and the protobuf messages of Kubernetes, based on descriptors.

This module handles the special cases of Kubernetes: quantities, times, int-or-string values, inlined messages and
base64. ``api.codec`` reads ``apiVersion`` and ``kind``.

Reading is strict. The error for an unknown field contains its path and the most similar known field. The error for a
wrong type contains the path and the allowed values. Writing leaves out unset fields, and empty strings that mean the
same as an unset field; ``answers`` has the form that clients get.

One pass over a document collects all its errors, up to :data:`FAULTS_MAX`. A document can have at most
:data:`VALUES_MAX` values, so that a YAML alias bomb costs little.
"""

from __future__ import annotations

import base64
import binascii
import difflib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache, partial
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.times import parse_time
from controlplane.kube.encoding.documents import DEPTH_MAX, refuse_constant
from controlplane.kube.encoding.presence import has_presence, is_inlined, is_kept_empty
from controlplane.kube.errors import FieldCause, bad_request
from controlplane.kube.quantity import QuantityError, canonical

__all__ = [
    "EMBEDDED_KIND", "FAULTS_MAX", "VALUES_MAX", "MessageReader", "escaped_as_by_go", "fields_v1_values",
    "normalize", "scalar_to_json", "special_writer", "time_text", "to_json",
]  # fmt: skip

FAULTS_MAX: Final = 20
VALUES_MAX: Final = 200_000

_META: Final = "k8s.io.apimachinery.pkg.apis.meta.v1."
_QUANTITY: Final = "k8s.io.apimachinery.pkg.api.resource.Quantity"
_INT_OR_STRING: Final = "k8s.io.apimachinery.pkg.util.intstr.IntOrString"

_SCHEMA: Final = "k8s.io.apiextensions_apiserver.pkg.apis.apiextensions.v1.JSON"
#: The only kind whose objects are part of other objects, with their apiVersion and kind: in a StatefulSet.
EMBEDDED_KIND: Final = "k8s.io.api.core.v1.PersistentVolumeClaim"
#: Messages that may have an apiVersion and a kind although they are part of another message.
_WITH_TYPE: Final = (EMBEDDED_KIND, f"{_META}DeleteOptions")

_INTEGERS: Final = {
    FieldDescriptor.CPPTYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, (1 << 64) - 1),
}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: The seconds of Go's zero time, 0001-01-01T00:00:00Z, which means the same as no time.
_ZERO_TIME_S: Final = -62_135_596_800
#: What Go accepts of the texts that can be read, and a description. Stored objects may have the other texts.
_TIME_IN_GO: Final = re.compile(r"[^tz]*"), "an RFC 3339 time such as 2006-01-02T15:04:05Z"
_MICRO_TIME_IN_GO: Final = re.compile(r"[^tz.,]*[.,]\d{6}[Z+-].*"), "a time such as 2006-01-02T15:04:05.000000Z"
_BASE64_IN_GO: Final = re.compile(r"[\w+/=\r\n]*"), "base64 text"
_ESCAPED_BY_GO: Final = "<>&\u2028\u2029"


class _WrongValueError(Exception):
    """A value does not fit its field. The message describes the allowed values."""


# -- messages with a special JSON form ------------------------------------------------------------------------------


def _time_from(micro: bool, value: Any, message: Any) -> None:
    seconds, nanos = _cached_time(value) if isinstance(value, str) else _parsed_time(value)
    if seconds == _ZERO_TIME_S:
        return
    message.seconds = seconds
    if micro:
        message.nanos = nanos


def _parsed_time(value: Any) -> tuple[int, int]:
    """Return the seconds since 1970, and the nanoseconds rounded down to microseconds."""
    try:
        time = parse_time(value.upper() if isinstance(value, str) and value[:4] != "0000" else "")  # see time_text
    except ValueError as error:
        raise _WrongValueError(f"must be an RFC 3339 time such as 2006-01-02T15:04:05Z, not {_shown(value)}") from error
    return time.seconds, time.nanos // 1000 * 1000


#: Most times in a status are the same, and they are also those of the other objects of that second.
_cached_time: Final = lru_cache(1_024)(_parsed_time)


@lru_cache(1_024)
def time_text(seconds: int) -> str:
    """Format a time as ``2026-01-31T08:00:00Z``. Raises OverflowError if it is outside the range of the calendar."""
    return f"{(_EPOCH + timedelta(seconds=seconds)).isoformat()[:19]}Z"


def _time_to(micro: bool, message: Any) -> str | None:
    if not message.seconds and not message.nanos:
        return None
    try:
        text = time_text(message.seconds)
    # a time outside the range of the calendar is shown as unset, as Kubernetes does with the zero time
    except OverflowError:
        return None
    return f"{text[:-1]}.{message.nanos // 1000:06d}Z" if micro else text


def _quantity_from(value: Any, message: Any) -> None:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise _WrongValueError(f"must be a quantity such as 100m or 1Gi, not {_shown(value)}")
    try:
        message.string = canonical(str(value).strip())
    except QuantityError as error:
        raise _WrongValueError(str(error)) from error


def _int_or_string_from(value: Any, message: Any) -> None:
    if isinstance(value, str):
        message.type, message.strVal = 1, value
    elif isinstance(value, int) and not isinstance(value, bool) and -(1 << 31) <= value < 1 << 31:
        message.type, message.intVal = 0, value
    else:
        raise _WrongValueError(f"must be an integer or a string, not {_shown(value)}")


def _texts_from(value: Any, message: Any) -> None:
    if not isinstance(value, list) or not all(isinstance(item, str | None) for item in value):
        raise _WrongValueError(f"must be a list of strings, not {_shown(value)}")
    message.items.extend(item or "" for item in value)


def _json_from(value: Any, message: Any) -> None:
    message.Raw = json.dumps(value, separators=(",", ":")).encode()


def _extension_from(value: Any, message: Any) -> None:
    try:
        text = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    except ValueError as error:
        raise _WrongValueError(f"has a number that JSON cannot represent: {error}") from error
    message.raw = escaped_as_by_go(_string(text).encode())


def escaped_as_by_go(text: bytes) -> bytes:
    """Escape the characters of a JSON text that Go escapes. Some controllers compare embedded objects byte by byte."""
    for character in _ESCAPED_BY_GO:
        text = text.replace(character.encode(), b"\\u%04x" % ord(character))
    return text


def _extension_to(message: Any) -> Any:
    try:
        return parse_json(message.raw or b"null")
    except ValueError as error:
        raise bad_request(f"an object inside the object must be JSON: {error}") from error


def fields_v1_values(raw: bytes) -> Any:
    """Parse the JSON of managed fields. Invalid JSON counts as no fields, because it must not make a list fail."""
    try:
        return parse_json(raw.decode(), parse_constant=refuse_constant)
    except ValueError:
        return {}


@dataclass(frozen=True, slots=True)
class _Special:
    """How a message is read and written. A message without ``read`` is a union; see :func:`_union_fields`."""

    read: Callable[[Any, Any], None] | None
    write: Callable[[Any], Any]


def _union_fields(value: Any, union: Descriptor) -> dict[str, Any]:
    """Return the fields of a message whose JSON is either a schema or something else, such as ``items`` of a schema."""
    other = next(field.json_name for field in union.fields if field.name != "schema")
    if _is_mapping(value):
        return {"schema": value, **({other: True} if other == "allows" else {})}
    return {other: value} if other == "allows" or isinstance(value, list) else {}


def _union_to(message: Any, write: Callable[[Any], dict[str, Any]] | None = None) -> Any:
    values = (write or to_json)(message)
    if "schema" in values:
        return values["schema"]
    return values.get("allows", False) if hasattr(message, "allows") else next(iter(values.values()), None)


_SPECIAL: Final[dict[str, _Special]] = {
    f"{_META}FieldsV1": _Special(_json_from, lambda m: fields_v1_values(m.Raw)),
    "k8s.io.apimachinery.pkg.runtime.RawExtension": _Special(_extension_from, _extension_to),
    _SCHEMA: _Special(_extension_from, _extension_to),
    **{f"{_SCHEMA}SchemaPropsOr{other}": _Special(None, _union_to) for other in ("Array", "Bool", "StringArray")},
    _QUANTITY: _Special(_quantity_from, lambda m: m.string or "0"),
    _INT_OR_STRING: _Special(_int_or_string_from, lambda m: m.strVal if m.type else m.intVal),
    f"{_META}Time": _Special(partial(_time_from, False), partial(_time_to, False)),
    f"{_META}MicroTime": _Special(partial(_time_from, True), partial(_time_to, True)),
    **{f"k8s.io.api.{group}.v1.ExtraValue": _Special(_texts_from, lambda m: list(m.items))
       for group in ("authentication", "authorization", "certificates")},
    "k8s.io.api.authentication.v1.AttestationValue": _Special(_texts_from, lambda m: list(m.items)),
}  # fmt: skip


def special_writer(message: Descriptor, write: Callable[[Any], dict[str, Any]]) -> Callable[[Any], Any] | None:
    """Return the function that converts a message with a special JSON form, such as a time. None for other messages.
    ``write`` converts the messages inside."""
    special = _SPECIAL.get(message.full_name)
    if special is None:
        return None
    return partial(_union_to, write=write) if special.read is None else special.write


# -- cached descriptors ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Field:
    """How a JSON field is read.

    Attributes:
        field: name of the field in its message.
        holder: the fields that lead to an inlined message; empty if the field is not inlined.
        scalar: converts a plain value, or each item of a list or map. Raises _WrongValueError. None if the values are
            messages.
        zero: the value of a null in a list or map of plain values.
        in_go: the texts that Go accepts and their description, if it accepts fewer texts than this module.
        is_text: whether the field is a single string.
        omits_empty: whether :func:`to_json` leaves out the field if it is an empty string or the zero time.
    """

    field: str
    holder: tuple[str, ...]
    is_map: bool
    is_repeated: bool
    scalar: Callable[[Any], Any] | None
    special: _Special | None
    zero: Any
    in_go: tuple[re.Pattern[str], str] | None
    is_text: bool
    omits_empty: bool


@cache
def _fields_of(descriptor: Descriptor) -> dict[str, _Field]:
    """Return the fields of a message by their JSON names."""
    found: dict[str, _Field] = {}
    for d in descriptor.fields:
        message = d.message_type
        if is_inlined(d):
            assert message is not None
            found |= {name: replace(one, holder=(d.name, *one.holder)) for name, one in _fields_of(message).items()}
            continue
        is_map = message is not None and bool(message.GetOptions().map_entry)
        value = message.fields_by_name["value"] if is_map and message is not None else d
        found[d.json_name] = _Field(
            d.name, (), is_map, bool(d.is_repeated) and not is_map,
            _scalar(value) if value.message_type is None else None,
            _SPECIAL.get(value.message_type.full_name) if value.message_type is not None else None,
            _zero(value), _in_go(value), d.type == FieldDescriptor.TYPE_STRING and not d.is_repeated, _omits_empty(d),
        )  # fmt: skip
    return found


def _zero(field: FieldDescriptor) -> Any:
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        return ""
    return False if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL else 0


def _omits_empty(field: FieldDescriptor) -> bool:
    if field.is_repeated:
        return False
    if field.message_type is not None:
        return field.message_type.full_name in (f"{_META}Time", f"{_META}MicroTime")
    return field.type == FieldDescriptor.TYPE_STRING and not has_presence(field)


def _in_go(field: FieldDescriptor) -> tuple[re.Pattern[str], str] | None:
    if field.message_type is None:
        return _BASE64_IN_GO if field.type == FieldDescriptor.TYPE_BYTES else None
    return {f"{_META}Time": _TIME_IN_GO, f"{_META}MicroTime": _MICRO_TIME_IN_GO}.get(field.message_type.full_name)


# -- reading --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class MessageReader:
    """Reads plain values into messages and collects errors.

    Attributes:
        faults: the errors, with paths.
        unknown: collects the paths of unknown fields, at most FAULTS_MAX. If it is None, unknown fields are errors.
        like_go: whether times and base64 must have exactly the form that Go accepts.
        as_stored: whether to leave out the empty values that :func:`to_json` leaves out. The message then equals the
            one that is read from its JSON.
    """

    faults: list[FieldCause] = field(default_factory=list)
    unknown: list[str] | None = None
    like_go: bool = False
    as_stored: bool = False
    _values_left: int = VALUES_MAX

    def read(self, values: Any, message: Message, path: str = "", depth: int = 0) -> None:
        """Set the fields of ``message`` from a mapping.

        Errors are added to ``self.faults``; this method does not raise them.
        """
        if type(values) is not dict and not _is_mapping(values):
            self._fault(path, f"must be a mapping, not {_shown(values)}")
            return
        if depth > DEPTH_MAX:
            self._fault(path, f"nested deeper than {DEPTH_MAX} levels")
            return
        fields, prefix = _fields_of(message.DESCRIPTOR), f"{path}." if path else ""
        for name, value in values.items():
            if len(self.faults) >= FAULTS_MAX:
                return
            known = fields.get(name)
            if known is None:
                if name in ("apiVersion", "kind") and message.DESCRIPTOR.full_name in _WITH_TYPE:
                    if not isinstance(value, str | None):
                        self._fault(f"{prefix}{name}", f"must be a string, not {_shown(value)}")
                    continue
                at = f"{prefix}{name}"
                if self.unknown is None:
                    self._fault(at, _unknown(str(name), fields), "FieldValueUnknown")
                elif len(self.unknown) < FAULTS_MAX:
                    self.unknown.append(at)
                continue
            self._values_left -= 1
            if self._values_left < 0:
                self._fault(f"{prefix}{name}", f"the document has more than {VALUES_MAX} values")
                return
            omits_empty = known.omits_empty and self.as_stored
            if value is None or (omits_empty and value == "" and known.special is None):
                continue
            holder: Any = message
            for step in known.holder:
                holder = getattr(holder, step)
                holder.SetInParent()
            try:
                if known.in_go is not None and self.like_go:
                    _check_texts(value, *known.in_go)
                if known.is_text and type(value) is str and value.isascii():  # most values need no other check
                    setattr(holder, known.field, value)
                elif known.is_map:
                    self._map(known, value, getattr(holder, known.field), f"{prefix}{name}", depth + 1)
                elif known.is_repeated:
                    self._list(known, value, getattr(holder, known.field), f"{prefix}{name}", depth + 1)
                elif known.scalar is not None:
                    setattr(holder, known.field, known.scalar(value))
                else:
                    inner = getattr(holder, known.field)
                    self._message(known, value, inner, f"{prefix}{name}", depth + 1)
                    if omits_empty and not inner.seconds and not inner.nanos:
                        holder.ClearField(known.field)
            except _WrongValueError as error:
                self._fault(f"{prefix}{name}", str(error))

    def _message(self, known: _Field, value: Any, message: Any, at: str, depth: int) -> None:
        message.SetInParent()
        if value is None:  # a null in a list or map is the empty value of its type
            return
        if known.special is None:
            self.read(value, message, at, depth)
        elif known.special.read is not None:
            known.special.read(value, message)
        else:
            unknown, self.unknown = self.unknown, []  # Kubernetes does not report the unknown fields in a union
            self.read(_union_fields(value, message.DESCRIPTOR), message, at, depth - 1)
            self.unknown = unknown

    def _list(self, known: _Field, value: Any, target: Any, at: str, depth: int) -> None:
        if not isinstance(value, list):
            raise _WrongValueError(f"must be a list, not {_shown(value)}")
        for index, item in enumerate(value):
            self._values_left -= 1
            if self._values_left < 0 or len(self.faults) >= FAULTS_MAX:
                raise _WrongValueError(f"the document has more than {VALUES_MAX} values or {FAULTS_MAX} faults")
            if known.scalar is None:
                self._message(known, item, target.add(), f"{at}[{index}]", depth)
                continue
            try:
                target.append(known.scalar(known.zero if item is None else item))
            except _WrongValueError as error:
                self._fault(f"{at}[{index}]", str(error))

    def _map(self, known: _Field, value: Any, target: Any, at: str, depth: int) -> None:
        if not _is_mapping(value):
            raise _WrongValueError(f"must be a mapping, not {_shown(value)}")
        for key, item in value.items():
            self._values_left -= 1
            if self._values_left < 0:
                raise _WrongValueError(f"the document has more than {VALUES_MAX} values")
            if not isinstance(key, str):
                self._fault(f"{at}.{key}", f"a key must be a string, not {_shown(key)}")
                continue
            try:
                if known.scalar is None:
                    # `cpu:` without a value is 0
                    value = "0" if item is None and known.special is _SPECIAL[_QUANTITY] else item
                    self._message(known, value, target[key], f"{at}.{key}", depth)
                else:
                    target[key] = known.scalar(known.zero if item is None else item)
            except _WrongValueError as error:
                self._fault(f"{at}.{key}", str(error))

    def _fault(self, at: str, message: str, reason: str = "FieldValueTypeInvalid") -> None:
        if len(self.faults) < FAULTS_MAX:
            self.faults.append(FieldCause(at or "(document)", message, reason))


def _check_texts(value: Any, pattern: re.Pattern[str], description: str) -> None:
    """Check a text, or the texts of a list or map."""
    for one in value.values() if isinstance(value, dict) else value if isinstance(value, list) else (value,):
        if isinstance(one, str) and not pattern.fullmatch(one):
            raise _WrongValueError(f"must be {description}")


def _is_mapping(value: Any) -> bool:
    return isinstance(value, dict) or isinstance(value, Mapping)  # noqa: SIM101 - the first test is ten times faster


def _unknown(name: str, fields: Mapping[str, _Field]) -> str:
    by_lower = {known.lower(): known for known in fields}
    near = difflib.get_close_matches(name.lower(), by_lower, n=1, cutoff=0.6)
    if near:
        return f'unknown field; did you mean "{by_lower[near[0]]}"?'
    return f"unknown field; known here: {', '.join(sorted(fields)) or 'none'}"


def _scalar(field: FieldDescriptor) -> Callable[[Any], Any]:
    """Return the function that converts a plain value to the type of a field. The function raises _WrongValueError."""
    if field.type == FieldDescriptor.TYPE_BYTES:
        return _bytes
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        return _string
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        return _boolean
    if field.cpp_type == FieldDescriptor.CPPTYPE_DOUBLE:
        return _number
    return partial(_integer, *_INTEGERS[field.cpp_type])


def _bytes(value: Any) -> bytes:
    if isinstance(value, list):  # Go also reads bytes from a list of numbers
        return bytes(_integer(0, 255, 0 if item is None else item) for item in value)
    if not isinstance(value, str):
        raise _WrongValueError(f"must be base64 text, not {_shown(value)}")
    text = "".join(value.split())
    if len(text) % 4 or text.endswith("==="):
        raise _WrongValueError("must be base64 text: the padding is wrong")
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise _WrongValueError(f"must be base64 text: {error}") from error


def _string(value: Any) -> str:
    if not isinstance(value, str):
        hint = " (quote it)" if isinstance(value, bool | int | float) else ""
        raise _WrongValueError(f"must be a string{hint}, not {_shown(value)}")
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError as error:
            raise _WrongValueError(f"must be valid Unicode: {error.reason}") from error
    return value


def _boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise _WrongValueError(f"must be true or false, not {_shown(value)}")
    return value


def _number(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _WrongValueError(f"must be a number, not {_shown(value)}")
    return float(value)


def _integer(low: int, high: int, value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise _WrongValueError(f"must be an integer, not {_shown(value)}")
    if not low <= value <= high:
        raise _WrongValueError(f"must be an integer from {low} to {high}, not {value}")
    return value


def _shown(value: Any) -> str:
    """Describe a value and its type in the terms of YAML."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return f"the boolean {str(value).lower()}"
    if isinstance(value, int | float):
        return f"the number {value}"
    if isinstance(value, str):
        return f"the string {value if len(value) <= 40 else value[:37] + '...'!r}"
    return "a list" if isinstance(value, list) else "a mapping"


# -- writing --------------------------------------------------------------------------------------------------------


def to_json(message: Any) -> dict[str, Any]:
    """Return the message as plain values. Fields are in the order of their numbers."""
    into: dict[str, Any] = {}
    for descriptor, value in message.ListFields():
        how = _WRITERS.get(descriptor) or _WRITERS.setdefault(descriptor, _FieldWriter(descriptor))
        if how.is_scalar:
            if how.has_presence or value != "":
                into[how.name] = scalar_to_json(value) if type(value) in _CONVERTED else value
        elif how.is_inlined:
            into.update(to_json(value))
        elif how.is_map:
            into[how.name] = {key: how.plain(value[key]) for key in sorted(value)}
        elif how.is_repeated:
            into[how.name] = [how.plain(item) for item in value[:]]  # a slice is faster than an iterator
        elif (plain := how.plain(value)) is not None:
            into[how.name] = plain
    return into


class _FieldWriter:
    """Converts the value of one field to JSON. The fields of an inlined message become fields of its parent."""

    def __init__(self, descriptor: FieldDescriptor) -> None:
        message = descriptor.message_type
        self.name: str = descriptor.json_name
        self.has_presence = has_presence(descriptor)
        self.is_inlined = is_inlined(descriptor)
        self.is_repeated = bool(descriptor.is_repeated)
        self.is_scalar = message is None and not self.is_repeated
        self.is_map = message is not None and bool(message.GetOptions().map_entry)
        if self.is_map and message is not None:
            message = message.fields_by_name["value"].message_type
        special = None if message is None else _SPECIAL.get(message.full_name)
        #: Converts the value of the field, or one of its items.
        self.plain: Callable[[Any], Any] = scalar_to_json if message is None else special.write if special else to_json


_WRITERS: Final[dict[Any, _FieldWriter]] = {}


# -- messages from clients ------------------------------------------------------------------------------------------


def normalize(message: Any) -> bool:
    """Give a message in place the form that it would get from ``leave_out_empty``, :func:`to_json` and a reader. Return
    whether it had any field that is not left out.

    Raises:
        ValueError: a value is invalid or unusual. A :class:`MessageReader` must judge it.
    """
    has_fields = False
    for descriptor, value in message.ListFields():
        how = _NORMALIZERS.get(descriptor) or _NORMALIZERS.setdefault(descriptor, _Normalizer(descriptor))
        if value if how.convert is None else how.convert(value):
            has_fields = True
        elif how.is_kept:
            has_fields = True
            if how.is_time:  # JSON has no empty time
                message.ClearField(descriptor.name)
        else:
            message.ClearField(descriptor.name)
    return has_fields


class _Normalizer:
    """Normalizes one field. ``convert`` changes a message, or those of a list or map, and tells whether it is set."""

    def __init__(self, descriptor: FieldDescriptor) -> None:
        message = descriptor.message_type
        is_map = message is not None and bool(message.GetOptions().map_entry)
        if is_map and message is not None:
            message = message.fields_by_name["value"].message_type
        name = "" if message is None else message.full_name
        self.is_kept = is_kept_empty(descriptor)
        self.is_time = name in (f"{_META}Time", f"{_META}MicroTime") and not descriptor.is_repeated
        convert: Callable[[Any], bool] | None = None
        if self.is_time:
            convert = partial(_normalize_time, name == f"{_META}MicroTime")
        elif name and name != f"{_META}FieldsV1":  # the owners of fields are written anew
            is_template = message is not None and "metadata" in message.fields_by_name
            convert = _normalize_template if is_template else normalize
            if name in _SPECIAL:
                convert = partial(_normalize_special, _SPECIAL[name])
            if descriptor.is_repeated:
                convert = partial(_normalize_items, convert, is_map)
        self.convert: Callable[[Any], bool] | None = convert


def _normalize_items(convert: Callable[[Any], bool], is_map: bool, items: Any) -> bool:
    for item in items.values() if is_map else items[:]:
        convert(item)
    return True


def _normalize_template(message: Any) -> bool:
    if getattr(message.metadata, "managedFields", None):
        raise ValueError("the managed fields of a template are stored as sent, so their JSON must be checked")
    return normalize(message)


def _normalize_special(special: _Special, message: Any) -> bool:
    has_fields, value = normalize(message), special.write(message)
    if value is None or special.read is None:
        raise ValueError("the value is null or a union")
    message.Clear()
    try:
        special.read(value, message)
    except _WrongValueError as error:
        raise ValueError(str(error)) from error
    return has_fields


def _normalize_time(is_micro: bool, message: Any) -> bool:
    seconds, nanos = message.seconds, message.nanos
    if (seconds or nanos) and not (0 < seconds < _YEAR_10000_S and 0 <= nanos < 10**9):
        raise ValueError("the time is not between 1970 and 9999")
    if is_micro:
        message.nanos = nanos // 1000 * 1000
    else:
        message.ClearField("nanos")
    return bool(seconds)


_YEAR_10000_S: Final = 253_402_300_800
_NORMALIZERS: Final[dict[Any, _Normalizer]] = {}


# -- bytes and numbers ----------------------------------------------------------------------------------------------

_CONVERTED: Final = (bytes, float)


def scalar_to_json(value: Any) -> Any:
    """Encode bytes as base64, and whole numbers as integers. A string field also returns bytes if its value is not
    valid UTF-8."""
    if type(value) is float:
        return int(value) if value.is_integer() and abs(value) < 1 << 63 else value
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value
