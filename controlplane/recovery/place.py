"""The place of ``qd backup enable``, which has everything that is needed to restore a cluster::

    place.json               marks the place, and has its id
    cluster-keys.json.age    the cluster's address ranges and certificate authority
    CLUSTER/                 snapshots and the log of the store; see ``names``
    volumes/                 restic's repository

All functions block, and raise StorageError if the place reports an error.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, BinaryIO, Final

from controlplane.base.errors import ConfigError, StorageError
from controlplane.kube.backups import BackupSettings
from controlplane.recovery import encryption
from controlplane.recovery.object_store import OPTIONS_VARIABLE, BackupStorage, StoredObject, is_url, open_objects
from controlplane.recovery.repository import BackupKeys

__all__ = ["BackupPlace", "credentials_in", "keys_of", "place_named"]

_MARKER: Final = "place.json"
_FORMAT: Final = 1
_CLUSTER_KEYS: Final = "cluster-keys.json.age"
#: fsspec's options for the variables of AWS. Replicas get the variables from the settings, not from their environment.
_S3_OPTIONS: Final = {
    "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "token",
    "AWS_ENDPOINT_URL": "endpoint_url",
}  # fmt: skip
_REGIONS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")


def place_named(text: str) -> str:
    """Return the place that a user means, with an absolute path. Raises ConfigError if the text is empty."""
    if not text.strip():
        raise ConfigError("the place is empty; give a directory or s3://BUCKET/PREFIX")
    text = text.removeprefix("file://")
    return text if is_url(text) else os.path.abspath(text)


def credentials_in(environment: Mapping[str, str], place: str) -> dict[str, str]:
    """Return the variables that all machines need to reach a place."""
    names = (*_S3_OPTIONS, *_REGIONS) if is_url(place) else ()
    return {name: environment[name] for name in names if environment.get(name)}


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
        variables = settings.environment
        options: dict[str, Any] = {option: variables[name] for name, option in _S3_OPTIONS.items() if name in variables}
        if "endpoint_url=" in settings.place:
            options.pop("endpoint_url", None)
        if "region=" not in settings.place and (region := next(filter(None, map(variables.get, _REGIONS)), "")):
            options["client_kwargs"] = {"region_name": region}
        self._settings = settings
        self._objects: BackupStorage = open_objects(
            settings.place,
            scratch=scratch,
            environment={OPTIONS_VARIABLE: json.dumps(options)} if options else os.environ,
        )
        self.folders, self.read, self.fetch = self._objects.folders, self._objects.read, self._objects.fetch
        self.remove, self.locate = self._objects.remove, self._objects.locate

    @property
    def url(self) -> str:
        return self._objects.url

    def listing(self, folder: str) -> list[StoredObject]:
        self._check_mounted()
        return self._objects.listing(folder)

    def writing(self, name: str) -> AbstractContextManager[BinaryIO]:
        self._check_mounted()
        return self._objects.writing(name)

    def _check_mounted(self) -> None:
        if not is_url(self._settings.place) and self.stored_id() != self._settings.place_id:
            raise StorageError(f"{self.url} does not have this cluster's {_MARKER}; mount the place on every machine")

    def _has(self, name: str) -> bool:
        return any(one.name == name for one in self._objects.listing(""))

    def stored_id(self) -> str:
        """Return the id in the marker, or an empty string if there is no marker. Raises ConfigError."""
        if not self._has(_MARKER):
            return ""
        try:
            marker = json.loads(self.read(_MARKER))
            version, place_id = int(marker["version"]), str(marker["id"])
        except (ValueError, TypeError, KeyError) as error:
            raise ConfigError(f"{self.locate(_MARKER)} is damaged: {error!r}") from error
        if version > _FORMAT:
            raise ConfigError(
                f"{self.locate(_MARKER)} has format version {version}; use the newer program that wrote it"
            )
        return place_id

    def mark(self) -> None:
        with self._objects.writing(_MARKER) as file:
            file.write(json.dumps({"version": _FORMAT, "id": self._settings.place_id}).encode())

    def volume_snapshots(self) -> set[str]:
        """Return the first eight digits of the id of each snapshot in restic's repository."""
        return {one.name[:8] for one in self.listing("volumes/snapshots")}

    def save_cluster_keys(self, data: bytes) -> None:
        with self.writing(_CLUSTER_KEYS) as file:
            encryption.encrypt(io.BytesIO(data), file, keys_of(self._settings).recipients)

    def cluster_keys(self) -> bytes | None:
        """Return the decrypted keys, or None if there are none. Raises ConfigError if the secret is the wrong one, and
        CorruptStateError."""
        if not self._has(_CLUSTER_KEYS):
            return None
        plain, identities = io.BytesIO(), keys_of(self._settings).identities
        encryption.decrypt(io.BytesIO(self.read(_CLUSTER_KEYS)), plain, identities, self.locate(_CLUSTER_KEYS))
        return plain.getvalue()
