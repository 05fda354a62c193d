"""An in-memory cache of roles and bindings, refreshed on demand.

There is no background task and no watch, because a watch does not show how far this replica lags. A refresh reads only
the objects that have changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.access.default_roles import DEFAULTS
from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.rules.rbac import OPEN_BINDING, Binding, RbacPolicy, RbacRole, parse_binding, parse_role
from controlplane.api.stored import storage
from controlplane.api.stored.objects import ObjectStore, delete_op, kv_errors, put_op, read_or_skip
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import AlreadyExistsError, ApiError
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.key_classes import HOLES_CLOSED, ROLES_KEY
from controlplane.store.kv import KVStore

__all__ = ["AGE_S_MAX", "Permissions", "end_open_access", "make_default_roles"]

_log = logging.getLogger("quarterdeck.api")

#: Maximum age of the cached permissions that can allow a request.
AGE_S_MAX: Final = 1.0
#: Maximum number of values read in one transaction.
_READ_AT_ONCE: Final = 64

_ROLES: Final = ("roles", "clusterroles")
_BINDINGS: Final = ("rolebindings", "clusterrolebindings")


async def make_default_roles(calls: ResourceCalls, store: ObjectStore) -> None:
    """Create the missing default roles and bindings. The leader calls this."""
    kinds = ServedKinds()
    ranges = [etcd.RangeRequest(key=_key_of(manifest, kinds), keys_only=True) for manifest in DEFAULTS]
    there, _ = await _read_all(store.kv, ranges)

    async def make(manifest: Mapping[str, Any]) -> None:
        message = decode(manifest, kinds.of_manifest).message
        try:
            await calls.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=message)))
        except ApiError as error:
            if error.code is Code.PERMISSION_DENIED:  # a quota refuses the role; the next leader tries again
                _log.warning("event=default_role_refused name=%s reason=%r", message.metadata.name, error.message)
            elif not isinstance(error, AlreadyExistsError):
                raise

    # Create them concurrently, because each write waits for the disk.
    await asyncio.gather(*(make(one) for one, found in zip(DEFAULTS, there, strict=True) if not found))


def _key_of(manifest: Mapping[str, Any], kinds: ServedKinds) -> bytes:
    kind, metadata = kinds.of_manifest(manifest["apiVersion"], manifest["kind"]), manifest["metadata"]
    return storage.storage_key(kind, metadata.get("namespace", ""), metadata["name"])


async def end_open_access(store: ObjectStore) -> None:
    """Make replicas of 0.9.0 refuse users without a role, too. The leader calls this. Raises ApiError.

    Invariant: this deletes only ``OPEN_BINDING``, which grants nothing here. The log keeps its role and subjects.
    """
    kind = kind_of_resource("clusterrolebindings")
    keys = (storage.storage_key(kind, "", OPEN_BINDING), ROLES_KEY)
    (bindings, marks), _ = await _read_all(store.kv, [etcd.RangeRequest(key=key) for key in keys])
    if bindings or [one.value for one in marks] != [HOLES_CLOSED]:
        await store.commit({}, [delete_op(keys[0]), put_op(ROLES_KEY, HOLES_CLOSED)])
    for binding in bindings:
        _log.warning("event=open_binding_deleted binding=%r", _parsed(kind, binding))


async def _read_all(kv: KVStore, ranges: list[etcd.RangeRequest]) -> tuple[list[list[KeyValue]], int]:
    """Read all ranges at one revision. Return their contents and the revision. Raises ApiError."""
    request = etcd.TxnRequest(success=[etcd.RequestOp(request_range=one) for one in ranges])
    with kv_errors():
        answer = await kv.txn(request)
    return [list(one.response_range.kvs) for one in answer.responses], answer.header.revision


class Permissions:
    """The cached roles and bindings of the cluster. With ``always_allow``, no user needs a role."""

    def __init__(self, kv: KVStore, clock: Clock, *, always_allow: bool = False) -> None:
        self.always_allow = always_allow
        self._kv = kv
        self._clock = clock
        self._kinds = [kind_of_resource(name) for name in (*_ROLES, *_BINDINGS)]
        #: Key -> mod revision and parsed object. None stands for an object that cannot be read; it grants nothing.
        self._known: dict[bytes, tuple[int, RbacRole | Binding | None]] = {}
        self.policy = RbacPolicy()
        #: Start of the last read with a quorum, and of the last read of any kind (monotonic seconds).
        self.proven_s = self.read_s = float("-inf")
        #: Store revision at the last read.
        self._revision = 0
        self._reading: dict[bool, asyncio.Task[None]] = {}

    def why(self, user: UserInfo, attributes: Attributes) -> str:
        """Return why the cached roles allow this, or an empty string."""
        return "every user may do everything" if self.always_allow else self.policy.why(user, attributes)

    async def ensure_recent(self, *, local: bool) -> None:
        """Refresh the cache if it is too old. Without ``local``, only a read with a quorum counts."""
        if self._clock.monotonic() - (self.read_s if local else self.proven_s) > AGE_S_MAX:
            await self.refresh(local=local)

    async def refresh(self, *, local: bool = False, anew: bool = False) -> None:
        """Read the roles and bindings that have changed. With ``local``, read from this replica's own store.

        Concurrent callers share a read. With ``anew``, the caller does not share a read that began before the call.

        Raises:
            ApiError: the store does not answer.
        """
        running = self._reading.get(local)
        if running is not None and anew:
            await asyncio.wait({running})
            running = self._reading.get(local)
        if running is None:
            running = self._reading[local] = asyncio.get_running_loop().create_task(self._read(local))
            running.add_done_callback(lambda _: self._reading.pop(local))
        await asyncio.wait({running})  # cancelling this caller does not cancel the read, because others may wait for it
        running.result()

    async def _read(self, local: bool) -> None:
        begun_s, known = self._clock.monotonic(), self._known
        ranges = [
            etcd.RangeRequest(key=prefix, range_end=storage.prefix_end(prefix), keys_only=True, serializable=local)
            for prefix in map(storage.prefix_of, self._kinds)
        ]
        found, revision = await _read_all(self._kv, ranges)
        restored = revision - self._revision >= RESTORE_REVISIONS
        if restored:  # the store was restored from a backup, so other objects may have the same revisions
            self._known = known = {}
        self._revision = max(self._revision, revision)
        revisions = [
            (kind, kv.key, kv.mod_revision) for kind, kvs in zip(self._kinds, found, strict=True) for kv in kvs
        ]
        if restored or len(revisions) != len(known) or any(known.get(key, (0,))[0] != at for _, key, at in revisions):
            now = await self._changed(revisions, known, local)
            if self._known is not known:  # a concurrent read finished first and may have newer data
                return await self._read(local)
            said = [one for _, one in now.values()]
            self._known = now
            self.policy = RbacPolicy(
                [one for one in said if isinstance(one, RbacRole)], [one for one in said if isinstance(one, Binding)]
            )
        self.read_s = max(self.read_s, begun_s)
        if not local:
            self.proven_s = max(self.proven_s, begun_s)
        return None

    async def _changed(
        self,
        revisions: list[tuple[Kind, bytes, int]],
        known: Mapping[bytes, tuple[int, RbacRole | Binding | None]],
        local: bool,
    ) -> dict[bytes, tuple[int, RbacRole | Binding | None]]:
        now = {key: known[key] for _, key, at in revisions if known.get(key, (0,))[0] == at}
        wanted = [(kind, key) for kind, key, _ in revisions if key not in now]
        for start in range(0, len(wanted), _READ_AT_ONCE):
            some = wanted[start : start + _READ_AT_ONCE]
            # An object that has changed in the meantime is read in its newer version, which is harmless.
            found, _ = await _read_all(self._kv, [etcd.RangeRequest(key=key, serializable=local) for _, key in some])
            for (kind, key), kvs in zip(some, found, strict=True):
                if kvs:
                    now[key] = (kvs[0].mod_revision, _parsed(kind, kvs[0]))
        return now


def _parsed(kind: Kind, kv: KeyValue) -> RbacRole | Binding | None:
    raw = read_or_skip(kind, kv)
    if raw is None:
        return None
    obj = storage.decode(kind, raw, kv.mod_revision)
    fields, meta = fields_of(obj), obj.metadata
    if kind.resource in _ROLES:
        return parse_role(meta.namespace, meta.name, meta.labels, fields)
    return parse_binding(meta.namespace, meta.name, fields)
