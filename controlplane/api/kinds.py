"""The kinds that one replica serves: the built-in ones of ``registry``, and custom resources."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, TypeVar

from controlplane.api.metrics import forget_resources
from controlplane.api.registry import BUILT_IN, Kind, KindTable
from controlplane.base.errors import Code
from controlplane.kube.errors import ExpiredError

__all__ = ["BUILT_IN", "ServedKinds"]

_T = TypeVar("_T")
_TAKEN: Final = frozenset((row.api_version, name) for row in BUILT_IN for name in (row.resource, row.kind))


class ServedKinds(KindTable):
    """The table of all kinds that a replica serves now. Iteration yields typed kinds first."""

    def __init__(self) -> None:
        super().__init__(BUILT_IN)
        self._removed: set[tuple[str, str]] = set()

    def set_custom(self, rows: Iterable[Kind]) -> None:
        """Replace the kinds of custom resources. A custom kind never replaces a built-in kind."""
        free = (row for row in rows if _TAKEN.isdisjoint((row.api_version, name) for name in (row.resource, row.kind)))
        before = self._resources()
        self._set((*BUILT_IN, *free))
        # Requests that were running at the previous change may have counted themselves since.
        if gone := (before | self._removed) - self._resources():
            forget_resources(gone)
        self._removed = gone & before
        # Unconverted kinds are found by their names, but they are not listed and have no URL.
        for row in (row.unconverted for row in self if row.conversion is not None):
            self._by_request_name[row.request_name] = self._by_manifest[row.api_version, row.kind] = row

    def _resources(self) -> set[tuple[str, str]]:
        return {(row.group, row.resource) for row in self}

    @asynccontextmanager
    async def until_definition_changes(
        self, kind: Kind, watch: AbstractAsyncContextManager[AsyncIterator[_T]]
    ) -> AsyncIterator[AsyncIterator[_T]]:
        """Pass on the events of a watch. Raise ExpiredError instead of an event if the kind's definition has changed,
        because the watch still prunes and converts objects according to the old definition."""

        async def checked(events: AsyncIterator[_T]) -> AsyncIterator[_T]:
            async for event in events:
                current = self.at(kind.api_version, kind.resource)
                if current is not None and current is not kind and _digest(current) != _digest(kind):
                    text = f"the definition of {kind.qualified} has changed: list again"
                    raise ExpiredError(Code.OUT_OF_RANGE, text, reason="Expired")
                yield event

        async with watch as events:
            yield checked(events)


def _digest(kind: Kind) -> int:
    """The checksum of a custom kind's version and of the whole spec of its definition."""
    return 0 if kind.schema is None else int(kind.schema().digest)
