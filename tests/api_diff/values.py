"""Find, replace and show the values in JSON objects. No function changes its arguments."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

Object = dict[str, Any]
#: The way to a value in an object: names of fields and positions in lists.
Place = tuple[str | int, ...]

#: Stands for a field that is not there. As a new value, it removes the field.
ABSENT: Final = object()

#: Mappings whose keys the user chooses.
FREE_MAPS: Final = frozenset(
    {"labels", "annotations", "matchLabels", "nodeSelector", "data", "stringData", "binaryData", "limits", "requests",
     "hard", "used", "capacity", "allocatable", "min", "max", "default", "defaultRequest", "maxLimitRequestRatio",
     "podFixed", "overhead", "volumeAttributes", "options", "parameters", "settings"}
)  # fmt: skip


def walk(value: Any, place: Place = ()) -> Iterator[tuple[Place, Any]]:
    """Yield a value and all values within it."""
    yield place, value
    if isinstance(value, dict | list):
        for step, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from walk(inner, (*place, step))


def value_at(value: Any, place: Place) -> Any:
    """Return the value at a place, or ABSENT."""
    for step in place:
        if isinstance(step, int) and isinstance(value, list) and step < len(value):
            value = value[step]
        elif isinstance(value, dict):
            value = value.get(step, ABSENT)
        else:
            return ABSENT
    return value


def changed(obj: Any, place: Place, value: Any) -> Any:
    """Return the object with another value at one place. Missing mappings on the way are added.

    Raises:
        LookupError: a list on the way is missing or too short.
    """
    if not place:
        return value
    step, rest = place[0], place[1:]
    if not isinstance(obj, list if isinstance(step, int) else dict):
        raise LookupError(f"cannot find {step!r} in {brief(obj)}")
    result = obj.copy()
    if rest or value is not ABSENT:
        result[step] = changed(obj[step] if isinstance(step, int) else obj.get(step) or {}, rest, value)
    elif isinstance(step, int) or step in result:
        del result[step]
    return result


def merged(base: Any, edit: Any) -> Any:
    """Merge an edit into a value as a person would. Items of lists are matched by name."""
    if isinstance(base, dict) and isinstance(edit, dict):
        return {**base, **{name: merged(base.get(name), value) for name, value in edit.items()}}
    if isinstance(base, list) and isinstance(edit, list):
        if not all(isinstance(item, dict) and "name" in item for item in (*base, *edit)):
            return edit
        by_name = merged(*({item["name"]: item for item in items} for items in (base, edit)))
        return list(by_name.values())
    return edit


def shown(place: Place) -> str:
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in place).lstrip(".")


def general(path: str) -> str:
    """Remove the positions in lists and the keys in brackets from a path."""
    return re.sub(r"\[[^\]]*\]", "[]", path)


def compact(value: Any) -> str:
    """Encode a value as Go does. A kube-apiserver compares embedded documents byte by byte."""
    return json.dumps(value, separators=(",", ":"))


def brief(value: Any, width: int = 120) -> str:
    text = "absent" if value is ABSENT else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= width else f"{text[: width - 20]}… ({len(text)} characters)"
