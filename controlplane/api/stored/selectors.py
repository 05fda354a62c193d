"""Parse label and field selectors of list and watch requests into predicates over objects. This module does no I/O and
reads no clock.

The syntax is that of Kubernetes: ``a=b,c!=d,e in (f,g),h notin (i),j,!k,l>1,m<2`` for labels, and
``path=value,path!=value`` for fields. A kind's ``selectable`` lists the field paths that it supports.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from controlplane.api.registry import Kind
from controlplane.api.stored.storage import name_in_key
from controlplane.kube.errors import bad_request
from controlplane.kube.selector_text import (
    LabelRequirement,
    label_requirements,
    label_test,
    parse_label_selector,
    quoted_selector,
)

__all__ = [
    "LABELS",
    "IndexedRequirement",
    "Predicate",
    "Term",
    "field_readers",
    "label_terms",
    "may_select",
    "parse_field_selector",
    "parse_selectors",
    "required_term",
    "required_value",
    "requirements_of",
    "terms_of",
]


Predicate = Callable[[Any], bool]
#: A field or a label with its value, by which lists and watches are indexed. The key of a label follows a prefix.
Term = tuple[str, str]

LABELS: Final = "metadata.labels"
_LABEL: Final = LABELS + "."
_NAME: Final = "metadata.name"
_NODE: Final = "spec.nodeName"
#: One term of a field selector. A backslash in the value escapes a backslash, a comma or an equals sign.
_FIELD_TERM: Final = re.compile(r"(?:([^=!,]++)(==|=|!=)((?:[^\\,=]|\\[\\,=])*+))?(?:,|\Z)")
_ESCAPED: Final = re.compile(r"\\(.)")


class IndexedRequirement(NamedTuple):
    """What a selector requires of one label or field.

    ``accepts`` tests a value, or None for an object without one. ``values`` are all values for which the answer is
    not that for None, if they can be listed.
    """

    path: str
    accepts: Callable[[str | None], bool]
    values: frozenset[str] | None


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
    if field_selector:
        tests.append(parse_field_selector(kind, field_selector))
    if not tests:
        return None
    return tests[0] if len(tests) == 1 else lambda obj: all(test(obj) for test in tests)


def parse_field_selector(kind: Kind, text: str) -> Predicate:
    """Parse a field selector into a predicate over objects of the kind."""
    readers = field_readers(kind)
    tests = [_field_test(*term, kind, readers) for term in _field_terms(text)]
    return lambda obj: all(test(obj) for test in tests)


def field_readers(kind: Kind) -> dict[str, Callable[[Any], str]]:
    """Return a function for each field of a kind that selectors may name."""
    # Kubernetes' cluster-scoped kinds accept the namespace only if they have no selectable fields of their own.
    has_namespace = kind.namespaced or not (kind.selectable or kind.is_custom)
    return {
        "metadata.name": lambda obj: str(obj.metadata.name),
        **({"metadata.namespace": lambda obj: str(obj.metadata.namespace)} if has_namespace else {}),
        **kind.selectable,
    }


def requirements_of(label_selector: str, field_selector: str) -> list[IndexedRequirement]:
    """Return the requirements of both selectors. Raises ApiError if one cannot be parsed."""
    of_labels = [_of_label(one) for one in label_requirements(label_selector)]
    return [*of_labels, *(_of_field(*term) for term in _field_terms(field_selector))]


def _of_label(one: LabelRequirement) -> IndexedRequirement:
    test, values = label_test(one), one.values if one.operator in ("=", "in", "notin") else None
    return IndexedRequirement(_LABEL + one.key, lambda value: test({} if value is None else {one.key: value}), values)


def _of_field(path: str, is_equal: bool, wanted: str) -> IndexedRequirement:
    return IndexedRequirement(path, lambda value: (value == wanted) == is_equal, frozenset([wanted]))


def _field_terms(text: str) -> Iterator[tuple[str, bool, str]]:
    """Yield the path of each term, whether the field must be equal to the value, and the value."""
    at = 0
    while at < len(text):
        match = _FIELD_TERM.match(text, at)
        if match is None:
            why = f"{quoted_selector(text[at:])} is not of the form path=value or path!=value"
            raise bad_request(f"unable to parse field selector {quoted_selector(text)}: {why}")
        at = match.end()
        if match[1]:
            yield match[1], match[2] != "!=", _ESCAPED.sub(r"\1", match[3])


def required_value(field_selector: str, path: str) -> str:
    """The value that a field selector requires of a field. Empty if it allows several values.

    Raises:
        ApiError: the selector cannot be parsed.
    """
    return next((value for at, is_equal, value in _field_terms(field_selector) if at == path and is_equal), "")


def may_select(field_selector: str, kind: Kind, key: bytes) -> bool:
    """Whether a selector may match the object at a key, if only the key is known. Raises ApiError."""
    namespace, name = name_in_key(kind, key)
    known = {"metadata.namespace": namespace, _NAME: name}
    terms = _field_terms(field_selector)
    return all((known[path] == value) == is_equal for path, is_equal, value in terms if path in known)


def required_term(label_selector: str, field_selector: str) -> Term | None:
    """A term that every object has which both selectors match. None if they require no such term. Raises ApiError."""
    for path in (_NAME, _NODE):
        if value := required_value(field_selector, path):
            return path, value
    labels = list(label_requirements(label_selector))
    terms = [
        (_LABEL + one.key, min(one.values)) for one in labels if one.operator in ("=", "in") and len(one.values) == 1
    ]
    terms += [(path, value) for path, is_equal, value in _field_terms(field_selector) if is_equal and value]
    terms += [(LABELS, one.key) for one in labels if one.operator not in ("!", "notin")]
    return next(iter(terms), None)


def label_terms(obj: Any) -> list[Term]:
    """Return a term for each label of an object."""
    return [(_LABEL + key, value) for key, value in obj.metadata.labels.items()]


def terms_of(obj: Any, fields: Mapping[str, Callable[[Any], str]], *, with_labels: bool) -> list[Term]:
    """Return terms of an object that :func:`required_term` may name: these fields, and labels and their keys."""
    terms = [(path, read(obj)) for path, read in fields.items()]
    return [*terms, *label_terms(obj), *((LABELS, key) for key in obj.metadata.labels)] if with_labels else terms


def _field_test(
    path: str, is_equal: bool, value: str, kind: Kind, readers: Mapping[str, Callable[[Any], str]]
) -> Predicate:
    read = readers.get(path)
    if read is None:
        raise bad_request(
            f'field label not supported for {kind.resource}: "{path[:200]}"; supported: {", ".join(sorted(readers))}'
        )
    return (lambda obj: read(obj) == value) if is_equal else (lambda obj: read(obj) != value)
