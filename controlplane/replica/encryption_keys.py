"""Stops a replica that lacks encryption keys which the stored objects need, or that would turn encryption off.

Invariant: a replica writes no object and is not ready before the check has passed on the newest state of the store.

Anybody with the etcd API can store a value that looks encrypted. One such value must not keep a cluster from starting.
So a key counts as needed if two values need it, or if one does and the last replica that started had this key. For
that, each replica records in the store which keys it has, by their fingerprints, and which resources it encrypts.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final, Self

from controlplane.api.stored.encryption_at_rest import (
    OWN_KEYS,
    PLAIN,
    ClosedError,
    Encryption,
    is_sealed,
    key_name_of,
    resource_at,
)
from controlplane.api.stored.objects import kv_errors
from controlplane.api.stored.storage import REGISTRY, prefix_end
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.event_loop.cancellation import shared_task, shielded
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.formats.text import printable
from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.kube.errors import UnavailableError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.key_classes import ALLOWS_UNREADABLE, ENCRYPTION_RECORD
from controlplane.store.kv import KVStore

__all__ = ["KeyCheck"]

log = logging.getLogger("quarterdeck.app")

_RECORD_KEY: Final = ENCRYPTION_RECORD.keys[0]
#: So many values are decrypted for each resource and key name.
_SAMPLES_EACH: Final = 5
_RETRY_S: Final = 0.2
#: How often a replica with keys looks whether a restore has replaced the record, or its own write has failed.
_LOOK_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class _Record:
    """What the last replica that started has recorded. The default is that of a cluster without encryption.

    Attributes:
        keys: the name and the fingerprint of each key, as ``Encryption.fingerprints`` returns them.
        resources: the resources whose new values are encrypted.
        lost: the names of keys that values need, but that the owner has given up.
        allows_unreadable: set by a restore with ``--allow-unreadable``. The keys that are missing now are lost.
    """

    keys: Sequence[str] = (f"{PLAIN}:",)
    resources: Sequence[str] = ()
    lost: Sequence[str] = ()
    allows_unreadable: bool = False

    @classmethod
    def read(cls, value: bytes) -> Self:
        if value == ALLOWS_UNREADABLE:
            return cls(allows_unreadable=True)
        try:
            said = json.loads(value)
            keys, resources, lost = (tuple(map(str, said[name])) for name in ("keys", "resources", "lost"))
            return cls(keys, resources, lost)
        except ValueError, TypeError, KeyError:
            log.warning("event=encryption_record_damaged key=%s", _RECORD_KEY.decode())
            return cls()


def _missing_keys(record: _Record, closed: Mapping[str, Sequence[bytes]], encryption: Encryption) -> list[str]:
    """Return the names of the keys that the data needs. ``closed`` has the values that cannot be read, by key name."""
    dropped = {one.rpartition(":")[0] for one in set(record.keys) - set(encryption.fingerprints())}
    return [name for name in sorted(closed) if name in dropped or (len(closed[name]) > 1 and name not in record.lost)]


def _refusal(missing: Sequence[str], closed: Mapping[str, Sequence[bytes]]) -> str:
    needs = "; ".join(f"{name} for {closed[name][0].decode(errors='backslashreplace')}" for name in missing[:10])
    return printable(
        f"this replica does not start, because stored objects need encryption keys that it lacks: {needs}. Nothing was "
        "changed. Start it with an --encryption-provider-config that has these providers and keys, with their former "
        f"secrets. Only if they are lost for good, add --lost-encryption-keys={','.join(missing[:10])}; lists then "
        "name the unreadable objects, so that you can delete them"
    )


class KeyCheck:
    """The check of one replica. ``kv`` is the store without decryption, and ``lost`` are key names from the owner."""

    def __init__(self, kv: KVStore, encryption: Encryption, lost: Collection[str], clock: Clock) -> None:
        self._kv = kv
        self._encryption = encryption
        self._lost = lost
        self._clock = clock
        self._checking: asyncio.Task[str] | None = None
        #: The record that this replica has still to write.
        self._unsaved: _Record | None = None
        self.passed = asyncio.Event()
        #: The names of the keys that stored values need, but that the owner has given up.
        self.lost: Sequence[str] = ()

    async def run(self) -> None:
        """Check the keys as soon as the store answers, and keep the record. Raises ConfigError if the check fails."""
        while not self.passed.is_set():
            try:
                if refusal := await self._shared_check():
                    raise ConfigError(refusal)
            except StatusError as error:
                log.debug("event=keys_not_checked reason=%r", error.message)
                await self._clock.sleep(_RETRY_S)
        while self._unsaved is not None or self._encryption.fingerprints():
            try:
                await self._keep_record()
            except StatusError as error:  # a full store must not stop the replica
                log.info("event=keys_not_recorded reason=%r", error.message)
            await self._clock.sleep(_LOOK_S)

    async def before_write(self) -> None:
        """Return if the check has passed. Raises ApiError if it has failed, or if the store does not answer."""
        with kv_errors():
            if not self.passed.is_set() and (refusal := await self._shared_check()):
                raise UnavailableError(Code.UNAVAILABLE, refusal, reason="ServiceUnavailable")

    async def _shared_check(self) -> str:
        if self._checking is None or self._checking.done():
            self._checking = shared_task(self._check())
        return await shielded(self._checking)

    async def _check(self) -> str:
        """Return why this replica must not start; empty if it may."""
        record, closed = await self._record(), await self._closed_values()
        missing = [name for name in _missing_keys(record, closed, self._encryption) if name not in self._lost]
        if missing and not record.allows_unreadable:
            return _refusal(missing, closed)
        if plain := [resource for resource in record.resources if not self._encryption.has_rule_for(resource)]:
            return printable(
                f"this replica does not start, because it would store {', '.join(plain)} unencrypted, which this "
                "cluster encrypts. Start it with the cluster's --encryption-provider-config. To turn encryption off on "
                "purpose, first start all replicas with a file that has identity as the first provider for them"
            )
        self.lost = sorted(name for name in closed if record.allows_unreadable or name in (*record.lost, *self._lost))
        own = _Record(self._encryption.fingerprints() or _Record().keys, self._encryption.resources(), tuple(self.lost))
        self._unsaved = None if own == record else own
        self.passed.set()
        return ""

    async def _keep_record(self) -> None:
        if self._unsaved is None and (await self._record(serializable=True)).allows_unreadable:
            await self._check()
        if self._unsaved is not None:
            said = {name: value for name, value in asdict(self._unsaved).items() if name != "allows_unreadable"}
            await self._kv.put(etcd.PutRequest(key=_RECORD_KEY, value=json.dumps(said).encode()))
            self._unsaved = None

    async def _record(self, *, serializable: bool = False) -> _Record:
        found = (await self._kv.range(etcd.RangeRequest(key=_RECORD_KEY, serializable=serializable))).kvs
        return _Record.read(found[0].value) if found else _Record()

    async def _closed_values(self) -> dict[str, list[bytes]]:
        """Try a few values of each resource and key name. Return the store's keys of those that cannot be read."""
        closed, tried = defaultdict[str, list[bytes]](list), Counter[object]()
        has_keys = bool(self._encryption.fingerprints())
        async for page in self._pages():
            for kv in page:
                if not has_keys and not is_sealed(kv.value):
                    continue
                if (resource := resource_at(kv.key)) is not None or kv.key.startswith(OWN_KEYS):
                    name = key_name_of(kv.value)
                    tried[resource, name] += 1
                    if tried[resource, name] <= _SAMPLES_EACH and not self._opens(kv.key, kv.value):
                        closed[name].append(kv.key)
        return closed

    async def _pages(self) -> AsyncIterator[Sequence[KeyValue]]:
        """Yield all values that may be encrypted."""
        turns = CooperativeLoop(self._clock)
        for start in (REGISTRY.encode(), *OWN_KEYS):
            request = etcd.RangeRequest(key=start, range_end=prefix_end(start), limit=LIST_PAGE_MAX, serializable=True)
            while (page := await self._kv.range(request)).more:
                yield page.kvs
                request.key = page.kvs[-1].key + b"\0"
                await turns.give()
            yield page.kvs

    def _opens(self, key: bytes, value: bytes) -> bool:
        try:
            self._encryption.open(key, value)
        except ClosedError:
            return False
        return True
