"""Read and write objects in a KVStore. Each write is one transaction with comparisons.

A write compares the mod revision of every key that it depends on, and the fence if there is one. A failed comparison is
a result (:class:`Stale`), not an error.

A write may need several attempts. Each attempt has its own request id, derived from the client's. A retry of the whole
write uses the same ids, so an attempt that was already committed is not repeated, but returns its first answer.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.registry import Kind
from controlplane.api.stored import places, storage, versions
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.api.stored.unreadable import read_listed
from controlplane.api.stored.versions import Stored
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.limits import TXN_OPS_MAX
from controlplane.base.rand import Rand, SystemRand
from controlplane.kube.errors import (
    ApiError,
    ErrorSubject,
    ExpiredError,
    FencedError,
    NotFoundError,
    UnavailableError,
    bad_request,
)
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.errors import no_space
from controlplane.store.kv import KVStore, PatientCaller

__all__ = [
    "Committed",
    "ObjectStore",
    "Stale",
    "Stored",
    "attempt_id",
    "delete_op",
    "kv_errors",
    "put_op",
    "read_keys",
    "read_or_skip",
]

_MOD: Final = etcd.Compare.MOD
_EQUAL: Final = etcd.Compare.EQUAL


@dataclass(frozen=True, slots=True)
class Committed:
    """The transaction was committed at ``revision``."""

    revision: int


@dataclass(frozen=True, slots=True)
class Stale:
    """A comparison failed, and nothing was written. ``found`` has the actual mod revisions (0: no such key).
    ``revision`` is the revision of the store at that time."""

    found: Mapping[bytes, int]
    revision: int = field(default=0, compare=False)


class ObjectStore:
    """Reads and writes the objects of the resource API in a KVStore."""

    def __init__(self, kv: KVStore, rand: Rand | None = None) -> None:
        self.kv = kv
        self.converter = Converter(rand or SystemRand())
        #: Is awaited before each commit, and may refuse it with ApiError.
        self.before_write: Callable[[], Awaitable[None]] | None = None

    async def is_stale(self, key: bytes) -> bool:
        """Whether a value must be written again although it does not change, because new values use another encryption
        key."""
        with kv_errors():
            return isinstance(self.kv, EncryptedStore) and await self.kv.is_stale(key)

    async def get(
        self, kind: Kind, namespace: str, name: str, *, serializable: bool = False, revision: int = 0
    ) -> Stored | None:
        """Read one object; None if there is none. ``revision`` 0 means the newest. Raises UnreadableError."""
        found, read_revision = await self.find(kind, namespace, name, serializable=serializable, revision=revision)
        if found is None:
            return None
        (converted,) = (found,) if kind.conversion is None else await self.converter.for_reading(kind, [found])
        shared = await call_cooperatively(len(converted.value), versions.read, kind, converted)
        content, value = (shared.content, shared.value) if converted is found else (shared.raw, found.value)
        return Stored(
            kind,
            shared.key,
            content,
            shared.mod_revision,
            value,
            shared.encodings,
            read_revision,
            found.create_revision,
        )

    async def stored_version(self, kind: Kind, namespace: str, name: str) -> str:
        """The apiVersion in which a custom object is stored. For a missing object, the kind's storage version."""
        found, _ = await self.find(kind, namespace, name)
        version = "" if found is None else storage.version_in(found.value)
        return version or kind.stored_version

    async def find(
        self, kind: Kind, namespace: str, name: str, *, serializable: bool = False, revision: int = 0
    ) -> tuple[KeyValue | None, int]:
        """The stored value at an object's key, whether it is a valid object or not, and the revision of the store at
        that time."""
        key = storage.storage_key(kind, namespace, name)
        with kv_errors():
            response = await self.kv.range(etcd.RangeRequest(key=key, serializable=serializable, revision=revision))
            if response.kvs:
                return response.kvs[0], response.header.revision
            if not kind.old_prefix:
                return None, response.header.revision
            return await places.find_at_both(
                self.kv, kind, namespace, name, revision=revision, serializable=serializable
            )

    async def new_key(
        self, kind: Kind, namespace: str, name: str, *, serializable: bool = False
    ) -> tuple[bytes, dict[bytes, int]]:
        """The key for a new object, and the value to pass to :meth:`commit` as ``unless_changed`` with it."""
        with kv_errors():
            return await places.new_key(self.kv, kind, namespace, name, serializable=serializable)

    async def require(self, kind: Kind, namespace: str, name: str, *, serializable: bool = False) -> Stored:
        """Read one object, and raise an error if there is none.

        Raises:
            NotFoundError: there is no such object.
            UnreadableError: the stored value is no valid object.
            ApiError: BadRequest: the name is missing, or the namespace of a namespaced kind.
        """
        if not name:
            raise bad_request("name: Required value: give the name of the object")
        if kind.namespaced and not namespace:
            raise bad_request(f"namespace: Required value: {kind.resource} are namespaced")
        stored = await self.get(kind, namespace, name, serializable=serializable)
        if stored is None:
            text, subject = f'{kind.qualified} "{name}" not found', ErrorSubject(kind.resource, name, kind.group)
            raise NotFoundError(Code.NOT_FOUND, text, reason="NotFound", subject=subject)
        return stored

    async def commit(
        self,
        compare: Mapping[bytes, int],
        ops: Sequence[etcd.RequestOp],
        *,
        request_id: bytes = b"",
        first_attempt_index: int = 0,
        fence: api_pb2.Fence | None = None,
        unless_changed: Mapping[bytes, int] | None = None,
        patient: PatientCaller | None = None,
    ) -> Committed | Stale:
        """Execute ``ops`` in one transaction if every key in ``compare`` and ``unless_changed`` has the given mod
        revision (0: does not exist). A :class:`Stale` result reports only the keys of ``compare``.

        Raises:
            FencedError: the fence's key has another mod revision.
            UnavailableError: the transaction was not executed. With ``unknown_outcome``, it may have been.
        """
        if self.before_write is not None:
            await self.before_write()
        fences = fence_revisions(fence)
        expected = {**compare, **fences}
        # A retry may get the result of an attempt that another release made. So all releases read the same keys on
        # failure.
        compared = {**expected, **(unless_changed or {})}
        request = etcd.TxnRequest(success=ops)
        for key, revision in compared.items():  # in place, because protobuf would copy each message that is assigned
            request.compare.add(key=key, target=_MOD, result=_EQUAL, mod_revision=revision)
        for key in expected:
            read = request.failure.add().request_range
            read.key, read.keys_only = key, True
        with kv_errors():
            response = await self.kv.txn(
                request, request_id=request_id, first_attempt_index=first_attempt_index, patient=patient
            )
        if response.succeeded:
            return Committed(response.header.revision)
        found: dict[bytes, int] = {}
        # The reply may come from an earlier attempt, or from a query about it, which compared more or fewer keys.
        for key, answer in zip(expected, response.responses, strict=False):
            kvs = answer.response_range.kvs
            found[key] = kvs[0].mod_revision if kvs else 0
        if fence is not None and any(found.get(key, revision) != revision for key, revision in fences.items()):
            raise fenced(fence)
        return Stale(found, response.header.revision)


async def read_keys(
    kv: KVStore, keys: Sequence[bytes], *, serializable: bool, revision: int = 0
) -> AsyncIterator[KeyValue]:
    """Read many keys in few transactions, and yield the values that exist. ``revision`` 0 means the newest."""
    for start in range(0, len(keys), TXN_OPS_MAX):
        request = etcd.TxnRequest()
        for key in keys[start : start + TXN_OPS_MAX]:
            request.success.add(request_range=etcd.RangeRequest(key=key, revision=revision, serializable=serializable))
        with kv_errors():
            response = await kv.txn(request)
        for found in [found for answer in response.responses for found in answer.response_range.kvs]:
            yield found


def read_or_skip(kind: Kind, kv: KeyValue) -> bytes | None:
    """Read a value as ``storage.read`` does, but return None if it is no valid object."""
    item = read_listed(kind, kv)
    return item.raw if isinstance(item, Stored) else None


def mod_compare(key: bytes, revision: int) -> etcd.Compare:
    """The comparison ``mod_revision(key) == revision``; 0 means that the key does not exist."""
    return etcd.Compare(key=key, target=_MOD, result=_EQUAL, mod_revision=revision)


def put_op(key: bytes, value: bytes) -> etcd.RequestOp:
    op = etcd.RequestOp()
    put = op.request_put
    put.key, put.value = key, value
    return op


def delete_op(key: bytes) -> etcd.RequestOp:
    return etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=key))


def fence_revisions(fence: api_pb2.Fence | None) -> dict[bytes, int]:
    """The keys that a fence compares, with their expected mod revisions."""
    revisions: dict[bytes, int] = {}
    while fence is not None and fence.key:
        revisions[fence.key] = fence.mod_revision
        fence = fence.also if fence.HasField("also") else None
    return revisions


def fenced(fence: api_pb2.Fence) -> FencedError:
    """The error for a writer whose fence no longer matches."""
    expected = ", ".join(
        f"{key.decode(errors='replace')} at revision {revision}" for key, revision in fence_revisions(fence).items()
    )
    return FencedError(
        Code.FAILED_PRECONDITION,
        f"the writer is fenced off: it expects {expected}, but the leader has changed",
        reason="Fenced",
    )


def attempt_id(request_id: bytes, attempt: int, what: bytes = b"") -> bytes:
    """The request id of one attempt of a write. An empty id stays empty, and the store picks one.

    ``what`` describes the write. If a client uses the same id for another write, the attempt ids differ, so that it
    does not get the answer of the first write.
    """
    if not request_id or (attempt == 0 and not what):
        return request_id
    return hashlib.sha256(request_id + attempt.to_bytes(4, "big") + what).digest()[:16]


class kv_errors:  # noqa: N801 - used like a function, as ``contextlib.suppress`` is
    """A context that translates errors of the store into errors of the resource API. Every read and write uses it, and
    a generator would be slower."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, StatusError) and not isinstance(error, ApiError):
            raise _translated(error) from error


def _translated(error: StatusError) -> ApiError:
    unknown = error.unknown_outcome
    if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
        return UnavailableError(error.code, error.message, reason="ServiceUnavailable", unknown_outcome=unknown)
    if error.code is Code.OUT_OF_RANGE:
        return ExpiredError(error.code, error.message, reason="Expired")
    # Clients repeat a request after TooManyRequests, which does not help if the store is full.
    is_overload = error.code is Code.RESOURCE_EXHAUSTED and error.message != no_space().message
    reason = "TooManyRequests" if is_overload else "InternalError"
    return ApiError(error.code, error.message, reason=reason, unknown_outcome=unknown)
