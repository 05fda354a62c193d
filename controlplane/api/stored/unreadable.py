"""What lists and watches do with a stored value that cannot be decrypted or decoded.

A client never gets an incomplete answer: its list fails and names the values, and its watch ends.

The control plane and the agents must keep working, so their lists omit such a value and say so. Controllers confirm
with a get or a complete list that an object is gone, before they delete what depends on it. But an encrypted object
still exists for a replica that has its key. So it is omitted only if its absence starts and stops nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from controlplane.api import metrics
from controlplane.api.registry import Kind
from controlplane.api.stored import storage, versions
from controlplane.api.stored.versions import Stored
from controlplane.base.errors import Code
from controlplane.base.formats.text import printable
from controlplane.base.formats.wording import some_of
from controlplane.kube.errors import ErrorSubject, FieldCause, UnavailableError, UnreadableError
from controlplane.pb.etcd.kv_pb2 import KeyValue

__all__ = ["UnreadableValue", "incomplete_list", "is_omissible", "missing_key", "read_listed"]

log = logging.getLogger("quarterdeck.api")

#: An error names at most so many values in its text, and in its causes.
_NAMED_MAX, _CAUSES_MAX = 10, 100
#: The control plane acts on these kinds, but does no harm if it misses an object.
_OMISSIBLE: Final = ("secrets", "configmaps", "events")


class UnreadableValue(NamedTuple):
    """A value that is no valid object. ``why`` names its key and the remedy."""

    key: bytes
    why: str
    is_encrypted: bool

    @property
    def place(self) -> str:
        """The key as text."""
        return printable(self.key.decode(errors="backslashreplace"))


def read_listed(kind: Kind, kv: KeyValue) -> Stored | UnreadableValue:
    """Read the record of a value. Each unreadable value is counted every time, but logged only once."""
    try:
        return versions.read(kind, kv)
    except UnreadableError as error:
        metrics.DECODE_ERRORS.labels(kind.group, kind.resource).inc()
        _log_unreadable(kv.mod_revision, error.message)
        return UnreadableValue(kv.key, error.message, kv.value.startswith(storage.ENCRYPTED))


@lru_cache(maxsize=1_000)  # the cache avoids repeated log lines: every list and watch reads the same value
def _log_unreadable(revision: int, message: str) -> None:
    log.error("event=unreadable_value revision=%d reason=%s", revision, message)


def incomplete_list(kind: Kind, values: Sequence[UnreadableValue]) -> UnreadableError:
    """The error for a list that lacks these values. Its code, reason and causes are those of Kubernetes."""
    text = f"cannot list all {kind.qualified}: {values[0].why}"
    if len(values) > 1:
        text += f". Also unreadable: {some_of([one.place for one in values[1:]], _NAMED_MAX - 1)}"
    causes = [FieldCause(one.place, one.why, "UnexpectedServerResponse") for one in values[:_CAUSES_MAX]]
    subject = ErrorSubject(kind.resource, "", kind.group)
    return UnreadableError(Code.INTERNAL, text, reason="StoreReadError", causes=causes, subject=subject)


def is_omissible(kind: Kind, value: UnreadableValue) -> bool:
    """Whether the control plane and the agents may go on without a value. If an encrypted pod were omitted, its agent
    would stop it, and its controller would create another."""
    return not (value.is_encrypted and kind.acted_on) or kind.qualified in _OMISSIBLE


def missing_key(value: UnreadableValue) -> UnavailableError:
    """The error for a value that is not omissible. The caller tries again, perhaps at a replica that has the key."""
    text = f"{value.place} is encrypted, and this replica cannot read it: all replicas need the same keys"
    return UnavailableError(Code.UNAVAILABLE, text, reason="ServiceUnavailable")
