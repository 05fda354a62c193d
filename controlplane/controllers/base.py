"""The base class of all controllers, and the environment that they run in.

Invariants:

- A controller changes the cluster only through :class:`FencedClient`, so the store refuses late writes of a deposed
  leader.
- Controllers are level-triggered: ``reconcile`` gets a *key* and compares the current state with the desired state. It
  does not learn which event caused the call, and it may be called when there is nothing to do.
- A controller keeps no knowledge from one term to the next that the cluster does not store. Each term starts with
  ``on_lead`` and a reconcile of all ``keys()``.
- A limit counts from a stored timestamp of ``Controller.time``, which also tells its age. So the limit goes on in the
  next term, and does not depend on the wall clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.caches import Cache, Caches, EventSink, KindSource, TypedKinds
from controlplane.client.fenced import FencedClient
from controlplane.controllers.bulk_writes import BulkWrites
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.controllers.pacing import Pacing
from controlplane.kube.objects import queue_key

__all__ = ["Controller", "Environment"]

#: Between terms, a controller remembers at most this many of the keys that were enqueued last, for this time. The time
#: covers the replacement of a manager that hangs.
_RECENT_KEYS_MAX: Final = 200
_RECENT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Environment:
    """Dependencies that the manager passes to every controller."""

    client: FencedClient
    caches: Caches
    events: EventSink
    clock: Clock
    rand: Rand
    kinds: KindSource = field(default_factory=TypedKinds)
    bulk: BulkWrites = field(default_factory=BulkWrites)
    #: None gives each controller a time of its own, which is not stored.
    time: ClusterTime | None = None


class Controller:
    """A reconciler with its own queue. To write a controller, subclass this class, set ``name``, subscribe to caches in
    ``__init__``, and implement ``reconcile``.

    The manager calls the constructor once on every replica, before the informers start. In each term that the replica
    wins, it calls ``on_lead()``, then ``reconcile(key)`` for all of ``keys()`` and for every enqueued key. At the end
    of the term it stops all reconciles and then calls ``on_stop()``.
    """

    #: Name of the queue in logs and metrics.
    name: str = ""
    #: Maximum number of concurrent reconciles. A key is never reconciled twice at the same time.
    workers: int = 1
    #: Whether the controller reads the caches of all kinds, also custom ones. Then it waits for their lists.
    reads_all_kinds: bool = False

    def __init__(self, env: Environment) -> None:
        self.env = env
        self.time = env.time or ClusterTime(env.clock)
        self.pacing = Pacing(env.clock)
        self._sink: Callable[[str, float], None] | None = None
        #: Key → when it was enqueued and its delay, the newest last.
        self._recent: dict[str, tuple[float, float]] = {}

    @property
    def is_working(self) -> bool:
        """Whether a term is in progress."""
        return self._sink is not None

    def attach(self, sink: Callable[[str, float], None] | None) -> None:
        """Set the function that receives enqueued keys and their delay in seconds. Only the manager calls this. It
        passes None between terms."""
        self._sink = sink
        recent, self._recent = self._recent, {}
        for key, (enqueued_s, delay_s) in reversed(recent.items()):
            if (age_s := self.env.clock.monotonic() - enqueued_s) <= _RECENT_S:
                self.enqueue(key, delay_s - age_s)

    def enqueue(self, key: str, delay_s: float = 0.0) -> None:
        """Request a reconcile of the key. Between terms, only the last requests are kept, because a new term reconciles
        all of ``keys()`` anyway."""
        if self._sink is not None:
            self._sink(key, max(delay_s, self.pacing.rest_s(key)))
            return
        self._recent.pop(key, None)
        self._recent[key] = self.env.clock.monotonic(), delay_s
        if len(self._recent) > _RECENT_KEYS_MAX:
            del self._recent[next(iter(self._recent))]

    def enqueue_changes(self, cache: Cache[Any], wanted: Callable[[Any], object] = lambda _obj: True) -> None:
        """From now on, enqueue the key of each wanted object that is created or changed in the cache."""
        cache.on_change(lambda _old, new: self.enqueue(queue_key(new)) if new is not None and wanted(new) else None)

    def keys(self) -> Iterable[str]:
        """All keys that may need work when a term begins."""
        raise NotImplementedError

    def search_keys(self) -> Iterable[str | None]:
        """The same keys as :meth:`keys`. A controller that examines many objects to find a few keys yields None for
        each of the others, so that other tasks can run meanwhile."""
        return self.keys()

    async def reconcile(self, key: str) -> float | None:
        """Move the objects of this key one step closer to the desired state.

        Returns: the number of seconds after which to reconcile again even if nothing changes, or None. If it raises
        ApiError, the manager calls it again with back-off. The usual cause is a conflict.
        """
        raise NotImplementedError

    def on_lead(self) -> None:
        """Start a term: discard the state of earlier terms."""

    def on_stop(self) -> None:
        """End a term."""
