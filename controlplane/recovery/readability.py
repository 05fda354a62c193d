"""Checks that a cluster's encryption keys open the objects of a snapshot, before a restore changes anything.

Only the replicas have the keys of a running cluster. So they get a few samples for each resource and key name.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.api.stored.encryption_at_rest import ClosedError, Encryption, resource_at, shown
from controlplane.api.stored.storage import ENCRYPTED, REGISTRY
from controlplane.base.formats.text import printable
from controlplane.base.limits import MIB
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.recovery.installation import Installation
from controlplane.store.key_classes import ALLOWS_UNREADABLE, ENCRYPTION_RECORD
from controlplane.store.keyspace import Keyspace, key_range, prefix_end
from controlplane.store.wire import value_of

__all__ = ["allowing_unreadable", "read_encryption", "samples_of", "why_unreadable"]

#: aescbc accepts a wrong key for one value in 256, so one sample would not be enough.
_SAMPLES_EACH: Final = 3
#: The samples travel in one request.
_SAMPLES_BYTES_MAX: Final = MIB


def read_encryption(file: Path | None) -> Encryption:
    """Read a configuration. Without a file, only plain values can be read. Raises ConfigError."""
    return Encryption({}) if file is None else Encryption.read(file)


def allowing_unreadable(installation: Installation) -> Installation:
    """Tell the replicas of the restored cluster that they may start without the keys that they lack now."""
    key, revision = ENCRYPTION_RECORD.keys[0], installation.revision
    record = KeyValue(key=key, value=ALLOWS_UNREADABLE, version=1, create_revision=revision, mod_revision=revision)
    return replace(installation, keys={**installation.keys, key: record})


def samples_of(keyspace: Keyspace) -> list[KeyValue]:
    """Choose the smallest objects for each resource and encryption key. A plain object needs no value."""
    groups: defaultdict[object, list[tuple[int, bytes, bytes]]] = defaultdict(list)
    for key in keyspace.keys(key_range(REGISTRY.encode(), prefix_end(REGISTRY.encode()))):
        if (resource := resource_at(key)) is not None and (version := keyspace.get(key)) is not None:
            value = value if (value := value_of(version.frame)).startswith(ENCRYPTED) else b""
            insort(group := groups[resource, value and shown(value)], (len(value), key, value))
            del group[_SAMPLES_EACH:]
    samples, room = [], _SAMPLES_BYTES_MAX
    for _, (size, key, value) in sorted(pair for group in groups.values() for pair in enumerate(group)):
        if size + len(key) <= room:
            room -= size + len(key)
            samples.append(KeyValue(key=key, value=value))
    return samples


def why_unreadable(encryption: Encryption, samples: Iterable[KeyValue]) -> str:
    """Describe the first sample that cannot be decrypted, with the remedy. Empty if all can."""
    for kv in samples:
        try:
            encryption.open(kv.key, kv.value)
        except ClosedError as error:
            return printable(
                f"the snapshot's {kv.key.decode(errors='replace')} could not be read after the restore: {error}. Add "
                "its provider and key to the replicas' --encryption-provider-config. If the key is lost, "
                "--allow-unreadable restores the other objects"
            )
    return ""
