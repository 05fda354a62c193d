"""Keep the history small while clients overwrite large values quickly.

A retention in time does not limit memory. One client could fill the quota with old versions within minutes, and then
nobody could write. So a large history is compacted early, but its last seconds are kept, because watchers and
paginated lists need them. While these seconds alone are large, flow control slows the large writes down.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from controlplane.base.clock import Clock, next_tick
from controlplane.base.limits import MIB
from controlplane.etcd.compaction import compact
from controlplane.store.kv import KVStore
from controlplane.store.store import Store

__all__ = ["HistoryLimiter"]

_log = logging.getLogger("quarterdeck.compactor")

#: The history may have this size, or that of the present objects if they are larger.
_HISTORY_BYTES_MAX: Final = 96 * MIB
#: The history of this time is kept, unless it exceeds the limit by the factor below.
_KEPT_S: Final = 30.0
#: Small requests that change large objects are not slowed down, and can make the history grow that far.
_EXCESS_FACTOR_MAX: Final = 2
_CHECK_S: Final = 0.5


class _Sample(NamedTuple):
    time_s: float
    revision: int
    superseded_bytes: int


class HistoryLimiter:
    """Limits the history of one replica's store. ``leads`` returns whether this replica may compact.

    Attributes:
        grows_too_fast: whether the history that must be kept has more than half of the limit.
    """

    def __init__(
        self, kv: KVStore, store: Store, clock: Clock, leads: Callable[[], bool], bytes_max: int = _HISTORY_BYTES_MAX
    ) -> None:
        self._kv = kv
        self._store = store
        self._clock = clock
        self._leads = leads
        self._bytes_max = bytes_max
        #: The samples since the last compaction, oldest first, and the superseded bytes before that compaction.
        self._samples: deque[_Sample] = deque()
        self._compacted_bytes = 0
        self.grows_too_fast = False

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await next_tick(self._clock, _CHECK_S)
            revision = self._check()
            if revision > self._store.compact_revision and self._leads():
                await compact(self._kv, revision)

    def _check(self) -> int:
        """Update :attr:`grows_too_fast`, and return the revision to compact to, or 0."""
        now = _Sample(self._clock.monotonic(), self._store.revision, self._store.superseded_bytes)
        self._record(now)
        history_bytes = now.superseded_bytes - self._compacted_bytes
        limit = max(self._bytes_max, self._store.present_bytes)
        old = next((one for one in reversed(self._samples) if one.time_s <= now.time_s - _KEPT_S), None)
        recent_bytes = now.superseded_bytes - (old or self._samples[0]).superseded_bytes
        self._set_grows_too_fast(recent_bytes > limit // 2, recent_bytes)
        if history_bytes <= limit:
            return 0
        if recent_bytes > _EXCESS_FACTOR_MAX * limit:
            return self._revision_that_leaves(limit)
        return 0 if old is None else min(old.revision, self._revision_that_leaves(limit // 2))

    def _record(self, now: _Sample) -> None:
        samples = self._samples
        if samples and now.superseded_bytes < samples[-1].superseded_bytes:  # a snapshot has replaced the state
            samples.clear()
            self._compacted_bytes = 0
        if not samples or now.revision != samples[-1].revision:
            samples.append(now)
        while len(samples) > 1 and samples[1].revision <= self._store.compact_revision:
            samples.popleft()
        if samples[0].revision <= self._store.compact_revision:
            self._compacted_bytes = samples[0].superseded_bytes

    def _revision_that_leaves(self, size_bytes: int) -> int:
        """Return the newest recorded revision after which at least this much history follows, or else the oldest."""
        before = self._samples[-1].superseded_bytes - size_bytes
        found = (one for one in reversed(self._samples) if one.superseded_bytes <= before)
        return next(found, self._samples[0]).revision

    def _set_grows_too_fast(self, grows_too_fast: bool, recent_bytes: int) -> None:
        if grows_too_fast and not self.grows_too_fast:
            _log.warning(
                "event=history_grows_too_fast bytes=%d seconds=%d: large writes are slowed down", recent_bytes, _KEPT_S
            )
        self.grows_too_fast = grows_too_fast
