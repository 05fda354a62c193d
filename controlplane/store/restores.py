"""The record of restores, by which clients learn that the state has gone back in time.

The record is an ordinary key, so it is in every snapshot and moves with the cluster to another store. Each restore puts
it into the state that it installs (``recovery.installation``). So clients never see one without the other.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.keyspace import Keyspace
from controlplane.store.wire import kv_bytes

RESTORES_KEY: Final = b"/quarterdeck/restores"
#: The beginning of every reason that names a restore. Clients compare it, so never change it.
RESTORED_TEXT: Final = "quarterdeck: the store was restored"
_VALUE: Final = re.compile(rb'\{"count": (\d{1,18}), "revision": (\d{1,18})\b(, "recovery": true)?')


class Restores(NamedTuple):
    """The ``number`` of restores so far. All revisions before the last restore are below ``revision``, and no later one
    is. ``is_recovery``: the last restore was ``qd recover``, so the replica has kept its address."""

    number: int = 0
    revision: int = 0
    is_recovery: bool = False

    def encode(self) -> bytes:
        recovery = b', "recovery": true' if self.is_recovery else b""
        return b'{"count": %d, "revision": %d%s}' % (self.number, self.revision, recovery)

    def reason_after(self, revision: int) -> str:
        """Describe the last restore if it came after this revision. Otherwise return an empty text."""
        if revision >= self.revision:
            return ""
        return f"{RESTORED_TEXT} (restore {self.number}), and may have lost changes before revision {self.revision}"


def decode_restores(kv: KeyValue | None) -> Restores:
    """Read the record. If an administrator has deleted or overwritten the key, the count begins again."""
    found = None if kv is None else _VALUE.match(kv.value)
    return Restores() if found is None else Restores(int(found[1]), int(found[2]), bool(found[3]))


def restores_in(keyspace: Keyspace) -> Restores:
    version = keyspace.get(RESTORES_KEY)
    return decode_restores(None if version is None else KeyValue.FromString(kv_bytes(version.frame)))
