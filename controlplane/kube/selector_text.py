"""Parse the text of a label selector: ``a=b,c!=d,e in (f,g),h notin (i),j,!k,l>1,m<2``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from controlplane.kube.errors import bad_request
from controlplane.kube.labels import Predicate, compile_requirement
from controlplane.kube.names import check_label_key, check_label_value
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorRequirement

__all__ = ["LabelRequirement", "label_requirements", "label_test", "parse_label_selector", "quoted_selector"]

LabelTest = Predicate
#: One requirement of a label selector, and what follows it. The quantifiers never go back, so the time is linear.
_REQUIREMENT: Final = re.compile(
    r"\s*+(?:!\s*+(?P<absent>[^\s=!(),<>]++)|(?P<key>[^\s=!(),<>]++)\s*+"
    r"(?:(?P<operator>==|=|!=|<|>)\s*+(?P<value>[^\s=!(),<>]*+)|(?P<set>in|notin)\s*+\((?P<values>[^()]*+)\))?)"
    r"\s*+(?P<end>,|\Z)"
)
_OPERATORS: Final = {"=": "In", "in": "In", "notin": "NotIn", "<": "Lt", ">": "Gt", "!": "DoesNotExist", "": "Exists"}
_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,18}")


class LabelRequirement(NamedTuple):
    """A requirement of a label selector. The operator is ``=``, ``in``, ``notin``, ``<``, ``>``, ``!`` or empty."""

    key: str
    operator: str
    values: frozenset[str]


def parse_label_selector(text: str) -> LabelTest:
    """Parse a label selector into a predicate over labels."""
    tests = [label_test(requirement) for requirement in label_requirements(text)]
    return lambda labels: all(test(labels) for test in tests)


def label_requirements(text: str) -> Iterator[LabelRequirement]:
    at, goes_on = 0, bool(text.strip())
    while goes_on:
        match = _REQUIREMENT.match(text, at)
        if match is None:
            allowed = "a=b, a!=b, a in (b,c), a notin (b,c), a, !a, a>1 or a<1"
            raise bad_request(
                f"unable to parse label selector {quoted_selector(text)}: {quoted_selector(text[at:])}: want {allowed}"
            )
        at, goes_on = match.end(), bool(match["end"])
        operator = "!" if match["absent"] else match["set"] or match["operator"] or ""
        listed = match["values"].split(",") if match["set"] else [match["value"]] if match["operator"] else []
        found = LabelRequirement(
            match["absent"] or match["key"],
            {"==": "=", "!=": "notin"}.get(operator, operator),
            frozenset(value.strip() for value in listed),
        )
        _check(found.key, found.values, text)
        if operator in ("<", ">") and not _NUMBER.fullmatch(listed[0]):
            why = f"{listed[0]!r}: '<' and '>' need an integer"
            raise bad_request(f"unable to parse label selector {quoted_selector(text)}: {why}")
        yield found


def label_test(requirement: LabelRequirement) -> LabelTest:
    key, operator, values = requirement
    return compile_requirement(NodeSelectorRequirement(key=key, operator=_OPERATORS[operator], values=values))


def quoted_selector(text: str) -> str:
    return repr(text if len(text) <= 200 else f"{text[:200]}...")


def _check(key: str, values: frozenset[str], whole: str) -> None:
    problem = check_label_key(key)
    if problem is not None:
        raise bad_request(f"unable to parse label selector {quoted_selector(whole)}: {quoted_selector(key)}: {problem}")
    for value in sorted(values):
        problem = check_label_value(value)
        if problem is not None:
            raise bad_request(
                f"unable to parse label selector {quoted_selector(whole)}: {quoted_selector(value)}: {problem}"
            )
