"""Protocols for reading cached objects and for recording Events.

:class:`~controlplane.client.informer.Informer` and the event recorder implement them. Tests of controllers and the
scheduler can use simpler implementations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, TypeVar

from controlplane.kube.kinds import KINDS, KindInfo
from controlplane.kube.objects import K8sObject, ObjT

__all__ = ["Cache", "Caches", "EventSink", "KindSource", "TypedKinds"]

CachedT = TypeVar("CachedT", bound=K8sObject, covariant=True)


class Cache(Protocol[CachedT]):
    """The read interface of an informer: the objects of one kind, with a short delay. Callers must not modify the
    objects, because they are shared."""

    @property
    def resource_version(self) -> int:
        """The revision that the cache shows, or 0 before its first list."""
        ...

    def get(self, name: str, namespace: str = "") -> CachedT | None: ...

    def list(self) -> Sequence[CachedT]: ...

    def by_index(self, name: str, key: str) -> Sequence[CachedT]: ...

    def index_keys(self, name: str) -> Sequence[str]: ...

    def add_index(self, name: str, fn: Callable[[CachedT], Iterable[str]]) -> None: ...

    def on_change(self, fn: Callable[[CachedT | None, CachedT | None], None]) -> None: ...


class Caches(Protocol):
    """One shared cache for each kind. Every replica keeps its caches up to date."""

    def of(self, kind: type[ObjT]) -> Cache[ObjT]: ...

    async def wait_for(self, revision: int) -> None:
        """Return when the caches contain the first list and all changes up to ``revision``.

        If a watch receives no events, its progress is unknown. In that case this returns after a short time anyway.
        """
        ...

    async def wait_for_all_kinds(self) -> None:
        """Return when the caches of the kinds that are not typed are filled too, or after a time limit."""
        ...


class KindSource(Protocol):
    """The kinds that the API serves. Custom kinds may be added and removed."""

    def all(self) -> Sequence[KindInfo]: ...

    def follow(self, fn: Callable[[], None]) -> None:
        """Call ``fn`` whenever the set of kinds changes."""
        ...


class TypedKinds:
    """The kinds that have their own message type."""

    def all(self) -> Sequence[KindInfo]:
        return KINDS

    def follow(self, fn: Callable[[], None]) -> None:
        """This set never changes, so ``fn`` is never called."""


class EventSink(Protocol):
    """Records Kubernetes Events, by which controllers inform users. The recorder aggregates them and limits their
    rate."""

    def event(self, regarding: Any, event_type: str, reason: str, message: str) -> None:
        """Record an Event about the object ``regarding``. ``event_type`` is Normal or Warning. This never blocks and
        never raises."""
        ...
