"""Track writes of a controller that its cache does not show yet.

A cache lags behind writes. If a controller counts three pods, creates two more and reconciles again before the cache
has them, it would create two more again. So a controller registers each write here before it sends it. It makes no new
decision for that key until the cache shows the write, or until a timeout, after which the write counts as failed. A
stored write does not time out while the cache is still behind it: repeating it would add load to a slow cluster.

Objects are identified by name, and the name is chosen before the object is created. So the cache may show the object
even before the reply to the write arrives.
"""

from __future__ import annotations

from collections.abc import Callable

from controlplane.base.clock import Clock

__all__ = ["EXPECTATION_TIMEOUT_S", "Expectations"]

#: After this time, a write that the cache does not show counts as failed.
EXPECTATION_TIMEOUT_S = 30.0


class Expectations:
    """For each key, the names of objects that should appear in the cache or disappear from it. ``shown_revision``
    returns the revision that the cache shows."""

    def __init__(self, clock: Clock, *, shown_revision: Callable[[], int] = lambda: 0) -> None:
        self._clock = clock
        self._shown_revision = shown_revision
        #: Key → the revision of its last stored write.
        self._stored: dict[str, int] = {}
        self._creations: dict[str, dict[str, float]] = {}
        self._deletions: dict[str, dict[str, float]] = {}

    def expect_creation(self, key: str, name: str) -> None:
        """Register that ``name`` is about to be created for ``key``."""
        self._creations.setdefault(key, {})[name] = self._clock.monotonic() + EXPECTATION_TIMEOUT_S

    def expect_deletion(self, key: str, name: str) -> None:
        """Register that ``name`` is about to be deleted for ``key``."""
        self._deletions.setdefault(key, {})[name] = self._clock.monotonic() + EXPECTATION_TIMEOUT_S

    def stored(self, key: str, revision: int) -> None:
        """Note that a write for ``key`` was stored at this revision."""
        if self.pending(key):
            self._stored[key] = max(revision, self._stored.get(key, 0))

    def restart_timeout(self, key: str, name: str) -> None:
        """Count the timeout from now on, because the write has ended. It may have waited long for its turn."""
        for pending in (self._creations, self._deletions):
            if name in pending.get(key, ()):
                pending[key][name] = self._clock.monotonic() + EXPECTATION_TIMEOUT_S

    def creation_observed(self, key: str, name: str) -> None:
        """Remove the expectation, because the cache shows ``name`` or its creation has certainly failed."""
        self._note_observed(self._creations, key, name)

    def deletion_observed(self, key: str, name: str) -> None:
        """Remove the expectation, because the cache shows that ``name`` is deleted or terminating, or its deletion has
        certainly failed."""
        self._note_observed(self._deletions, key, name)

    def pending(self, key: str) -> bool:
        """Whether the cache still lacks a write for this key."""
        return key in self._creations or key in self._deletions

    def expects_deletion(self, key: str, name: str) -> bool:
        """Whether the deletion of ``name`` has begun, and the cache does not show it yet."""
        return name in self._deletions.get(key, ())

    def wait_s(self, key: str) -> float | None:
        """Seconds until the last expectation of this key times out, or None if the cache shows all writes."""
        if self.pending(key) and self._shown_revision() < self._stored.get(key, 0):
            return EXPECTATION_TIMEOUT_S
        now = self._clock.monotonic()
        latest: float | None = None
        for pending in (self._creations, self._deletions):
            names = pending.get(key)
            if not names:
                continue
            for name in [n for n, deadline in names.items() if deadline <= now]:
                self._note_observed(pending, key, name)
            for deadline in names.values():
                latest = deadline if latest is None else max(latest, deadline)
        return None if latest is None else latest - now

    def forget(self, key: str) -> None:
        """Forget a deleted key."""
        self._creations.pop(key, None)
        self._deletions.pop(key, None)
        self._stored.pop(key, None)

    def clear(self) -> None:
        """Start a new term: discard the expectations of the previous one."""
        self._creations.clear()
        self._deletions.clear()
        self._stored.clear()

    def _note_observed(self, pending: dict[str, dict[str, float]], key: str, name: str) -> None:
        names = pending.get(key)
        if names is None:
            return
        names.pop(name, None)
        if not names:
            del pending[key]
        if not self.pending(key):
            self._stored.pop(key, None)
