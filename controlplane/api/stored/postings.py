"""An inverted index: the keys of objects by the values of their labels and fields. This module does no I/O."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from controlplane.api.stored.selectors import IndexedRequirement, Term

__all__ = ["Postings"]


class Postings:
    """The terms of each key, and the keys of each term."""

    def __init__(self) -> None:
        #: Paths and values in turn, which needs less memory than pairs.
        self._terms: dict[bytes, tuple[str, ...]] = {}
        self._keys: dict[str, dict[str, set[bytes]]] = {}

    def __len__(self) -> int:
        return len(self._terms)

    def add(self, key: bytes, terms: Iterable[Term]) -> None:
        """Add a key that is not in the index."""
        self._terms[key] = flat = tuple(sys.intern(text) for term in terms for text in term)
        for path, value in zip(flat[::2], flat[1::2], strict=True):
            self._keys.setdefault(path, {}).setdefault(value, set()).add(key)

    def discard(self, key: bytes) -> None:
        flat = self._terms.pop(key, ())
        for path, value in zip(flat[::2], flat[1::2], strict=True):
            values = self._keys[path]
            values[value].remove(key)
            if not values[value]:
                del values[value]
            if not values:
                del self._keys[path]

    def select(self, requirements: Iterable[IndexedRequirement]) -> set[bytes]:
        """Return the keys that meet all requirements. The caller must not change the set."""
        included: list[set[bytes]] = []
        excluded: list[set[bytes]] = []
        for requirement in requirements:
            values = self._keys.get(requirement.path, {})
            if requirement.accepts(None):
                named: Iterable[str] = values if requirement.values is None else requirement.values
                excluded += [values[value] for value in named if value in values]
                continue
            named = filter(requirement.accepts, values) if requirement.values is None else requirement.values
            found = [values[value] for value in named if value in values]
            included.append(found[0] if len(found) == 1 else set().union(*found))
        first, *others = sorted(included, key=len) or [set(self._terms)]
        selected = first.intersection(*others) if others else first
        return selected - set().union(*(selected & keys for keys in excluded)) if excluded else selected
