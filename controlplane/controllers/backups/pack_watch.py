"""Notices between two trials that a data file of restic's repository has vanished or changed."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, StorageError
from controlplane.kube.backups import JsonRecord

if TYPE_CHECKING:
    from controlplane.recovery.object_store import StoredObject
    from controlplane.recovery.volume_catalog import CatalogFiles

log = logging.getLogger("quarterdeck.backup")

#: The shortest time between two listings.
LOOK_EVERY_S: Final = 20.0
#: The pause after a listing is at least this many times as long as the listing, which is slow in a large place.
_PAUSE_FACTOR: Final = 20


@dataclass(frozen=True, slots=True)
class PackSummary(JsonRecord):
    """Tells the next manager which packs a place had: a digest of all packs up to the time of the newest one."""

    place_id: str = ""
    newest_ns: int = 0
    digest: str = ""

    @classmethod
    def of(cls, place_id: str, packs: Collection[StoredObject]) -> Self:
        names = "".join(sorted(f"{one.name} {one.size}\n" for one in packs))
        newest_ns = max((one.modified_ns for one in packs), default=-1)
        return cls(place_id, newest_ns, hashlib.sha256(names.encode()).hexdigest())

    def is_part_of(self, packs: Collection[StoredObject]) -> bool:
        return self == self.of(self.place_id, [one for one in packs if one.modified_ns <= self.newest_ns])


class PackWatch:
    """Compares each listing of the packs with the one before.

    Attributes:
        has_noticed: stays set until the caller clears it.
        summary: describes the last listing. Before the first one, the caller sets it to that of the last manager.
    """

    def __init__(self, files: CatalogFiles, place_id: str, clock: Clock) -> None:
        self._files = files
        self._place_id = place_id
        self._clock = clock
        self._packs: set[StoredObject] | None = None
        self._prunes = 0
        self.has_noticed = False
        self.summary = PackSummary()

    async def look(self) -> float:
        """List the packs, and return the seconds until the next listing."""
        began_s = self._clock.monotonic()
        prunes = self._prunes
        try:
            packs = await self._files.packs()
        except (StorageError, ConfigError) as error:  # each backup also compares the packs with the index
            log.warning("event=backup_packs_not_listed reason=%r", str(error))
        else:
            if prunes == self._prunes:
                self._compare(packs)
        return max(LOOK_EVERY_S, _PAUSE_FACTOR * (self._clock.monotonic() - began_s))

    def _compare(self, packs: set[StoredObject]) -> None:
        if self._packs is not None:
            self.has_noticed |= not self._packs <= packs
        elif self.summary.digest and self.summary.place_id == self._place_id:
            self.has_noticed |= not self.summary.is_part_of(packs)
        if packs != self._packs:
            self.summary = PackSummary.of(self._place_id, packs)
        self._packs = packs

    def forget(self) -> None:
        """Expect that packs vanish. Call this at the beginning and at the end of a prune."""
        self._prunes += 1
        self._packs = None
        self.summary = PackSummary()
