"""Parse label and field selectors of list and watch requests into predicates over objects. This module does no I/O and
reads no clock.

The syntax is that of Kubernetes: ``a=b,c!=d,e in (f,g),h notin (i),j,!k,l>1,m<2`` for labels, and
``path=value,path!=value`` for fields. A kind's ``selectable`` lists the field paths that it supports.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.kube.errors import bad_request
from controlplane.kube.names import check_label_key, check_label_value

__all__ = [
    "Predicate",
    "Term",
    "parse_field_selector",
    "parse_label_selector",
    "parse_selectors",
    "required_term",
    "required_value",
    "terms_of",
]

Predicate = Callable[[Any], bool]
#: A field or a label with its value, by which watches are indexed. The key of a label follows a prefix.
Term = tuple[str, str]
_LabelTest = Callable[[Mapping[str, str]], bool]

_LABEL: Final = "metadata.labels."
_NAME: Final = "metadata.name"
_NODE: Final = "spec.nodeName"
_SET: Final = re.compile(r"(\S+)\s+(in|notin)\s*\(([^()]*)\)")
_EQUAL: Final = re.compile(r"([^=!\s]+)\s*(==|=|!=)\s*([^=!\s]*)")
_FIELD: Final = re.compile(r"([^=!]+?)\s*(==|=|!=)\s*(.*)")
_COMPARED: Final = re.compile(r"([^=!<>\s]+)\s*([<>])\s*([^=!<>\s]*)")
_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,18}")
_COMMA_OUTSIDE_PARENTHESES: Final = re.compile(r",(?![^()]*\))")


def parse_selectors(kind: Kind, label_selector: str, field_selector: str) -> Predicate | None:
    """Combine both selectors into one predicate over objects; None if both are empty.

    Raises:
        ApiError: a selector cannot be parsed (INVALID_ARGUMENT, BadRequest). The message says which part is wrong and
            what is allowed.
    """
    tests: list[Predicate] = []
    if label_selector.strip():
        labels_match = parse_label_selector(label_selector)
        tests.append(lambda obj: labels_match(obj.metadata.labels))
    if field_selector.strip():
        tests.append(parse_field_selector(kind, field_selector))
    if not tests:
        return None
    return tests[0] if len(tests) == 1 else lambda obj: all(test(obj) for test in tests)


def parse_label_selector(text: str) -> _LabelTest:
    """Parse a label selector into a predicate over labels."""
    tests = [_label_term(term.strip(), text) for term in _COMMA_OUTSIDE_PARENTHESES.split(text)]
    return lambda labels: all(test(labels) for test in tests)


def _label_term(term: str, whole: str) -> _LabelTest:
    if match := _SET.fullmatch(term):
        key, operator, listed = match.groups()
        values = frozenset(value.strip() for value in listed.split(","))
        _check(key, values, whole)
        if operator == "in":
            return lambda labels: key in labels and labels[key] in values
        return lambda labels: key not in labels or labels[key] not in values
    if match := _EQUAL.fullmatch(term):
        key, operator, value = match.groups()
        _check(key, frozenset((value,)), whole)
        if operator == "!=":
            return lambda labels: key not in labels or labels[key] != value
        return lambda labels: key in labels and labels[key] == value
    if match := _COMPARED.fullmatch(term):
        key, operator, value = match.groups()
        _check(key, frozenset(), whole)
        if not _NUMBER.fullmatch(value):
            raise bad_request(
                f"unable to parse label selector {whole!r}: {value!r}: '<' and '>' compare with an integer"
            )
        sign, bound = (1 if operator == ">" else -1), int(value)
        return lambda labels: (
            _NUMBER.fullmatch(text := labels.get(key, "")) is not None and sign * (int(text) - bound) > 0
        )
    key = term.removeprefix("!").strip()
    _check(key, frozenset(), whole)
    if term.startswith("!"):
        return lambda labels: key not in labels
    return lambda labels: key in labels


def _check(key: str, values: frozenset[str], whole: str) -> None:
    problem = check_label_key(key)
    if problem is not None:
        raise bad_request(f"unable to parse label selector {whole!r}: {key!r}: {problem}")
    for value in sorted(values):
        problem = check_label_value(value)
        if problem is not None:
            raise bad_request(f"unable to parse label selector {whole!r}: {value!r}: {problem}")


def parse_field_selector(kind: Kind, text: str) -> Predicate:
    """Parse a field selector into a predicate over objects of the kind."""
    readers: dict[str, Callable[[Any], str]] = {
        "metadata.name": lambda obj: str(obj.metadata.name),
        **({"metadata.namespace": lambda obj: str(obj.metadata.namespace)} if kind.namespaced else {}),
        **kind.selectable,
    }
    tests = [_field_term(term.strip(), text, kind, readers) for term in text.split(",")]
    return lambda obj: all(test(obj) for test in tests)


def required_value(field_selector: str, path: str) -> str:
    """The value that a field selector requires of a field. Empty if it allows several values."""
    terms = (_FIELD.fullmatch(term.strip()) for term in field_selector.split(","))
    return next((term[3] for term in terms if term is not None and term[1] == path and term[2] != "!="), "")


def required_term(label_selector: str, field_selector: str) -> Term | None:
    """A term that every object has which both selectors match. None if they require no such term."""
    for path in (_NAME, _NODE):
        if value := required_value(field_selector, path):
            return path, value
    labels = (_EQUAL.fullmatch(term.strip()) for term in _COMMA_OUTSIDE_PARENTHESES.split(label_selector))
    return next(((_LABEL + label[1], label[3]) for label in labels if label is not None and label[2] != "!="), None)


def terms_of(kind: Kind, obj: Any) -> list[Term]:
    """All terms of an object."""
    terms = [(_NAME, obj.metadata.name), *((_LABEL + key, value) for key, value in obj.metadata.labels.items())]
    if (node_of := kind.selectable.get(_NODE)) is not None:
        terms.append((_NODE, node_of(obj)))
    return terms


def _field_term(term: str, whole: str, kind: Kind, readers: Mapping[str, Callable[[Any], str]]) -> Predicate:
    match = _FIELD.fullmatch(term)
    if match is None:
        raise bad_request(
            f"unable to parse field selector {whole!r}: {term!r} is not of the form path=value or path!=value"
        )
    path, operator, value = match.groups()
    read = readers.get(path)
    if read is None:
        raise bad_request(
            f'field label not supported for {kind.resource}: "{path}"; supported: {", ".join(sorted(readers))}'
        )
    if operator == "!=":
        return lambda obj: read(obj) != value
    return lambda obj: read(obj) == value
