"""Pure functions for the CEL functions for time, strings, lists, sets and optional values."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import datetime, tzinfo
from functools import cmp_to_key
from typing import Any, Final
from zoneinfo import ZoneInfo

from controlplane.api.cel.functions import CHARS_A_STEP, ITEMS_A_STEP, READ_STEPS, Functions, counted, spend_chars
from controlplane.api.cel.operators import NANO, at_most, equal, less, more, plus, string_of, within
from controlplane.api.cel.syntax import Uint
from controlplane.api.cel.types import (
    Duration,
    EvaluationError,
    Optional,
    Quantity,
    Semver,
    StringFormat,
    Timestamp,
    TypeOf,
    Url,
    type_name,
)
from controlplane.kube.regex import Regex, RegexError, Steps, regex

__all__ = ["LIBRARY", "is_regex", "sorted_by"]

LIBRARY: Final = Functions()
_function, _method = LIBRARY.function, LIBRARY.method

# -- time -----------------------------------------------------------------------------------------------------------

_OFFSET: Final = re.compile(r"([+-]?)(\d\d):(\d\d)", re.ASCII)


def _zone(name: str) -> tzinfo:
    offset = _OFFSET.fullmatch(name)
    try:
        if offset is not None:
            found = datetime.fromisoformat(f"2000-01-01T00:00{offset[1] or '+'}{offset[2]}:{offset[3]}").tzinfo
            assert found is not None
            return found
        return ZoneInfo(name)
    except (ValueError, OSError, KeyError) as error:  # ZoneInfoNotFoundError is a KeyError
        raise EvaluationError(f"unknown time zone {name[:100]}") from error


def _moment(name: str, read: Callable[[datetime], int]) -> None:
    """Declare a method that returns a part of a timestamp, in UTC or in a given time zone."""

    def run(steps: Steps, moment: Timestamp, zone: str = "") -> int:
        steps.spend(READ_STEPS if zone else 1)
        try:
            return read(moment.moment.astimezone(_zone(zone)) if zone else moment.moment)
        except OverflowError as error:  # the local time is in a year that datetime does not support
            raise EvaluationError("timestamp overflow") from error

    _method(name, "timestamp -> int", "timestamp, string -> int")(run)


_moment("getFullYear", lambda moment: moment.year)
_moment("getMonth", lambda moment: moment.month - 1)
_moment("getDate", lambda moment: moment.day)
_moment("getDayOfMonth", lambda moment: moment.day - 1)
_moment("getDayOfWeek", lambda moment: moment.isoweekday() % 7)
_moment("getDayOfYear", lambda moment: moment.timetuple().tm_yday - 1)
_moment("getHours", lambda moment: moment.hour)
_moment("getMinutes", lambda moment: moment.minute)
_moment("getSeconds", lambda moment: moment.second)
_moment("getMilliseconds", lambda moment: moment.microsecond // 1000)


def _length(name: str, unit: int) -> None:
    """Declare a method that returns a duration in whole units."""
    _method(name, "duration -> int")(lambda steps, length: int(math.copysign(abs(length.nanos) // unit, length.nanos)))


_length("getHours", 3600 * NANO)
_length("getMinutes", 60 * NANO)
_length("getSeconds", NANO)
_length("getMilliseconds", NANO // 1000)


# -- strings --------------------------------------------------------------------------------------------------------


@_function("size", *(f"{one} -> int" for one in ("string", "bytes", "list(A)", "map(A, B)")))
@_method("size", *(f"{one} -> int" for one in ("string", "bytes", "list(A)", "map(A, B)")))
def _size(steps: Steps, value: Any) -> int:
    return len(value)


def _searched(name: str, found: Callable[[str, str], bool]) -> None:
    def run(steps: Steps, text: str, part: str) -> bool:
        spend_chars(steps, text, part)
        return found(text, part)

    _method(name, "string, string -> bool")(run)


_searched("contains", lambda text, part: part in text)
_searched("startsWith", str.startswith)
_searched("endsWith", str.endswith)


def _regex(pattern: str, steps: Steps) -> Regex:
    try:
        return regex(pattern, steps)
    except RegexError as error:
        raise EvaluationError(f"error parsing regexp: {error}") from error


def is_regex(pattern: str, steps: Steps) -> bool:
    """Return whether a pattern is a valid regular expression."""
    try:
        regex(pattern, steps)
    except RegexError:
        return False
    return True


@_function("matches", "string, string -> bool")
@_method("matches", "string, string -> bool")
def _matches(steps: Steps, text: str, pattern: str) -> bool:
    return _regex(pattern, steps).search(text, steps)


@_method("find", "string, string -> string")
def _find(steps: Steps, text: str, pattern: str) -> str:
    found = _regex(pattern, steps).find(text, 0, steps)
    return text[slice(*found)] if found else ""


@_method("findAll", "string, string -> list(string)", "string, string, int -> list(string)")
def _find_all(steps: Steps, text: str, pattern: str, most: int = -1) -> list[str]:
    ready, found, at, last = _regex(pattern, steps), list[str](), 0, -1
    while len(found) != most and (here := ready.find(text, at, steps)) is not None:
        start, end = here
        if end > start or start != last:  # an empty match directly after another match does not count
            found.append(text[start:end])
        last, at = end, end + (end == start)
    return found


def _bounded(text: str, at: int) -> int:
    if not 0 <= at <= len(text):
        raise EvaluationError(f"index out of range: {at}")
    return at


@_method("charAt", "string, int -> string")
def _char_at(steps: Steps, text: str, at: int) -> str:
    return text[_bounded(text, at) : at + 1]


@_method("indexOf", "string, string -> int", "string, string, int -> int")
def _index_of(steps: Steps, text: str, part: str, start: int = 0) -> int:
    spend_chars(steps, text, part)
    return text.find(part, _bounded(text, start)) if start <= len(text) else -1


@_method("lastIndexOf", "string, string -> int", "string, string, int -> int")
def _last_index_of(steps: Steps, text: str, part: str, end: int | None = None) -> int:
    spend_chars(steps, text, part)
    if end is not None:
        if end > len(text):
            return -1
        text = text[: _bounded(text, end) + len(part)]
    # In the worst case, rfind takes time proportional to the product of both lengths. find on the reversed strings
    # takes time proportional to their sum.
    found = text[::-1].find(part[::-1])
    return len(text) - found - len(part) if found >= 0 else -1


@_method("substring", "string, int -> string", "string, int, int -> string")
def _substring(steps: Steps, text: str, start: int, end: int | None = None) -> str:
    spend_chars(steps, text)
    stop = len(text) if end is None else end
    if end is not None and start > stop:
        raise EvaluationError(f"invalid substring range. start: {start}, end: {stop}")
    return text[_bounded(text, start) : _bounded(text, stop)]


_LOWER: Final = {code: code + 32 for code in range(ord("A"), ord("Z") + 1)}
_UPPER: Final = {small: capital for capital, small in _LOWER.items()}


def _changed(name: str, change: Callable[[str], str]) -> None:
    def run(steps: Steps, text: str) -> str:
        steps.spend(1 + len(text) // 8)
        return change(text)

    _method(name, "string -> string")(run)


_changed("lowerAscii", lambda text: text.translate(_LOWER))
_changed("upperAscii", lambda text: text.translate(_UPPER))
_changed("trim", str.strip)


@_method("replace", "string, string, string -> string", "string, string, string, int -> string")
def _replace(steps: Steps, text: str, old: str, new: str, most: int = -1) -> str:
    spend_chars(steps, text, old, new)
    times = text.count(old)
    steps.spend((times if most < 0 else min(times, most)) * (1 + len(new) // CHARS_A_STEP) // 4)
    return text.replace(old, new, most)


@_method("split", "string, string -> list(string)", "string, string, int -> list(string)")
def _split(steps: Steps, text: str, by: str, most: int = -1) -> list[str]:
    spend_chars(steps, text, by)
    if most == 0:
        return []
    steps.spend((text.count(by) if most < 0 else min(most, len(text))) // ITEMS_A_STEP)
    if by:
        return text.split(by, most - 1 if most > 0 else -1)
    return list(text) if most < 0 or most >= len(text) else [*text[: most - 1], text[most - 1 :]]


@_method("join", "list(string) -> string", "list(string), string -> string")
def _join(steps: Steps, texts: list[Any], by: str = "") -> str:
    steps.spend(1 + sum(1 + (len(_as(text, str)) + len(by)) // CHARS_A_STEP for text in counted(steps, texts)))
    return by.join(texts)


def _as(value: Any, kind: type) -> Any:
    """Return the value if it has this class.

    Items of a list of type ``dyn`` can have other types than a function accepts.
    """
    if type(value) is not kind:
        raise EvaluationError("no such overload")
    return value


_QUOTED: Final = str.maketrans(
    {
        **{char: f"\\{letter}" for letter, char in zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True)},
        "\\": "\\\\",
        '"': '\\"',
    }
)


@_function("strings.quote", "string -> string")
def _quote(steps: Steps, text: str) -> str:
    steps.spend(1 + len(text) // 4)
    return f'"{text.translate(_QUOTED)}"'


_CLAUSE: Final = re.compile(r"%(?:(%)|(?:\.(\d{1,3}))?([a-zA-Z]))|%")


@_method("format", "string, list(dyn) -> string")
def _format(steps: Steps, text: str, values: list[Any]) -> str:
    steps.spend(1 + len(text) // 4)
    waiting = iter(values)

    def shown(clause: re.Match[str]) -> str:
        if clause[1]:
            return "%"
        if not clause[3]:
            raise EvaluationError(f'could not parse formatting clause: unrecognized formatting clause "{clause[0]}"')
        try:
            value = next(waiting)
        except StopIteration:
            raise EvaluationError(f"index {len(values)} out of range") from None
        said = _clause(steps, clause[3], None if clause[2] is None else int(clause[2]), value)
        spend_chars(steps, said)
        return said

    return _CLAUSE.sub(shown, text)


_CLAUSES: Final = {
    "b": "only integers and bools can be formatted as binary",
    "d": "decimal clause can only be used on integers",
    "e": "scientific clause can only be used on doubles",
    "f": "fixed-point clause can only be used on doubles",
    "o": "octal clause can only be used on integers",
    "x": "only integers, byte buffers, and strings can be formatted as hex",
    "X": "only integers, byte buffers, and strings can be formatted as hex",
}


def _clause(steps: Steps, letter: str, digits: int | None, value: Any) -> str:
    kind = type(value)
    match letter:
        case "s":
            return _plain(steps, value)
        case "d" if kind in (int, Uint):
            return str(int(value))
        case "f" | "e" if kind in (float, int, Uint):
            text = f"{value:.{6 if digits is None else digits}{letter}}"
            return text.replace("nan", "NaN").replace("inf", "Infinity")
        case "b" if kind in (bool, int, Uint):
            return f"{int(value):b}"
        case "o" if kind in (int, Uint):
            return f"{int(value):o}"
        case "x" | "X" if kind in (int, Uint):
            return f"{int(value):{letter}}"
        case "x" | "X" if kind in (str, bytes):
            spend_chars(steps, value)
            said = (value if isinstance(value, bytes) else value.encode()).hex()
            return said.upper() if letter == "X" else said
        case "d" | "f" | "e" | "b" | "o" | "x" | "X":
            raise EvaluationError(f"error during formatting: {_CLAUSES[letter]}, was given {type_name(value)}")
    raise EvaluationError(f'could not parse formatting clause: unrecognized formatting clause "{letter}"')


def _plain(steps: Steps, value: Any) -> str:
    """Format any value as ``%s`` does."""
    match value:
        case None:
            return "null"
        case list():
            return f"[{', '.join(_inner(steps, item) for item in counted(steps, value))}]"
        case dict():
            steps.spend(1 + len(value))
            entries = sorted((_inner(steps, key), _inner(steps, item)) for key, item in value.items())
            return f"{{{', '.join(f'{key}:{item}' for key, item in entries)}}}"
        case TypeOf():
            return value.name
        case str():
            return value
        case Optional() | Url() | Quantity() | Semver() | StringFormat():
            raise EvaluationError("no such overload")
    return string_of(steps, value)


def _inner(steps: Steps, value: Any) -> str:
    """Format a value in a list or map as a literal, as Kubernetes does. Floats have six decimal places."""
    match value:
        case float() if math.isfinite(value):
            return f"{value:f}"
        case float() | str():
            return _quote(steps, _plain(steps, value))
        case bytes():
            return f"b{_quote(steps, _plain(steps, value))}"
        case Timestamp() | Duration():
            return f'{"duration" if isinstance(value, Duration) else "timestamp"}("{value}")'
    return _plain(steps, value)


# -- lists and sets -------------------------------------------------------------------------------------------------

_SUMMED: Final = {int: 0, Uint: Uint(0), float: 0.0, Duration: Duration(0)}


@_method("sum", "list(int) -> int", "list(uint) -> uint", "list(double) -> double", "list(duration) -> duration")
def _sum(steps: Steps, items: list[Any]) -> Any:
    if not items:
        return 0
    total = _SUMMED.get(type(items[0]))
    if total is None:
        raise EvaluationError("no such overload")
    for item in counted(steps, items):
        total = plus(steps, total, item)
    return total


_SORTED: Final = ("int", "uint", "double", "bool", "duration", "timestamp", "string", "bytes")


@_method("isSorted", *(f"list({one}) -> bool" for one in _SORTED))
def _is_sorted(steps: Steps, items: list[Any]) -> bool:
    return all(at_most(steps, one, other) for one, other in zip(counted(steps, items), items[1:], strict=False))


def _extreme(name: str, better: Callable[[Steps, Any, Any], bool]) -> None:
    def run(steps: Steps, items: list[Any]) -> Any:
        if not items:
            raise EvaluationError(f"{name} called on empty list")
        found = items[0]
        for item in counted(steps, items):
            found = item if better(steps, item, found) else found
        return found

    _method(name, *(f"list({one}) -> {one}" for one in _SORTED))(run)


_extreme("min", less)
_extreme("max", more)


@_method("indexOf", "list(A), A -> int")
def _index_of_item(steps: Steps, items: list[Any], wanted: Any) -> int:
    return next((at for at, item in enumerate(counted(steps, items)) if equal(steps, item, wanted)), -1)


@_method("lastIndexOf", "list(A), A -> int")
def _last_index_of_item(steps: Steps, items: list[Any], wanted: Any) -> int:
    backwards = reversed(range(len(counted(steps, items))))
    return next((at for at in backwards if equal(steps, items[at], wanted)), -1)


@_method("includes", "A, B -> bool")
def _includes(steps: Steps, target: Any, wanted: Any) -> bool:
    return within(steps, wanted, target) if isinstance(target, list) else equal(steps, target, wanted)


@_method("slice", "list(A), int, int -> list(A)")
def _slice(steps: Steps, items: list[Any], start: int, end: int) -> list[Any]:
    if not 0 <= start <= end <= len(items):
        raise EvaluationError(f"cannot slice({start}, {end}), list is length {len(items)}")
    return counted(steps, items[start:end])


@_method("flatten", "list(list(A)) -> list(A)", "list(A), int -> list(dyn)")
def _flatten(steps: Steps, items: list[Any], depth: int = 1) -> list[Any]:
    if depth < 0:
        raise EvaluationError("level must be non-negative")
    flat: list[Any] = []
    for item in counted(steps, items):
        flat += _flatten(steps, item, depth - 1) if depth and isinstance(item, list) else [item]
    return flat


@_method("distinct", "list(A) -> list(A)")
def _distinct(steps: Steps, items: list[Any]) -> list[Any]:
    found: list[Any] = []
    for item in counted(steps, items):
        if not within(steps, item, found):
            found.append(item)
    return found


@_method("reverse", "list(A) -> list(A)")
def _reverse(steps: Steps, items: list[Any]) -> list[Any]:
    return counted(steps, items)[::-1]


@_function("lists.range", "int -> list(int)")
def _range(steps: Steps, count: int) -> list[int]:
    steps.spend(1 + max(count, 0))
    return list(range(count))


@_method("sort", *(f"list({one}) -> list({one})" for one in _SORTED))
def _sort(steps: Steps, items: list[Any]) -> list[Any]:
    return sorted_by(steps, [(item, item) for item in counted(steps, items)])


def sorted_by(steps: Steps, pairs: list[tuple[Any, Any]]) -> list[Any]:
    """Sort pairs of a key and an item by their keys, and return the items."""

    def compare(one: tuple[Any, Any], other: tuple[Any, Any]) -> int:
        steps.spend(2 + (len(one[0]) // CHARS_A_STEP if isinstance(one[0], str | bytes) else 0))
        return -1 if less(steps, one[0], other[0]) else 0  # sorted() asks only whether one is less

    return [item for _, item in sorted(pairs, key=cmp_to_key(compare))]


@_function("sets.contains", "list(A), list(A) -> bool")
def _set_contains(steps: Steps, items: list[Any], wanted: list[Any]) -> bool:
    return all(within(steps, item, items) for item in counted(steps, wanted))


@_function("sets.equivalent", "list(A), list(A) -> bool")
def _set_equivalent(steps: Steps, one: list[Any], other: list[Any]) -> bool:
    return _set_contains(steps, one, other) and _set_contains(steps, other, one)


@_function("sets.intersects", "list(A), list(A) -> bool")
def _set_intersects(steps: Steps, one: list[Any], other: list[Any]) -> bool:
    return any(within(steps, item, one) for item in counted(steps, other))


# -- optional values ------------------------------------------------------------------------------------------------


@_function("optional.of", "A -> optional_type(A)")
def _of(steps: Steps, value: Any) -> Optional:
    return Optional(True, value)


@_function("optional.none", "-> optional_type(A)")
def _none(steps: Steps) -> Optional:
    return Optional()


@_function("optional.ofNonZeroValue", "A -> optional_type(A)")
def _of_non_zero(steps: Steps, value: Any) -> Optional:
    zero = value is None or value in (Duration(0), Timestamp(0)) or (hasattr(value, "__len__") and not len(value))
    return Optional() if zero or (type(value) in (bool, int, float, Uint) and not value) else Optional(True, value)


@_method("hasValue", "optional_type(A) -> bool")
def _has_value(steps: Steps, value: Optional) -> bool:
    return value.there


@_method("value", "optional_type(A) -> A")
def _value(steps: Steps, value: Optional) -> Any:
    if not value.there:
        raise EvaluationError("optional.none() dereference")
    return value.value


@_method("or", "optional_type(A), optional_type(A) -> optional_type(A)")
def _or(steps: Steps, value: Optional, other: Optional) -> Optional:
    return value if value.there else other


@_method("orValue", "optional_type(A), A -> A")
def _or_value(steps: Steps, value: Optional, other: Any) -> Any:
    return value.value if value.there else other


@_method("first", "list(A) -> optional_type(A)")
def _first(steps: Steps, items: list[Any]) -> Optional:
    return Optional(True, items[0]) if items else Optional()


@_method("last", "list(A) -> optional_type(A)")
def _last(steps: Steps, items: list[Any]) -> Optional:
    return Optional(True, items[-1]) if items else Optional()
