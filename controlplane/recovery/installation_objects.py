"""Reads and changes the API objects among the keys of an installation, which may be encrypted."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.api.stored.encryption_at_rest import ClosedError, Encryption, resource_at
from controlplane.client.backup_objects import settings_data, settings_in
from controlplane.kube.backups import BackupSettings, BackupStatus
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.key_classes import BACKUP_SETTINGS, BACKUP_STATUS, NODES, SYSTEM_NAMESPACE, fact_of

__all__ = ["NAMESPACE_KEY", "SETTINGS_KEY", "InstallationObjects"]

SETTINGS_KEY: Final = BACKUP_SETTINGS.keys[0]
NAMESPACE_KEY: Final = SYSTEM_NAMESPACE.keys[0]
_STATUS_KEY: Final = BACKUP_STATUS.keys[0]


class InstallationObjects:
    """A copy of some keys. Changes go to ``keys``."""

    def __init__(self, keys: Mapping[bytes, KeyValue], encryption: Encryption | None) -> None:
        self.keys = dict(keys)
        self._encryption = encryption or Encryption({})

    def get(self, key: bytes) -> Any:
        """Return an object, or None if it is missing or cannot be read here."""
        if key not in self.keys:
            return None
        kind = _kind_at(key)
        try:
            value = self.keys[key].value
            plain = self._encryption.open(key, value).value if value.startswith(storage.ENCRYPTED) else value
            return storage.decode(kind, storage.read(kind, KeyValue(key=key, value=plain)), 0)
        except ClosedError, ApiError:
            return None

    def put(self, key: bytes, obj: Any) -> None:
        """Replace an existing object."""
        changed = KeyValue()
        changed.CopyFrom(self.keys[key])
        changed.value = self._encryption.seal(key, storage.encode(_kind_at(key), obj)[0])
        self.keys[key] = changed

    def nodes(self) -> dict[str, bytes]:
        """Return the key of each Node, by name."""
        return {key.rpartition(b"/")[2].decode(errors="replace"): key for key in self.keys if fact_of(key) is NODES}

    def backup_settings(self) -> BackupSettings | None:
        secret = self.get(SETTINGS_KEY)
        return None if secret is None else settings_in(secret)

    def shown_backup_settings(self) -> BackupSettings | None:
        """Like :meth:`backup_settings`, but use the copy without secrets if the Secret cannot be read here."""
        if (settings := self.backup_settings()) is not None or (status := self.get(_STATUS_KEY)) is None:
            return settings
        return BackupSettings.from_json(BackupStatus.of(status.data).plan.to_json())

    def set_backup_settings(self, settings: BackupSettings) -> None:
        """Replace readable settings, and their copy."""
        if settings == self.backup_settings():
            return
        secret = self.get(SETTINGS_KEY)
        secret.data.update({name: base64.b64decode(text) for name, text in settings_data(settings).items()})
        self.put(SETTINGS_KEY, secret)
        if (status := self.get(_STATUS_KEY)) is not None:
            status.data["plan"] = settings.plan.encode()
            self.put(_STATUS_KEY, status)


def _kind_at(key: bytes) -> Any:
    found = resource_at(key)
    assert found is not None  # only built-in kinds are read here
    return kind_of_resource(found[1])
