"""Compares the answer of a probe with its tolerance, by the rules of Chaos Toolkit. Unlike there, a tolerance never
passes because a field that it names is missing."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from difflib import get_close_matches
from typing import Any, Final

from chaos.cluster.undo import JSON, ImpossibleError
from chaos.experiment.reader import near
from controlplane.kube.encoding.json_path import Step, find, parse_path

__all__ = ["AnswerShape", "json_path", "why_unfit", "within"]

#: The type of an answer, or the fields of an answer that is a mapping. None: the answer of a user's function.
AnswerShape = type | tuple[str, ...] | None
#: The beginning of a JSONPath, up to its first ``[*]``, ``.*`` or filter outside of quotes.
_BEFORE_SEARCH: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|\\.|(?!\[\s*[*?]|\.\*).)*""", re.DOTALL)
_FILTER: Final = re.compile(r"""\[\?\(\s*@(?P<field>[^=\]]*?)\s*==?\s*(?P<quote>["']).*?(?P=quote)\s*\)\]""")
_LAST_FIELD: Final = re.compile(r"""(?:\.|\[\s*["'])(?P<name>[\w-]+)(?:["']\s*\])?$""")
#: Names that are this similar differ by a typo. ``creationTimestamp`` and ``deletionTimestamp`` have 0.82.
_SIMILARITY_MIN: Final = 0.85
_HTTP_STATUSES: Final = range(100, 1_000)
#: A negative status is the signal that has ended the process.
_EXIT_STATUSES: Final = range(-64, 256)


def within(answer: Any, tolerance: JSON) -> bool:
    """Report whether an answer is within a tolerance.

    A tolerance is a value, a list of two values as a range, another list as a choice, or a mapping of the type
    ``range``, ``regex`` or ``jsonpath``. If the answer has a ``status``, a number is compared with that, and every list
    is a choice.

    Raises:
        ImpossibleError: the answer lacks the field that ``target`` names, or shows that a JSONPath is misspelt.
    """
    if isinstance(tolerance, dict):
        if target := tolerance.get("target"):
            fields = answer if isinstance(answer, dict) else {}
            if target not in fields:
                raise ImpossibleError(f"the answer lacks the tolerance's target {target!r}{near(target, fields)}")
            answer = fields[target]
        if tolerance.get("type") == "range":
            return _in_range(answer, *tolerance["range"])
        if tolerance.get("type") == "jsonpath":
            return _has_path(answer, tolerance)
        text = json.dumps(answer, ensure_ascii=False, default=str) if isinstance(answer, dict) else str(answer)
        return re.search(str(tolerance["pattern"]), text) is not None
    if isinstance(answer, dict) and "status" in answer and type(tolerance) in (int, list):
        return answer["status"] in (tolerance if isinstance(tolerance, list) else [tolerance])
    if isinstance(tolerance, list) and not isinstance(answer, list):
        if len(tolerance) != 2:
            return answer in tolerance
        try:
            return bool(tolerance[0] <= answer <= tolerance[1])
        except TypeError:  # a text cannot be compared with numbers
            return False
    return bool(answer == tolerance)


def why_unfit(tolerance: JSON, shape: AnswerShape) -> str:
    """Return why a well-formed tolerance cannot judge an answer of this shape, or an empty string."""
    if isinstance(shape, tuple):
        return _why_unfit_for_fields(tolerance, shape)
    if shape is None:
        return ""
    kind = tolerance["type"] if isinstance(tolerance, dict) else ""
    if kind and "target" in tolerance:
        return "the answer of this probe has no fields; remove target"
    if shape is bool:
        return "" if within(True, tolerance) or within(False, tolerance) else "must be true or false for this probe"
    if shape is list:
        return "" if kind in ("regex", "jsonpath") or isinstance(tolerance, list) else "must be a list for this probe"
    if kind in ("range", "regex"):
        return ""
    numbers = tolerance if isinstance(tolerance, list) else [tolerance]
    if not numbers or not all(type(one) in (int, float) and within(one, tolerance) for one in numbers):
        return "must be a number or [lowest, highest] for this probe"
    return ""


def _why_unfit_for_fields(tolerance: JSON, fields: tuple[str, ...]) -> str:
    if not isinstance(tolerance, dict):
        statuses = tolerance if isinstance(tolerance, list) else [tolerance]
        possible = _HTTP_STATUSES if "headers" in fields else _EXIT_STATUSES
        if statuses and all(type(one) is int and one in possible for one in statuses):
            return ""
        return f"must be a status or a list of statuses, or have a type and one of the targets {', '.join(fields)}"
    if "target" in tolerance:
        target = tolerance["target"]
        return "" if target in fields else f"the answer lacks the target {target!r}{near(target, fields)}"
    if tolerance["type"] == "regex":
        return ""
    if tolerance["type"] == "jsonpath" and find(json_path(tolerance["path"])[:1], dict.fromkeys(fields)):
        return ""
    return f"needs one of the targets {', '.join(fields)}"


def json_path(text: str) -> tuple[Step, ...]:
    """Parse a path in Chaos Toolkit's dialect, which compares with one ``=`` and puts names into double quotes.

    Raises:
        JsonPathError: the path is invalid or uses features that are not supported.
    """
    text = re.sub(r"(\[\?\(\s*@[^=!<>\]]*)=(?!=)", r"\1==", text.strip())
    return parse_path(re.sub(r'\[\s*"([^"\']*)"\s*\]', r"['\1']", text))


def _in_range(answer: Any, low: float, high: float) -> bool:
    try:
        return Decimal(low) <= Decimal(answer) <= Decimal(high)
    except ArithmeticError, TypeError, ValueError:  # the answer is not a number
        return False


def _has_path(answer: Any, tolerance: Mapping[str, Any]) -> bool:
    if isinstance(answer, str):
        with suppress(ValueError, RecursionError):  # a path finds nothing in plain text
            answer = json.loads(answer)
    found = find(json_path(tolerance["path"]), answer)
    if not found and not _was_searched(answer, tolerance["path"].strip()):
        return False
    expects_nothing = tolerance["expect"] == [] if "expect" in tolerance else tolerance.get("count") == 0
    if expects_nothing and not found:
        _check_spelling(answer, tolerance["path"].strip())
    if "expect" in tolerance:
        expected = tolerance["expect"]
        return found == (expected if isinstance(expected, list) else [expected])
    return bool(found) if tolerance.get("count") is None else len(found) == tolerance["count"]


def _check_spelling(answer: Any, path: str) -> None:
    """Raise ImpossibleError if no item has the field of a filter, or if the last field exists only in another spelling.

    A last field that is merely absent is no slip: ``$.orders[*].error`` must find nothing while all is well.
    """
    for match in _FILTER.finditer(path):
        items = find(json_path(_FILTER.sub("[*]", path[: match.end()])), answer)
        if items and not any(find(json_path(match["field"]), item) for item in items):
            raise ImpossibleError(f"no item of the answer has the field @{match['field']} of the tolerance's filter")
    parents = find(json_path(_FILTER.sub("[*]", path))[:-1], answer)
    fields = {name.lower(): name for parent in parents if isinstance(parent, dict) for name in parent}
    last = _LAST_FIELD.search(path)
    if last is None or any(isinstance(parent, dict) and last["name"] in parent for parent in parents):
        return
    if close := get_close_matches(last["name"].lower(), fields, 1, _SIMILARITY_MIN):
        raise ImpossibleError(f"the answer lacks the field {last['name']!r}; did you mean {fields[close[0]]!r}?")


def _was_searched(answer: Any, path: str) -> bool:
    """Report whether the answer has the list or mapping in which a path has found nothing."""
    match = _BEFORE_SEARCH.match(path)
    if match is not None and match[0] != path:  # Go writes an empty list as null
        return any(isinstance(one, dict | list | None) for one in find(json_path(match[0]), answer))
    container = list if re.search(r"\d\s*\]$", path) else dict
    return any(isinstance(one, container) for one in find(json_path(path)[:-1], answer))
