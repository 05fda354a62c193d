"""The JSONPath of printer columns, which is that of client-go, and not that of RFC 9535.

A path is a sequence of steps. Each step turns a list of values into another list. A step that does not fit its values,
such as an index beyond the end, makes the whole path find nothing. ``json_path`` has Chaos Toolkit's dialect.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from controlplane.kube.encoding.json_path import JsonPathError

__all__ = ["PATH_CHARS_MAX", "VALUES_MAX", "ColumnPath"]

PATH_CHARS_MAX: Final = 1024
#: A path finds nothing in an object if all its steps together handle more values than this.
VALUES_MAX: Final = 100_000

_END_OF_NAME: Final = r" \t\r\n.,\[\]$@{}"
_NAME: Final = rf"(?:\\[\s\S]|[^\\{_END_OF_NAME}])*"
_QUOTED: Final = r"""(?P<quote>["'])(?P<text>.*?)(?<!\\)(?P=quote)"""
_TOKEN: Final = re.compile(
    rf"""[ @$]
      | \[\?\( (?P<filter> [^)"'\n]* (?: (?P<open>["']) (?>.*?(?<!\\)(?P=open)) [^)\n]* )? ) \)\]
      | (?P<descent>\.\.) (?: (?=\w) (?P<below>{_NAME}) )?
      | \. (?P<field>{_NAME})
      | \[ (?!\?\() (?P<brackets>[^\]\n]*) \]
      | {_QUOTED}
      | (?P<number>[-+\d][\d.]*)
      | (?P<word>\w[^{_END_OF_NAME}]*)
    """,
    re.VERBOSE,
)
_SLICE: Final = re.compile(r"(-?\d+)?(:(-?\d+)?)?(?::(-?\d+)?)?", re.ASCII)
_COMPARISON: Final = re.compile(r"([^!<>=]+)([!<>=]+)(.+)")
_ESCAPE: Final = re.compile(r"\\(x[\da-fA-F]{2}|u[\da-fA-F]{4}|U[\da-fA-F]{8}|[0-3][0-7]{2}|.?)")
_CONTROLS: Final = dict(zip("abfnrtv\\", "\a\b\f\n\r\t\v\\", strict=True))
_OPERATORS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "==": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip


class _MisfitError(Exception):
    """A step does not fit its values. In a filter without a comparison, client-go counts most of these as a match."""

    def __init__(self, *, counts_as_match: bool = True) -> None:
        self.counts_as_match = counts_as_match


class _TooMuchWorkError(Exception):
    """See :data:`VALUES_MAX`."""


class _Search:
    """Applies steps, and counts the values that they handle."""

    def __init__(self) -> None:
        self._left = VALUES_MAX

    def count(self, values: int) -> None:
        self._left -= values
        if self._left < 0:
            raise _TooMuchWorkError

    def follow(self, steps: Sequence[_Step], values: list[Any]) -> list[Any]:
        for step in steps:
            self.count(1 + len(values))
            values = step(self, values)
        return values


_Step = Callable[[_Search, list[Any]], list[Any]]


class ColumnPath:
    """A path such as ``.status.conditions[?(@.type=="Ready")].status``. Raises JsonPathError if it is invalid."""

    def __init__(self, text: str) -> None:
        if len(text) > PATH_CHARS_MAX:
            raise JsonPathError(f"is longer than {PATH_CHARS_MAX} characters")
        self._steps = _parse(text)

    def find(self, value: Any) -> list[Any]:
        """Return all values that the path finds."""
        try:
            return _Search().follow(self._steps, [value])
        except _MisfitError, _TooMuchWorkError:
            return []


# -- parsing -----------------------------------------------------------------------------------------------------------


def _parse(text: str) -> list[_Step]:
    """client-go puts the path into braces, so a ``}`` ends it."""
    steps: list[_Step] = []
    at = 0
    while at < len(text) and text[at] != "}":
        token = _TOKEN.match(text, at)
        if token is None or (token["descent"] and steps[-1:] == [_descendants]):
            raise JsonPathError(f"cannot be parsed at {text[at : at + 40]!r}")
        steps += _steps_of(token)
        at = token.end()
    return steps


def _steps_of(token: re.Match[str]) -> list[_Step]:
    if token["filter"] is not None:
        if (parts := _COMPARISON.fullmatch(token["filter"])) is None:
            return [partial(_filter, partial(_exists, _parse(token["filter"])))]
        return [partial(_filter, partial(_compares, _parse(parts[1]), parts[2], _parse(parts[3])))]
    if token["descent"]:
        return [_descendants, *([_named(token["below"])] if token["below"] else [])]
    if token["field"] is not None:
        return [_named(token["field"])]
    if token["brackets"] is not None:
        return _in_brackets(token["brackets"])
    if token["quote"]:
        text = _ESCAPE.sub(partial(_unescaped, token["quote"]), token["text"])
        return [lambda _search, _values: [text]]
    if token["number"]:
        return [partial(_constant, _number(token["number"]))]
    if token["word"]:
        return [partial(_constant, token["word"] == "true") if token["word"] in ("true", "false") else _unknown_word]
    return []


def _named(name: str) -> _Step:
    return _children if name == "*" else partial(_field, name.replace("\\", ""))


def _in_brackets(text: str) -> list[_Step]:
    if "," in text:
        return [partial(_union, [_parse(f"[{one.strip(' ')}]") for one in text.split(",")])]
    if key := re.fullmatch(r"'([^']*)'", text):
        return _parse(f".{key[1]}")
    if (found := _SLICE.fullmatch(":" if text == "*" else text)) is None:
        raise JsonPathError(f"has the invalid index {text[:40]!r}")
    start, stop, step = (None if one is None else int(one) for one in (found[1], found[3], found[4]))
    if not found[2]:  # one item
        stop = (start or 0) + 1 or None
    return [partial(_slice, start or 0, stop, step)]


def _number(text: str) -> int | float:
    try:
        return float(text) if "." in text else int(text)
    except ValueError:
        raise JsonPathError(f"has the invalid number {text[:40]!r}") from None


def _unescaped(quote: str, escape: re.Match[str]) -> str:
    code = escape[1]
    if code == quote or code in _CONTROLS:
        return _CONTROLS.get(code, quote)
    if len(code) < 3 or (number := int(code, 8) if code[0].isdigit() else int(code[1:], 16)) > 0x10FFFF:
        raise JsonPathError(f"has the invalid escape {escape[0]!r}")
    return chr(number)


# -- steps -------------------------------------------------------------------------------------------------------------


def _field(name: str, _search: _Search, values: list[Any]) -> list[Any]:
    return [value[name] for value in values if isinstance(value, Mapping) and name in value]


def _constant(constant: object, _search: _Search, values: list[Any]) -> list[Any]:
    return [constant] * len(values)


def _unknown_word(_search: _Search, values: list[Any]) -> list[Any]:
    raise _MisfitError(counts_as_match=bool(values))


def _inside(value: Any) -> Sequence[Any]:
    """The children of a text are its bytes."""
    if isinstance(value, str):
        return value.encode(errors="replace")
    return list(value.values()) if isinstance(value, Mapping) else value if isinstance(value, list) else ()


def _children(search: _Search, values: list[Any]) -> list[Any]:
    found: list[Any] = []
    for children in map(_inside, values):
        search.count(len(children))
        found += children
    return found


def _descendants(search: _Search, values: list[Any]) -> list[Any]:
    """Return the values and everything below them, but only what has children itself."""
    found, waiting = [], values[::-1]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str | Mapping | list) and value:
            found.append(value)
            children = () if isinstance(value, str) else _inside(value)
            search.count(len(children))
            waiting += reversed(children)
    return found


def _slice(start: int, stop: int | None, step: int | None, search: _Search, values: list[Any]) -> list[Any]:
    found: list[Any] = []
    for value in (one for one in values if one is not None):
        if not isinstance(value, list):
            raise _MisfitError
        begin, end = (one + len(value) if one < 0 else one for one in (start, len(value) if stop is None else stop))
        if begin == end:
            break  # client-go also ignores the remaining values
        if not 0 <= begin < end <= len(value) or (step is not None and step <= 0):
            raise _MisfitError
        search.count(end - begin)
        found += value[begin:end:step]
    return found


def _union(paths: Sequence[Sequence[_Step]], search: _Search, values: list[Any]) -> list[Any]:
    try:
        return [found for steps in paths for found in search.follow(steps, values)]
    except _MisfitError:
        raise _MisfitError(counts_as_match=bool(values)) from None


def _filter(passes: Callable[[_Search, Any], bool], search: _Search, values: list[Any]) -> list[Any]:
    if not all(isinstance(value, list) for value in values):
        raise _MisfitError
    search.count(sum(map(len, values)))
    return [item for value in values for item in value if passes(search, item)]


def _exists(steps: Sequence[_Step], search: _Search, item: Any) -> bool:
    try:
        return bool(search.follow(steps, [item]))
    except _MisfitError as error:
        return error.counts_as_match


def _compares(left: Sequence[_Step], sign: str, right: Sequence[_Step], search: _Search, item: Any) -> bool:
    """Both sides must be one value, of the same type. As in Go, an integer and a fraction have different types."""
    sides = []
    for steps in (left, right):
        if not (found := search.follow(steps, [item])):
            return False
        if len(found) > 1:
            raise _MisfitError
        sides += found
    kind = type(sides[0])
    comparable = (bool, int, float, str) if sign in ("==", "!=") else (int, float, str)
    if sign not in _OPERATORS or kind is not type(sides[1]) or kind not in comparable:
        raise _MisfitError
    return _OPERATORS[sign](*sides)
