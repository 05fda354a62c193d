"""The place of ``qd backup enable``, which has everything that is needed to restore a cluster::

    place.json               marks the place, and has its id and its lineage; see ``lineage``
    keys/ID.json.age         a cluster's address ranges and certificate authority
    CLUSTER/                 snapshots and the log of the store; see ``names``
    catalog/                 each cluster's list of volume backups
    volumes/                 restic's repository
    cluster-keys.json.age    the keys that release 0.5.0 saved, for whichever cluster wrote last

Each cluster writes only the keys, the archive and the catalog that have its own id.

All functions block, and raise StorageError if the place reports an error.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import urlsplit

from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.kube.backups import BackupSettings
from controlplane.recovery import encryption
from controlplane.recovery.bucket import KEY_ID, bucket_variables, place_environment
from controlplane.recovery.object_store import BackupStorage, StoredObject, is_url, open_objects
from controlplane.recovery.repository import BackupKeys

__all__ = ["BackupPlace", "credentials_in", "is_place", "keys_of", "moved_to", "place_named"]

_MARKER: Final = "place.json"
_FORMAT: Final = 1
_KEYS: Final = "keys"
_SHARED_KEYS: Final = "cluster-keys.json.age"


def place_named(text: str) -> str:
    """Return the place that a user means, with an absolute path. Raises ConfigError if the text is empty."""
    if not text.strip():
        raise ConfigError("the backup location is empty; give a directory or s3://BUCKET/PREFIX")
    text = text.removeprefix("file://")
    return text if is_url(text) else os.path.abspath(text)


def is_place(objects: BackupStorage) -> bool:
    return any(one.name == _MARKER for one in objects.listing(""))


def credentials_in(environment: Mapping[str, str], place: str, before: BackupSettings | None = None) -> dict[str, str]:
    """Return the variables that machines with a replica need to reach a place. Raises ConfigError.

    Those of the earlier settings stay, unless the user gives both another bucket and a key for it.
    """
    if not is_url(place):
        return {}
    if before is None or (environment.get(KEY_ID) and urlsplit(place).netloc != urlsplit(before.place).netloc):
        return bucket_variables(environment, {})
    return bucket_variables(environment, before.environment)


def moved_to(settings: BackupSettings, place: str, environment: Mapping[str, str]) -> BackupSettings:
    """Return restored settings with the place and the variables of the restore. Stored credentials stay if the restore
    has found its own in a file, which the other machines may lack."""
    if KEY_ID not in environment and urlsplit(place).netloc == urlsplit(settings.place).netloc:
        environment = {**settings.environment, **environment}
    return replace(settings, place=place, environment=dict(environment or settings.environment))


def keys_of(settings: BackupSettings) -> BackupKeys:
    """Raises ConfigError if the key is invalid."""
    identity = encryption.parse_identity(settings.key)
    return BackupKeys([identity.public_key()], [identity])


class BackupPlace:
    """The storage of a place. Satisfies ``BackupStorage``. Raises ConfigError if the URL is invalid.

    A directory is written only if it has the marker. Otherwise a machine that has not mounted it would put the backups
    on its own disk.
    """

    def __init__(self, settings: BackupSettings, scratch: Path | None = None) -> None:
        self._settings = settings
        environment = place_environment(settings.place, settings.environment, os.environ)
        self._objects: BackupStorage = open_objects(settings.place, scratch=scratch, environment=environment)
        self.folders, self.read, self.fetch = self._objects.folders, self._objects.read, self._objects.fetch
        self.remove, self.locate = self._objects.remove, self._objects.locate
        self.read_part = self._objects.read_part

    @property
    def url(self) -> str:
        return self._objects.url

    def listing(self, folder: str, after: str = "") -> list[StoredObject]:
        self._check_mounted()
        return self._objects.listing(folder, after)

    def listing_below(self, folder: str) -> list[StoredObject]:
        self._check_mounted()
        return self._objects.listing_below(folder)

    def writing(self, name: str) -> AbstractContextManager[BinaryIO]:
        self._check_mounted()
        return self._objects.writing(name)

    def _check_mounted(self) -> None:
        if not is_url(self._settings.place) and self.stored_id() != self._settings.place_id:
            raise StorageError(
                f"{self.url} does not have this cluster's {_MARKER}; mount the backup location on every machine with a "
                "replica"
            )

    def stored_id(self) -> str:
        """Return the id in the marker, or an empty string if there is no marker. Raises ConfigError."""
        return self._marker()[0]

    def stored_lineage(self) -> str:
        """Return the lineage in the marker. Release 0.5.0 recorded none."""
        return self._marker()[1]

    def _marker(self) -> tuple[str, str]:
        if not is_place(self._objects):
            return "", ""
        try:
            marker = json.loads(self.read(_MARKER))
            version, place_id = int(marker["version"]), str(marker["id"])
        except (ValueError, TypeError, KeyError) as error:
            raise ConfigError(f"{self.locate(_MARKER)} is damaged: {error!r}") from error
        if version > _FORMAT:
            raise ConfigError(
                f"{self.locate(_MARKER)} has format version {version}; use the newer program that wrote it"
            )
        return place_id, str(marker.get("lineage", ""))

    def mark(self, lineage: str = "") -> None:
        with self._objects.writing(_MARKER) as file:
            file.write(json.dumps({"version": _FORMAT, "id": self._settings.place_id, "lineage": lineage}).encode())

    def volume_snapshots(self) -> set[str]:
        """Return the first eight digits of the id of each snapshot in restic's repository."""
        return {one.name[:8] for one in self.listing("volumes/snapshots")}

    def volume_packs(self) -> dict[str, StoredObject]:
        """Return the data files of restic's repository by their id, without temporary files."""
        return {one.name: one for one in self.listing_below("volumes/data") if len(one.name) == 64}

    def save_cluster_keys(self, data: bytes) -> None:
        """Save the keys of the cluster that the settings name."""
        with self.writing(_keys_file(self._settings.cluster_id)) as file:
            encryption.encrypt(io.BytesIO(data), file, keys_of(self._settings).recipients)

    def cluster_keys(self, cluster_id: str | None = None) -> bytes | None:
        """Return the decrypted keys of a cluster, or None if there are none. Raises ConfigError if the secret is the
        wrong one, and CorruptStateError.

        Args:
            cluster_id: the default is the id in the settings. An empty id means the file of release 0.5.0.
        """
        name = _keys_file(self._settings.cluster_id if cluster_id is None else cluster_id)
        return self._decrypt(name) if name in self._keys_files() else None

    def all_cluster_keys(self) -> list[bytes]:
        """Return the decrypted keys of all clusters. A damaged file of another cluster must not prevent a restore."""
        found = []
        for name in self._keys_files():
            with suppress(CorruptStateError, ConfigError):
                found.append(self._decrypt(name))
        return found

    def check_secret(self) -> None:
        """Raise ConfigError if the saved keys were encrypted with another secret."""
        for name in self._keys_files():
            with suppress(CorruptStateError):  # a damaged file says nothing about the secret
                self._decrypt(name)
                return

    def _keys_files(self) -> list[str]:
        shared = [one.name for one in self._objects.listing("") if one.name == _SHARED_KEYS]
        return [f"{_KEYS}/{one.name}" for one in self._objects.listing(_KEYS)] + shared

    def _decrypt(self, name: str) -> bytes:
        plain, identities = io.BytesIO(), keys_of(self._settings).identities
        encryption.decrypt(io.BytesIO(self.read(name)), plain, identities, self.locate(name))
        return plain.getvalue()


def _keys_file(cluster_id: str) -> str:
    return f"{_KEYS}/{cluster_id}.json.age" if cluster_id else _SHARED_KEYS
