"""A subset of JSONPath: fields, indexes, ``[*]`` and filters that compare a field with a string."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

__all__ = ["JsonPathError", "Step", "field_step", "find", "parse_path"]

_PATH_CHARS_MAX: Final = 1024


class JsonPathError(ValueError):
    """The text is not a JSONPath, or uses features that are not supported."""


#: A step of a path. It yields the values that it finds in a value.
Step = Callable[[Any], Iterator[Any]]
_STEP: Final = re.compile(
    r"""\.?(?P<name>(?:[\w$/-]|\\.)+)            # .name, and dots in it as \.
      | \[\s*'(?P<quoted>[^']*)'\s*\]            # ['name']
      | \[\s*(?P<index>-?\d{1,9})\s*\]           # [0]
      | (?P<all>\[\s*\*\s*\]|\.\*)               # [*]
      | \[\?\(\s*@(?P<left>[^=\]]*?)\s*==\s*(?P<quote>["'])(?P<right>.*?)(?P=quote)\s*\)\]   # [?(@.type=="Ready")]
    """,
    re.VERBOSE,
)


def parse_path(text: str) -> tuple[Step, ...]:
    """Parse a JSONPath, such as ``.status.conditions[?(@.type=="Ready")].status``.

    Raises:
        JsonPathError: the path is invalid or uses features that are not supported.
    """
    if len(text) > _PATH_CHARS_MAX:
        raise JsonPathError(f"is longer than {_PATH_CHARS_MAX} characters")
    steps: list[Step] = []
    rest = text.removeprefix("$")
    while rest:
        match = _STEP.match(rest)
        if match is None or not (steps or rest[0] in ".["):
            raise JsonPathError(f'cannot be parsed at {rest[:40]!r}: use fields, indexes, [*] or [?(@.a=="b")]')
        rest = rest[match.end() :]
        if match["index"] is not None:
            steps.append(_item(int(match["index"])))
        elif match["all"] is not None:
            steps.append(_each)
        elif match["right"] is not None:
            steps.append(_filtered(parse_path(match["left"]), match["right"]))
        else:
            name = match["quoted"] if match["quoted"] is not None else re.sub(r"\\(.)", r"\1", match["name"])
            steps.append(field_step(name))
    return tuple(steps)


def field_step(name: str) -> Step:
    """Return the step that finds one field of a mapping."""

    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, Mapping) and name in value:
            yield value[name]

    return step


def _item(index: int) -> Step:
    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, list) and -len(value) <= index < len(value):
            yield value[index]

    return step


def _each(value: Any) -> Iterator[Any]:
    yield from value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()


def _filtered(left: Sequence[Step], right: str) -> Step:
    def step(value: Any) -> Iterator[Any]:
        for item in value if isinstance(value, list) else ():
            if any(str(found) == right for found in find(left, item)):
                yield item

    return step


def find(path: Sequence[Step], value: Any) -> list[Any]:
    """Return all values that a path finds."""
    found = [value]
    for step in path:
        found = [inner for one in found for inner in step(one)]
    return found
