"""Compares the answer of a probe with its tolerance, by the rules of Chaos Toolkit."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from chaos.cluster.undo import JSON
from controlplane.kube.encoding.json_path import Step, find, parse_path

__all__ = ["json_path", "within"]


def within(answer: Any, tolerance: JSON) -> bool:
    """Report whether an answer is within a tolerance.

    A tolerance is a value, a list of two values as a range, another list as a choice, or a mapping of the type
    ``range``, ``regex`` or ``jsonpath``. If the answer has a ``status``, a number is compared with that, and every list
    is a choice.
    """
    if isinstance(tolerance, dict):
        if tolerance.get("target") and isinstance(answer, dict):
            answer = answer.get(tolerance["target"], answer)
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
    if "expect" in tolerance:
        expected = tolerance["expect"]
        return found == (expected if isinstance(expected, list) else [expected])
    return bool(found) if tolerance.get("count") is None else len(found) == tolerance["count"]
