"""Pure functions for the operators of CEL and the conversions between its types."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from decimal import Decimal
from operator import eq, le, lt
from typing import Any, Final

from controlplane.api.cel.functions import CHARS_A_STEP, ITEMS_A_STEP, READ_STEPS, Functions, counted, spend_chars
from controlplane.api.cel.syntax import INT_MAX, INT_MIN, Uint
from controlplane.api.cel.types import (
    Duration,
    EvaluationError,
    ListMap,
    ListSet,
    Optional,
    Timestamp,
    TypeOf,
    type_name,
    whole,
)
from controlplane.base.formats.times import duration_ns, parse_time
from controlplane.kube.regex import Steps

__all__ = [
    "NANO",
    "OPERATORS",
    "at_most",
    "duration",
    "equal",
    "less",
    "more",
    "plus",
    "string_of",
    "timestamp",
    "within",
]

OPERATORS: Final = Functions()
_function, _method = OPERATORS.function, OPERATORS.method
NANO: Final = 10**9
_YEARS_1_TO_9999_S: Final = range(-62_135_596_800, 253_402_300_800)

# -- equality and order ---------------------------------------------------------------------------------------------

_NUMBERS: Final = frozenset({int, float, Uint})
_ORDERED: Final = frozenset({bool, str, bytes, Timestamp, Duration})
_KEYS: Final = frozenset({bool, int, Uint, float, str})


#: Marks a missing item, because None is a valid item.
_MISSING: Final = object()


def equal(steps: Steps, one: Any, other: Any) -> bool:
    """Return whether two values are equal. Numbers of different types can be equal, but true is not equal to 1."""
    kind, second = type(one), type(other)
    if kind in _NUMBERS and second in _NUMBERS:
        return bool(one == other if kind is second else eq(*_comparable(one, other)))
    if isinstance(one, list) and isinstance(other, list):
        steps.spend(1 + len(one))
        return len(one) == len(other) and _same_items(steps, one, other)
    if isinstance(one, dict) and isinstance(other, dict):
        steps.spend(1 + len(one))
        return len(one) == len(other) and all(
            key in other and equal(steps, value, other[key]) for key, value in one.items()
        )
    if kind is Optional and second is Optional:
        return bool(one.there == other.there and (not one.there or equal(steps, one.value, other.value)))
    if kind is str and len(one) > CHARS_A_STEP:
        spend_chars(steps, one)
    return kind is second and bool(one == other)


def _same_items(steps: Steps, one: list[Any], other: list[Any]) -> bool:
    if isinstance(one, ListSet | ListMap):
        steps.spend(len(one))
        known = {one.key_of(item, steps): item for item in one}
        found = ((known.get(one.key_of(item, steps), _MISSING), item) for item in other)
        return all(same is not _MISSING and equal(steps, same, item) for same, item in found)
    for first, second in zip(one, other, strict=True):
        if type(first) is type(second) and type(first) in _KEYS:
            if first != second:
                return False
        elif not equal(steps, first, second):
            return False
    return True


@_function("_==_", "A, A -> bool")
def _equals(steps: Steps, one: Any, other: Any) -> bool:
    return equal(steps, one, other)


@_function("_!=_", "A, A -> bool")
def _differs(steps: Steps, one: Any, other: Any) -> bool:
    return not equal(steps, one, other)


def _comparable(one: Any, other: Any) -> tuple[Any, Any]:
    """Return two values that have an order. Unlike Python, CEL rounds an integer to compare it with a double."""
    kind, second = type(one), type(other)
    if kind in _NUMBERS and second in _NUMBERS:
        is_rounded = float in (kind, second) and max(abs(one), abs(other)) <= sys.float_info.max
        return (float(one), float(other)) if is_rounded else (one, other)
    if kind is second and kind in _ORDERED:
        return one, other
    raise EvaluationError("no such overload")


_COMPARED: Final = (
    *(f"{one}, {one} -> bool" for one in ("bool", "int", "uint", "double", "string", "bytes", "timestamp", "duration")),
    *("int, double -> bool", "int, uint -> bool", "uint, double -> bool"),
    *("double, int -> bool", "uint, int -> bool", "double, uint -> bool"),
)


@_function("_<_", *_COMPARED)
def less(steps: Steps, one: Any, other: Any) -> bool:
    return bool(lt(*_comparable(one, other)))


@_function("_<=_", *_COMPARED)
def at_most(steps: Steps, one: Any, other: Any) -> bool:
    return bool(le(*_comparable(one, other)))


@_function("_>_", *_COMPARED)
def more(steps: Steps, one: Any, other: Any) -> bool:
    return less(steps, other, one)


@_function("_>=_", *_COMPARED)
def _at_least(steps: Steps, one: Any, other: Any) -> bool:
    return at_most(steps, other, one)


@_function("@in", "A, list(A) -> bool", "A, map(A, B) -> bool")
def within(steps: Steps, item: Any, items: Any) -> bool:
    if isinstance(items, dict):
        return type(item) in _KEYS and item in items
    if not isinstance(items, list):
        raise EvaluationError("no such overload")
    if type(item) is str:
        steps.spend(1 + len(items) // 32)
        return item in items  # a string can only be equal to another string
    return any(equal(steps, item, one) for one in counted(steps, items))


# -- arithmetic -----------------------------------------------------------------------------------------------------


def _of_type(kind: type, number: int) -> int:
    """Return the result of integer arithmetic as ``int`` or ``uint``. Raises EvaluationError on overflow."""
    if kind is int:
        return whole(number)
    if 0 <= number <= 2 * INT_MAX + 1:
        return Uint(number)
    raise EvaluationError("unsigned integer overflow")


def _within_time(nanos: int) -> Timestamp:
    if nanos // NANO in _YEARS_1_TO_9999_S:
        return Timestamp(nanos)
    raise EvaluationError("timestamp overflow")


def _within_duration(nanos: int) -> Duration:
    if INT_MIN <= nanos <= INT_MAX:
        return Duration(nanos)
    raise EvaluationError("duration overflow")


@_function(
    "_+_",
    *(f"{one}, {one} -> {one}" for one in ("int", "uint", "double", "string", "bytes", "list(A)", "duration")),
    *("timestamp, duration -> timestamp", "duration, timestamp -> timestamp"),
)
def plus(steps: Steps, one: Any, other: Any) -> Any:
    kind, second = type(one), type(other)
    if isinstance(one, list) and isinstance(other, list):
        steps.spend(1 + (len(one) + len(other)) // ITEMS_A_STEP)
        return _joined(steps, one, other)
    if kind is second:
        if kind in (int, Uint):
            return _of_type(kind, int(one) + int(other))
        if kind in (str, bytes):
            spend_chars(steps, one, other)
            return one + other
        if kind is float:
            return one + other
        if kind is Duration:
            return _within_duration(one.nanos + other.nanos)
    if {kind, second} == {Timestamp, Duration}:
        return _within_time(one.nanos + other.nanos)
    raise EvaluationError("no such overload")


def _joined(steps: Steps, one: list[Any], other: list[Any]) -> list[Any]:
    """Concatenate two lists.

    In a set or map, a later item replaces the earlier item with the same key at its position.
    """
    if not isinstance(one, ListSet | ListMap):
        return [*one, *other]
    items = {one.key_of(item, steps): item for item in (*one, *other)}.values()
    return ListMap(items, one.keys) if isinstance(one, ListMap) else ListSet(items)


@_function(
    "_-_",
    *(f"{one}, {one} -> {one}" for one in ("int", "uint", "double", "duration")),
    *("timestamp, duration -> timestamp", "timestamp, timestamp -> duration"),
)
def _minus(steps: Steps, one: Any, other: Any) -> Any:
    kind, second = type(one), type(other)
    if kind is second and kind in (int, Uint):
        return _of_type(kind, int(one) - int(other))
    if kind is second is float:
        return one - other
    if kind in (Timestamp, Duration) and second is kind:
        return _within_duration(one.nanos - other.nanos)
    if kind is Timestamp and second is Duration:
        return _within_time(one.nanos - other.nanos)
    raise EvaluationError("no such overload")


@_function("_*_", "int, int -> int", "uint, uint -> uint", "double, double -> double")
def _times(steps: Steps, one: Any, other: Any) -> Any:
    kind = type(one)
    if kind is type(other) and kind in _NUMBERS:
        return one * other if kind is float else _of_type(kind, int(one) * int(other))
    raise EvaluationError("no such overload")


@_function("_/_", "int, int -> int", "uint, uint -> uint", "double, double -> double")
def _divided(steps: Steps, one: Any, other: Any) -> Any:
    kind = type(one)
    if kind is not type(other) or kind not in _NUMBERS:
        raise EvaluationError("no such overload")
    if kind is float:
        if other:
            return one / other
        return math.nan if not one or math.isnan(one) else math.copysign(math.inf, one) * math.copysign(1, other)
    if not other:
        raise EvaluationError("division by zero")
    times = abs(int(one)) // abs(int(other))  # rounded towards zero, unlike Python's integer division
    return _of_type(kind, times if (one < 0) == (other < 0) else -times)


@_function("_%_", "int, int -> int", "uint, uint -> uint")
def _rest(steps: Steps, one: Any, other: Any) -> Any:
    kind = type(one)
    if kind is not type(other) or kind not in (int, Uint):
        raise EvaluationError("no such overload")
    if not other:
        raise EvaluationError("modulus by zero")
    rest = abs(int(one)) % abs(int(other))
    return _of_type(kind, -rest if one < 0 else rest)


@_function("-_", "int -> int", "double -> double")
def _negative(steps: Steps, one: Any) -> Any:
    if type(one) not in (int, float):
        raise EvaluationError("no such overload")
    return -one if type(one) is float else whole(-one)


@_function("!_", "bool -> bool")
def _not(steps: Steps, one: Any) -> bool:
    if type(one) is not bool:
        raise EvaluationError("no such overload")
    return not one


# -- conversions ----------------------------------------------------------------------------------------------------


def _not_converted(value: Any, to: str) -> EvaluationError:
    return EvaluationError(f"type conversion error from '{type_name(value)}' to '{to}'")


_INTEGER: Final = re.compile(r"[+-]?\d{1,40}", re.ASCII)
_DECIMAL: Final = re.compile(
    r"(?i)[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|inf|infinity|nan)",
    re.ASCII,
)


@_function("int", *(f"{one} -> int" for one in ("int", "uint", "double", "string", "timestamp", "duration")))
def _int(steps: Steps, value: Any) -> int:
    steps.spend(READ_STEPS)
    match value:
        case float():
            if not INT_MIN < value < INT_MAX:
                raise EvaluationError("integer overflow")
        case str():
            if not _INTEGER.fullmatch(value) or not INT_MIN <= int(value) <= INT_MAX:
                raise _not_converted(value, "int")
        case Timestamp():
            return value.nanos // NANO
        case Duration():
            return value.nanos
    return whole(int(value))


@_function("uint", *(f"{one} -> uint" for one in ("int", "uint", "double", "string")))
def _uint(steps: Steps, value: Any) -> int:
    steps.spend(READ_STEPS)
    if isinstance(value, str) and not _INTEGER.fullmatch(value):
        raise _not_converted(value, "uint")
    if isinstance(value, float) and not 0 <= value < 2**64:
        raise EvaluationError("unsigned integer overflow")
    return _of_type(Uint, int(value))


@_function("double", *(f"{one} -> double" for one in ("int", "uint", "double", "string")))
def _double(steps: Steps, value: Any) -> float:
    steps.spend(READ_STEPS)
    if isinstance(value, str) and not (len(value) < 1000 and _DECIMAL.fullmatch(value)):
        raise _not_converted(value, "double")
    return float(value)


@_function("bool", "bool -> bool", "string -> bool")
def _bool(steps: Steps, value: Any) -> bool:
    if isinstance(value, bool):
        return value
    if value in ("1", "t", "T", "TRUE", "true", "True"):
        return True
    if value in ("0", "f", "F", "FALSE", "false", "False"):
        return False
    raise _not_converted(value, "bool")


@_function("bytes", "bytes -> bytes", "string -> bytes")
def _bytes(steps: Steps, value: Any) -> bytes:
    spend_chars(steps, value)
    return value.encode() if isinstance(value, str) else bytes(value)


_TEXTUAL: Final = ("string", "bool", "int", "uint", "double", "bytes", "timestamp", "duration", "net.IP", "net.CIDR")


@_function("string", *(f"{one} -> string" for one in _TEXTUAL))
def string_of(steps: Steps, value: Any) -> str:
    match value:
        case bool():
            return "true" if value else "false"
        case float():
            return _double_text(value)
        case bytes():
            spend_chars(steps, value)
            try:
                return value.decode()
            except UnicodeDecodeError as error:
                raise EvaluationError("invalid UTF-8 in bytes, cannot convert to string") from error
    return str(value)


def _double_text(value: float) -> str:
    """Return the shortest text that represents the number exactly, in the format of Go."""
    if math.isnan(value) or math.isinf(value):
        return "NaN" if math.isnan(value) else f"{'+' if value > 0 else '-'}Inf"
    exact = Decimal(repr(value)).normalize()
    digits, exponent = "".join(map(str, exact.as_tuple().digits)), exact.adjusted()
    if not value or -4 <= exponent < 6:
        return f"{exact:f}"
    fraction = f".{digits[1:]}" if digits[1:] else ""
    return f"{'-' * (value < 0)}{digits[0]}{fraction}e{exponent:+03}"


@_function("dyn", "A -> dyn")
def _dyn(steps: Steps, value: Any) -> Any:
    return value


@_function("type", "A -> type(A)")
def _type(steps: Steps, value: Any) -> TypeOf:
    return TypeOf(type_name(value))


#: The longest text of a duration or timestamp. Reading one has a fixed cost.
_TIME_CHARS_MAX: Final = 1_000


def duration(text: str, parse: Callable[[str], int] = duration_ns) -> Duration:
    """Parse a duration, by default in the format of Go, such as ``1h30m`` or ``-1.5s``.

    Raises:
        EvaluationError: the text is not a duration.
    """
    try:
        return Duration(parse(text if len(text) <= _TIME_CHARS_MAX else ""))
    except ValueError as error:
        raise EvaluationError(f'time: invalid duration "{text[:100]}"') from error


def timestamp(text: str) -> Timestamp:
    """Parse a timestamp in the format of RFC 3339.

    Raises:
        EvaluationError: the text is not a timestamp.
    """
    try:
        time = parse_time(text if len(text) <= _TIME_CHARS_MAX else "")
    except ValueError as error:
        raise EvaluationError(f'parsing time "{text[:100]}": it is not as in RFC 3339') from error
    # Python can print neither a zone such as +24:00 nor the year 0.
    is_printable = abs(time.offset_s) < 86_400 and time.seconds + time.offset_s in _YEARS_1_TO_9999_S
    offset_s = time.offset_s if is_printable else 0
    return replace(_within_time(time.seconds * NANO + time.nanos), offset_s=offset_s)


@_function("duration", "duration -> duration", "string -> duration", "int -> duration")
def _duration(steps: Steps, value: Any) -> Duration:
    steps.spend(READ_STEPS)
    if isinstance(value, str):
        try:
            return duration(value)
        except EvaluationError as error:
            raise _not_converted(value, "google.protobuf.Duration") from error
    return value if isinstance(value, Duration) else _within_duration(value)


@_function("timestamp", "timestamp -> timestamp", "string -> timestamp", "int -> timestamp")
def _timestamp(steps: Steps, value: Any) -> Timestamp:
    steps.spend(READ_STEPS)
    if isinstance(value, str):
        try:
            return timestamp(value)
        except EvaluationError as error:
            raise _not_converted(value, "google.protobuf.Timestamp") from error
    return value if isinstance(value, Timestamp) else _within_time(value * NANO)
