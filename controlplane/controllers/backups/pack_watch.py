"""Notices between two trials that a data file of restic's repository has vanished or changed."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, StorageError

if TYPE_CHECKING:
    from controlplane.recovery.object_store import StoredObject
    from controlplane.recovery.volume_catalog import CatalogFiles

log = logging.getLogger("quarterdeck.backup")

#: The pause after a listing is this many times as long as the listing, which is slow in a large place.
_PAUSE_FACTOR: Final = 20


class PackWatch:
    """Compares each listing of the packs with the one before. ``has_noticed`` stays set until the caller clears it."""

    def __init__(self, files: CatalogFiles, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self._packs: set[StoredObject] = set()
        self._again_s = 0.0
        self.has_noticed = False

    async def look(self) -> None:
        began_s = self._clock.monotonic()
        if began_s < self._again_s:
            return
        try:
            packs = await self._files.packs()
        except (StorageError, ConfigError) as error:  # each backup also compares the packs with the index
            log.warning("event=backup_packs_not_listed reason=%r", str(error))
        else:
            self.has_noticed |= not self._packs <= packs
            self._packs = packs
        self._again_s = began_s + _PAUSE_FACTOR * (self._clock.monotonic() - began_s)

    def forget(self) -> None:
        """Expect that packs have vanished, as after a prune."""
        self._packs = set()
