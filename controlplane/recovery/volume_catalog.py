"""Stores the catalogs of volume backups in a place, and deletes snapshots of restic.

Each cluster writes only its own catalog, ``catalog/CLUSTER.json.gz.age``.
"""

from __future__ import annotations

import gzip
import io
import json
from collections.abc import Callable, Collection
from functools import cached_property
from typing import Final, TypeVar

from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.kube.backups import BackupSettings, VolumeBackup
from controlplane.kube.volume_history import VolumeCatalog, VolumeHistory
from controlplane.recovery import encryption
from controlplane.recovery.object_store import StoredObject
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.saver import Worker

__all__ = ["CatalogFiles"]

T = TypeVar("T")

_FOLDER: Final = "catalog"
_SUFFIX: Final = ".json.gz.age"
_SNAPSHOTS: Final = "volumes/snapshots"
_FORMAT: Final = 1
_PATIENCE_S: Final = 30.0


class CatalogFiles:
    """The catalogs and snapshots of a place. The coroutines raise StorageError, also if the place does not answer in
    time, and ConfigError or CorruptStateError. Call :meth:`close` at the end."""

    def __init__(self, settings: BackupSettings) -> None:
        self._settings = settings
        self._worker = Worker("catalog")
        #: A slow listing of the packs must not make the catalog fail.
        self._packs_worker = Worker("packs")

    @cached_property
    def _place(self) -> BackupPlace:
        return BackupPlace(self._settings)

    async def _run(self, job: Callable[[], T]) -> T:
        return await self._worker.run(job, patience_s=_PATIENCE_S)

    def close(self) -> None:
        self._worker.close()
        self._packs_worker.close()

    async def snapshots(self) -> list[str]:
        """Return the ids of restic's snapshots."""
        return [one.name for one in await self._run(lambda: self._place.listing(_SNAPSHOTS))]

    async def packs(self) -> set[StoredObject]:
        """Return the data files of restic."""
        return await self._packs_worker.run(lambda: set(self._place.volume_packs().values()), patience_s=_PATIENCE_S)

    async def remove_snapshots(self, ids: Collection[str]) -> None:
        """Delete snapshots, as ``restic forget`` does. That command needs an exclusive lock, so one slow backup would
        block it. The data stays until ``restic prune`` runs."""
        for snapshot in ids:
            await self._remove(f"{_SNAPSHOTS}/{snapshot}")

    async def _remove(self, name: str) -> None:
        await self._run(lambda: self._place.remove(name))

    async def clusters(self) -> list[str]:
        """Return the ids of the clusters that have a catalog."""
        listed = await self._run(lambda: self._place.listing(_FOLDER))
        return [one.name.removesuffix(_SUFFIX) for one in listed if one.name.endswith(_SUFFIX)]

    async def read(self, cluster: str) -> VolumeCatalog:
        return await self._run(lambda: self._read(_file_of(cluster)))

    async def write(self, cluster: str, catalog: VolumeCatalog) -> None:
        await self._run(lambda: self._write(_file_of(cluster), catalog))

    async def remove(self, cluster: str) -> None:
        await self._remove(_file_of(cluster))

    def _read(self, name: str) -> VolumeCatalog:
        plain, where = io.BytesIO(), self._place.locate(name)
        try:
            encryption.decrypt(io.BytesIO(self._place.read(name)), plain, keys_of(self._settings).identities, where)
            values = json.loads(gzip.decompress(plain.getvalue()))
            if values["version"] > _FORMAT:
                raise ConfigError(f"{where} has format version {values['version']}; upgrade all replicas")
            return VolumeCatalog(
                {one.name: one for one in map(VolumeBackup.from_json, values["backups"])},
                {volume: VolumeHistory.from_json(one) for volume, one in values["histories"].items()},
            )
        except (CorruptStateError, gzip.BadGzipFile, EOFError, ValueError, TypeError, KeyError) as error:
            advice = "move the file away, and its cluster writes it again"
            raise CorruptStateError(f"{where} is damaged ({error}); {advice}") from error

    def _write(self, name: str, catalog: VolumeCatalog) -> None:
        values = {
            "version": _FORMAT,
            "backups": [one.to_json() for one in catalog.backups.values()],
            "histories": {volume: one.to_json() for volume, one in catalog.histories.items()},
        }
        packed = gzip.compress(json.dumps(values).encode(), compresslevel=1)
        with self._place.writing(name) as file:
            encryption.encrypt(io.BytesIO(packed), file, keys_of(self._settings).recipients)


def _file_of(cluster: str) -> str:
    return f"{_FOLDER}/{cluster}{_SUFFIX}"
