"""FakeApi: a client of the real API server, which runs in the test's event loop on a store in memory.

Only Raft is fake. Requests get the defaults, validation, finalizers, selectors, watches and fences of a real cluster.
The cluster begins empty, so objects need neither a Namespace nor a ServiceAccount.

A test arranges and inspects objects directly in the store: ``put``, ``remove``, ``peek`` and ``all``. It causes faults
with ``fail_next``, ``expire_watches`` and ``begin_term``.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from controlplane.api.kind import Kind
from controlplane.api.registry import built_in, kind_of, kind_of_resource
from controlplane.api.server import ApiServer
from controlplane.api.stored import storage, versions
from controlplane.api.stored.places import LAYOUT_KEY, MOVED
from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.inprocess import InProcessClient
from controlplane.client.interface import ApiError, ListResult, UnavailableError, WatchEvent
from controlplane.etcd.kv import LocalKV
from controlplane.kube.encoding.originals import copy_of
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import ObjT
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft

__all__ = ["FakeApi"]

#: These admission plugins rely on the bootstrap or on controllers, which most tests do not run.
_DISABLED_PLUGINS = ("NamespaceLifecycle", "ServiceAccount", "TaintNodesByCondition")


class FakeApi(InProcessClient):
    """A client and its cluster of one replica.

    Attributes:
        writes: the verb, kind and key of each write that was sent to the server, even if the server refused it.
    """

    def __init__(self, clock: ManualClock | None = None) -> None:
        self.clock = clock or ManualClock()
        self.writes: list[tuple[str, str, str]] = []
        self._faults: dict[str, deque[ApiError]] = defaultdict(deque)
        self._store = Store()
        self._raft = FakeRaft(self._store)
        rand = SeededRand("api")
        kv = LocalKV(self._raft, self._store, clock=self.clock, rand=rand)
        server = ApiServer(kv, clock=self.clock, rand=rand, disabled_plugins=_DISABLED_PLUGINS)
        super().__init__(server, clock=self.clock, rand=rand)
        self._put_key(LAYOUT_KEY, MOVED)

    # -- direct access to the store ----------------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        return self._store.revision

    def put(self, obj: ObjT) -> ObjT:
        """Create or replace an object with its status, and return it as stored. It gets the defaults of its kind and
        the metadata that it lacks, but passes neither admission nor validation."""
        kind = built_in(obj.api_version, obj.kind) if isinstance(obj, api_pb2.Unstructured) else kind_of(obj)
        new = kind.from_wire(copy_of(obj))
        meta = new.metadata
        key = storage.storage_key(kind, meta.namespace, meta.name)
        if old := self._read(kind, key):
            meta.uid = old[0].metadata.uid
        else:
            self._complete(kind, new)
        kind.default(new)
        value, _ = storage.encode(kind, new)
        self._put_key(key, value)
        return self._read(kind, key)[0]

    def remove(self, kind: type[ObjT], name: str, namespace: str = "") -> None:
        """Delete an object at once, regardless of finalizers and grace period, as a node does with a stopped pod."""
        assert self.peek(kind, name, namespace) is not None, f"{_kind(kind).kind} {name} does not exist"
        key = storage.storage_key(_kind(kind), namespace, name)
        self._raft.commit(Command(delete_range=etcd.DeleteRangeRequest(key=key)))

    def peek(self, kind: type[ObjT], name: str, namespace: str = "") -> ObjT | None:
        """The stored object, or None."""
        found = self._read(_kind(kind), storage.storage_key(_kind(kind), namespace, name))
        return found[0] if found else None

    def all(self, kind: type[ObjT]) -> list[ObjT]:
        """Every stored object of a kind, by key."""
        prefix = storage.prefix_of(_kind(kind))
        return self._read(_kind(kind), prefix, storage.prefix_end(prefix))

    def _complete(self, kind: Kind, new: Any) -> None:
        meta = new.metadata
        meta.uid = meta.uid or f"uid-{self.revision}"
        if kind.has_generation:
            meta.generation = meta.generation or 1
        if not meta.HasField("creationTimestamp"):
            meta.creationTimestamp.seconds = self.clock.wall_ms() // 1000
        if isinstance(new, Pod) and not new.status.phase:
            new.status.phase = "Pending"
        if isinstance(new, Namespace) and not new.spec.finalizers:
            new.spec.finalizers.append("kubernetes")

    def _read(self, kind: Kind, key: bytes, range_end: bytes = b"") -> list[Any]:
        found = self._store.range(etcd.RangeRequest(key=key, range_end=range_end)).kvs
        return [kind.to_wire(versions.read(kind, one).message()) for one in found]

    def _put_key(self, key: bytes, value: bytes) -> None:
        self._raft.commit(Command(put=etcd.PutRequest(key=key, value=value)))

    # -- faults ------------------------------------------------------------------------------------------------------

    def begin_term(self) -> api_pb2.Fence:
        """Write the leader key, and return the new fence. From now on, the store refuses all earlier fences."""
        self._put_key(LEADER_KEY, b"r1")
        return api_pb2.Fence(key=LEADER_KEY, mod_revision=self.revision)

    def expire_watches(self) -> None:
        """Compact the history. Each open watch breaks instead of its next event, and cannot resume."""
        self._put_key(b"/unwatched", b"")
        self._put_key(b"/unwatched", b"")  # a watch can resume at the compacted revision, but not before
        self._raft.commit(Command(compact=etcd.CompactionRequest(revision=self.revision)))

    def fail_next(self, verb: str, error: ApiError, times: int = 1) -> None:
        """Make the next calls of ``verb`` fail (get, list, create, update, update_status, patch, delete, bind). They
        do not reach the server, and the client does not retry them."""
        self._faults[verb].extend([error] * times)

    async def _begin(self, verb: str) -> None:
        await asyncio.sleep(0)
        if self._faults[verb]:
            raise self._faults[verb].popleft()

    async def _begin_write(self, verb: str, kind: str, namespace: str, name: str) -> None:
        await self._begin(verb)
        self.writes.append((verb, kind, f"{namespace}/{name}" if namespace else name))

    async def _begin_write_of(self, verb: str, obj: Any) -> None:
        kind = obj.kind if isinstance(obj, api_pb2.Unstructured) else info_of(type(obj)).kind
        await self._begin_write(verb, kind, obj.metadata.namespace, obj.metadata.name)

    # -- the client's methods, with faults ---------------------------------------------------------------------------

    async def get(self, kind: type[ObjT], name: str, **options: Any) -> ObjT:
        await self._begin("get")
        return await super().get(kind, name, **options)

    async def list(self, kind: type[ObjT], **options: Any) -> ListResult[ObjT]:
        await self._begin("list")
        return await super().list(kind, **options)

    async def create(self, obj: ObjT, **options: Any) -> ObjT:
        await self._begin_write_of("create", obj)
        return await super().create(obj, **options)

    async def update(self, obj: ObjT, **options: Any) -> ObjT:
        await self._begin_write_of("update", obj)
        return await super().update(obj, **options)

    async def update_status(self, obj: ObjT, **options: Any) -> ObjT:
        await self._begin_write_of("update_status", obj)
        return await super().update_status(obj, **options)

    async def patch(self, kind: type[ObjT], name: str, patch: object, *, namespace: str = "", **options: Any) -> ObjT:
        await self._begin_write("patch", info_of(kind).kind, namespace, name)
        return await super().patch(kind, name, patch, namespace=namespace, **options)

    async def delete(self, kind: type[ObjT], name: str, *, namespace: str = "", **options: Any) -> ObjT:
        await self._begin_write("delete", info_of(kind).kind, namespace, name)
        return await super().delete(kind, name, namespace=namespace, **options)

    async def evict(self, name: str, *, namespace: str, **options: Any) -> Pod:
        await self._begin_write("delete", "Pod", namespace, name)
        return await super().evict(name, namespace=namespace, **options)

    async def bind(self, bindings: Sequence[api_pb2.Binding], **options: Any) -> Sequence[api_pb2.BindResult]:
        await self._begin("bind")
        self.writes.extend(("bind", "Pod", f"{one.namespace}/{one.name}") for one in bindings)
        return await super().bind(bindings, **options)

    @asynccontextmanager
    async def watch(self, kind: type[ObjT], **options: Any) -> AsyncIterator[AsyncIterator[WatchEvent[ObjT]]]:
        async with super().watch(kind, **options) as events:
            yield self._until_compaction(events, self._store.compact_revision)

    async def _until_compaction[T](self, events: AsyncIterator[T], compact_revision: int) -> AsyncIterator[T]:
        async for event in events:
            if self._store.compact_revision != compact_revision:
                raise UnavailableError(Code.UNAVAILABLE, "the test has broken the watch")
            yield event


def _kind(kind: Any) -> Kind:
    return kind_of_resource(info_of(kind).resource)
