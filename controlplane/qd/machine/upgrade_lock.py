"""The lock of release 0.7.0, for the programs that import it. Commands use ``maintenance_lock``, and the two exclude
each other.

The lock is a key in the store. A command that ends removes the key. If the command dies, the key's lease removes it a
minute later. The same machine may take the lock again, because its folder's lock allows only one command at a time.
"""

from __future__ import annotations

import json
from typing import Any, Final, Protocol

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.rand import Rand
from controlplane.client.etcd_client import Outcome
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.tokens import done, new_lease

__all__ = ["TTL_S", "UpgradeLock"]

KEY: Final = b"/quarterdeck/upgrade"
#: Longer than the cluster is without a leader during an election.
TTL_S: Final = 60
_RENEW_S: Final = 10.0


class LockKeys(Protocol):
    """The methods of an etcd client that this module needs."""

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None: ...
    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]: ...
    async def lease_revoke(self, lease: int) -> Outcome[Any]: ...
    async def lease_keep_alive(self, lease: int) -> rpc_pb2.LeaseKeepAliveResponse: ...
    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[Any]: ...


class UpgradeLock:
    """The upgrade lock, as used by one machine. Every method raises ApiError if the store does not carry out the
    request."""

    def __init__(self, client: LockKeys, machine: str, *, clock: Clock, rand: Rand) -> None:
        self._client = client
        self._machine = machine
        self._clock = clock
        self._lease = new_lease(rand)

    async def take(self) -> str | None:
        """Take the lock for this machine. Return None if that succeeded, otherwise the name of the machine that holds
        the lock."""
        found = await self._client.get(KEY)
        if found is not None and (other := _machine_in(found.value)) != self._machine:
            return other
        done(await self._client.lease_grant(self._lease, TTL_S))
        put = rpc_pb2.PutRequest(key=KEY, value=json.dumps({"machine": self._machine}).encode(), lease=self._lease)
        request = rpc_pb2.TxnRequest(
            compare=[
                rpc_pb2.Compare(
                    key=KEY,
                    target=rpc_pb2.Compare.MOD,
                    result=rpc_pb2.Compare.EQUAL,
                    mod_revision=found.mod_revision if found else 0,
                )
            ],
            success=[rpc_pb2.RequestOp(request_put=put)],
        )
        if done(await self._client.txn(request)).response.succeeded:
            return None
        return await self.holder() or "another machine"

    async def holder(self) -> str | None:
        """Return the name of the machine that holds the lock, or None."""
        found = await self._client.get(KEY)
        return _machine_in(found.value) if found is not None else None

    async def keep(self) -> None:
        """Renew the lock until cancelled. Without a leader it cannot be renewed, but then it does not expire either."""
        while True:
            await self._clock.sleep(_RENEW_S)
            try:
                await self._client.lease_keep_alive(self._lease)
            except StatusError:
                continue

    async def give_back(self) -> None:
        """Release the lock."""
        done(await self._client.lease_revoke(self._lease))


def _machine_in(value: bytes) -> str:
    """Return the machine's name from the value of the key. Any user of the etcd API can write an invalid value."""
    try:
        return str(parse_json(value)["machine"])
    except ValueError, TypeError, KeyError:
        return "somebody unknown"
