"""A KVStore that encrypts values before they go to the store behind it. The resource API reads and writes through it.

A value that no key can decrypt is replaced by :func:`~controlplane.api.stored.storage.closed_value`. So only this one
object is unreadable, and its reader learns why.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING

from controlplane.api.stored.storage import ClosedError, closed_value, is_closed
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively, in_steps
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.kv import KVStore, PatientCaller

if TYPE_CHECKING:  # a manager does not need cryptography, which takes 7 MB
    from controlplane.api.stored.encryption_at_rest import Encryption

__all__ = ["EncryptedStore", "open_values"]

#: Opening the values of an event takes as long as handling this many bytes of an object.
_EVENT_BYTES = 64


def open_values(encryption: Encryption, kvs: Iterable[KeyValue]) -> bool:
    """Replace encrypted values by their plain values, in place. Returns whether any value has changed."""
    changed = False
    for kv in kvs:
        if kv.value:  # there is no value if only keys were requested
            stored = kv.value
            try:
                plain = encryption.open(kv.key, stored).value
            except ClosedError as error:
                plain = closed_value(str(error))
            if plain is not stored:
                kv.value = plain
                changed = True
    return changed


class EncryptedStore:
    """A :class:`~controlplane.store.kv.KVStore` that encrypts and decrypts the values of ``inner``."""

    def __init__(self, inner: KVStore, encryption: Encryption) -> None:
        self._inner = inner
        self._encryption = encryption
        self.remembers_failed_transactions = inner.remembers_failed_transactions
        # These calls carry no values.
        self.compact = inner.compact
        self.lease_grant, self.lease_revoke = inner.lease_grant, inner.lease_revoke
        self.lease_keep_alive, self.lease_time_to_live = inner.lease_keep_alive, inner.lease_time_to_live

    @property
    def revision(self) -> int:
        return self._inner.revision

    async def is_stale(self, key: bytes) -> bool:
        """Whether the value at a key is encrypted with another key or provider than new values are."""
        found = (await self._inner.range(e.RangeRequest(key=key, serializable=True))).kvs
        try:
            return bool(found) and self._encryption.open(key, found[0].value).stale
        except ClosedError:
            return False

    async def range(self, request: e.RangeRequest, *, timeout_ms: int | None = None) -> e.RangeResponse:
        response = await self._inner.range(request, timeout_ms=timeout_ms)
        turns = CooperativeLoop(SystemClock())
        for number, kv in enumerate(response.kvs):
            if number:  # decryption takes up to 7 ms per megabyte, but a get must not wait for background work
                await turns.give()
            open_values(self._encryption, [kv])
        return response

    async def put(
        self, request: e.PutRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.PutResponse:
        sealed = e.PutRequest()
        sealed.CopyFrom(request)
        self._seal(sealed)
        response = await self._inner.put(sealed, request_id=request_id, timeout_ms=timeout_ms)
        if response.HasField("prev_kv"):
            open_values(self._encryption, [response.prev_kv])
        return response

    async def delete_range(
        self, request: e.DeleteRangeRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.DeleteRangeResponse:
        response = await self._inner.delete_range(request, request_id=request_id, timeout_ms=timeout_ms)
        open_values(self._encryption, response.prev_kvs)
        return response

    async def txn(
        self,
        request: e.TxnRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        first_attempt_index: int = 0,
        patient: PatientCaller | None = None,
    ) -> e.TxnResponse:
        sealed = e.TxnRequest()
        sealed.CopyFrom(request)
        self._seal_all(sealed)
        response = await self._inner.txn(
            sealed,
            request_id=request_id,
            timeout_ms=timeout_ms,
            first_attempt_index=first_attempt_index,
            patient=patient,
        )
        self._open_all(response)
        return response

    @asynccontextmanager
    async def watch(self, request: e.WatchCreateRequest) -> AsyncIterator[AsyncIterator[e.WatchResponse]]:
        async with self._inner.watch(request) as responses, aclosing(self._opened(responses)) as opened:
            yield opened

    async def _opened(self, responses: AsyncIterator[e.WatchResponse]) -> AsyncGenerator[e.WatchResponse]:
        async for response in responses:
            opened = e.WatchResponse()
            opened.CopyFrom(response)  # other watches get the same response object
            values = (kv for event in in_steps(opened.events) for kv in (event.kv, event.prev_kv))
            size_bytes = _EVENT_BYTES * len(opened.events)
            yield opened if await call_cooperatively(size_bytes, open_values, self._encryption, values) else response

    def _seal(self, put: e.PutRequest) -> None:
        if is_closed(put.value):  # a caller that copies values unchanged would destroy the original
            text = f"the value for {put.key!r} could not be decrypted, so it cannot be written back"
            raise StatusError(Code.FAILED_PRECONDITION, text)
        if not put.ignore_value:
            put.value = self._encryption.seal(put.key, put.value)

    def _seal_all(self, request: e.TxnRequest) -> None:
        for op in (*request.success, *request.failure):
            if op.HasField("request_put"):
                self._seal(op.request_put)
            elif op.HasField("request_txn"):
                self._seal_all(op.request_txn)

    def _open_all(self, response: e.TxnResponse) -> None:
        for answer in response.responses:
            match answer.WhichOneof("response"):
                case "response_range":
                    open_values(self._encryption, answer.response_range.kvs)
                case "response_txn":
                    self._open_all(answer.response_txn)
                case "response_put" if answer.response_put.HasField("prev_kv"):
                    open_values(self._encryption, [answer.response_put.prev_kv])
                case "response_delete_range":
                    open_values(self._encryption, answer.response_delete_range.prev_kvs)
