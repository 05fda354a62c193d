"""A place in memory. It stands in for ``CatalogFiles``, and has the snapshots of the simulated restic."""

from __future__ import annotations

import asyncio
from collections import defaultdict

from controlplane.base.errors import StorageError
from controlplane.recovery.object_store import StoredObject


class Place:
    """``state`` is ``well``, ``slow``, ``full`` or ``away``. ``saved`` has the files of each snapshot, by handle.
    ``made`` has the snapshots of each job, and ``true_ms`` the true recovery point of each snapshot."""

    def __init__(self):
        self.state = "well"
        self.saved = {}
        self.made = defaultdict(list)
        self.true_ms = {}
        self.catalogs = {}
        self.damaged = set()
        #: The order in which packs were first listed, in place of their times.
        self._numbers = {}

    async def use(self, seconds=0.0, *, writes=False):
        await asyncio.sleep(20 * seconds + 3 if self.state == "slow" else seconds)
        if self.state == "away" or (writes and self.state == "full"):
            raise StorageError(f"the place is {self.state}")

    async def open(self, _settings):
        return self

    def close(self):
        """There is no thread."""

    async def snapshots(self):
        listed = list(self.saved)
        await self.use()
        return listed

    async def packs(self):
        """Each snapshot that was ever stored has one pack, unless that is lost."""
        stored = [snapshot for made in self.made.values() for snapshot in made]
        return {
            StoredObject(snapshot, 1, self._numbers.setdefault(snapshot, len(self._numbers)))
            for snapshot in stored
            if snapshot not in self.damaged
        }

    async def remove_snapshots(self, ids):
        await self.use()
        for snapshot in ids:
            self.saved.pop(snapshot, None)

    async def clusters(self):
        await self.use()
        return list(self.catalogs)

    async def read(self, cluster):
        await self.use()
        return self.catalogs[cluster]

    async def write(self, cluster, catalog):
        await self.use(writes=True)
        self.catalogs[cluster] = catalog
