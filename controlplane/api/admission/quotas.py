"""Applies the LimitRanges and ResourceQuotas of a namespace to writes.

The transaction that writes an object also charges it to all its quotas, so concurrent writes cannot exceed a quota
together. Creates of one replica that charge the same namespace wait for each other, because most of them would
otherwise conflict. A controller returns the amounts of deleted objects to the quota.

A revision may change only one ResourceQuota, because a client that resumes a watch after one event of a revision misses
the others. So the transaction updates the status of one quota, and stores the charges of the others under the key
``/quarterdeck/quota-charges/NAMESPACE``. These charges are then published, each in a revision of its own. No write is
charged while that key exists, so a write first publishes the charges that another one has left behind.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakValueDictionary

from controlplane.api.admission.step import Write
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.ownership.recording import FieldWriter, record_update
from controlplane.api.registry import Kind
from controlplane.api.rules.core.limit_range import complete_pod, problems
from controlplane.api.stored import storage
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, delete_op, kv_errors, put_op
from controlplane.base.clock import Clock, SystemClock
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.encoding.originals import copy_of
from controlplane.kube.errors import ApiError
from controlplane.kube.pod_amounts import Amounts, amounts, written
from controlplane.kube.quota_usage import add_used, counted_form, counted_resource, in_scope, usage_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Pod, ResourceQuota

__all__ = ["NamespaceLimits", "QuotaCharge"]

log = logging.getLogger("quarterdeck.quotas")

_UNPUBLISHED: Final = b"/quarterdeck/quota-charges/"
#: If a quota limits one of these resources, each container must have a request or limit for it.
_MANDATORY: Final = ("cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory")


@dataclass(frozen=True, slots=True)
class QuotaCharge:
    """Additional conditions and operations for the transaction that writes an object."""

    compare: dict[bytes, int] = field(default_factory=dict)
    ops: list[etcd.RequestOp] = field(default_factory=list)


_NOTHING: Final = QuotaCharge()


class NamespaceLimits:
    """Applies LimitRanges and ResourceQuotas to writes.

    Attributes:
        may_have: returns whether the cluster may have objects of a resource. If it has none, no read is necessary.
    """

    def __init__(self, store: ObjectStore, ranges: Kind, quotas: Kind, clock: Clock | None = None) -> None:
        self.may_have: Callable[[str], bool] = lambda _resource: True
        self._store = store
        self._clock = clock or SystemClock()
        self._ranges = ranges
        self._quotas = quotas
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def complete(self, pod: Any) -> None:
        """Set the defaults of the namespace's LimitRanges in a new pod."""
        if ranges := await self._all(self._ranges, pod.metadata.namespace):
            complete_pod(pod, ranges)

    async def check(self, write: Write) -> None:
        """Check a new or resized pod or claim against the LimitRanges. Raises ApiError: Forbidden."""
        kind, obj = write.kind, write.new
        ranges = await self._all(self._ranges, obj.metadata.namespace)
        if not ranges:
            return
        wanted = obj if kind.qualified == "pods" else amounts(obj.spec.resources.requests)
        said = problems(kind.kind, wanted, ranges)
        if said:
            raise write.forbidden(said[0] if len(said) == 1 else f"[{', '.join(said)}]")

    @asynccontextmanager
    async def turn(self, kind: Kind, namespace: str) -> AsyncIterator[None]:
        """Hold the lock of a namespace with quotas from :meth:`charge` until its charges are published."""
        if not kind.namespaced or not await self._all(self._quotas, namespace):
            yield
            return
        lock = self._turns.get(namespace)
        if lock is None:
            lock = self._turns[namespace] = asyncio.Lock()
        async with lock:
            yield
            await self.publish(namespace)

    async def charge(self, write: Write) -> QuotaCharge:
        """Charge a new object to its quotas, or a changed object its increase. As in Kubernetes, a quota limits what
        its status lists, and never refuses a write of a status.

        Raises:
            ApiError: Forbidden, the amount exceeds a quota.
        """
        if not write.kind.namespaced:
            return _NOTHING
        new, old, namespace, resource = write.new, write.old, write.new.metadata.namespace, write.kind.qualified
        quotas = await self._all(self._quotas, namespace)
        if not quotas or _is_same_pod(new, old):
            return _NOTHING
        if await self._publish(namespace):
            quotas = await self._all(self._quotas, namespace)
        wanted, stored = counted_form(resource, new), None if old is None else counted_form(resource, old)
        charge, charged = QuotaCharge(), []
        for quota in quotas:
            revision = int(quota.metadata.resourceVersion)
            names = [name for name in quota.status.hard if counted_resource(name) == resource]
            if quota.spec.hard.keys() - quota.status.hard.keys():
                charge.compare[self._key(quota)] = revision  # the controller may be counting without this object
            if not names or not in_scope(quota, wanted):
                continue
            taken = _increase(quota, resource, names, wanted, stored)
            if write.subresource != "status" and (why := _refusal(quota, names, wanted, taken)):
                raise write.forbidden(why)
            if taken:
                charge.compare[self._key(quota)] = revision
                charged.append((quota, taken))
        if charged:
            charge.compare[_UNPUBLISHED + namespace.encode()] = 0
            if resource != self._quotas.qualified:
                charge.ops.append(self._with_used(*charged.pop()))
        if charged:
            unpublished = {quota.metadata.uid: taken for quota, taken in charged}
            charge.ops.append(put_op(_UNPUBLISHED + namespace.encode(), json.dumps(unpublished).encode()))
        return charge

    async def publish(self, namespace: str) -> None:
        """Publish the charges of a write that has been committed. If that fails, the next write publishes them."""
        try:
            await self._publish(namespace)
        except ApiError as error:
            log.warning("event=charges_not_published namespace=%s reason=%s", namespace, error)

    async def _publish(self, namespace: str) -> bool:
        """Move the unpublished charges into the statuses of their quotas. Return whether there were any."""
        key, found = _UNPUBLISHED + namespace.encode(), False
        while True:
            with kv_errors():
                stored = (await self._store.kv.range(etcd.RangeRequest(key=key, serializable=not found))).kvs
            if not stored:
                return found
            found, charges = True, json.loads(stored[0].value)
            uid, taken = charges.popitem()
            compare = {key: stored[0].mod_revision}
            ops = [put_op(key, json.dumps(charges).encode()) if charges else delete_op(key)]
            for quota in await self._all(self._quotas, namespace):
                if quota.metadata.uid == uid:
                    compare[self._key(quota)] = int(quota.metadata.resourceVersion)
                    ops.append(self._with_used(quota, taken))
            await self._store.commit(compare, ops)  # after a conflict, the next round reads the newer values

    def _with_used(self, quota: ResourceQuota, taken: Amounts) -> etcd.RequestOp:
        """The operation that adds amounts to the status of a quota."""
        new = copy_of(quota)
        add_used(new, taken)
        record_update(self._quotas, new, new, quota, FieldWriter(API_SERVER, self._clock.wall_ms() // 1000, "status"))
        value, _ = storage.encode(self._quotas, new)
        return put_op(self._key(quota), value)

    def _key(self, quota: ResourceQuota) -> bytes:
        return storage.storage_key(self._quotas, quota.metadata.namespace, quota.metadata.name)

    async def _all(self, kind: Kind, namespace: str) -> list[Any]:
        """Return the objects of a kind in a namespace. This needs no quorum: the transaction compares revisions."""
        if not namespace or not self.may_have(kind.resource):
            return []
        page = await list_page(self._store.kv, kind, namespace, serializable=True)
        found = []
        for one in page.objects():
            try:
                found.append(as_message(one, kind.message))
            except ValueError as error:  # the object was written to the store directly and is invalid; ignore it
                key = f"{namespace}/{one.metadata.name}"
                log.warning("event=unusable_object kind=%s key=%s reason=%s", kind.kind, key, error)
        return found


def _is_same_pod(new: Any, old: Any) -> bool:
    """Whether a write changes a pod, but neither its size nor its scopes. Such a write needs no mandatory resources."""
    if not isinstance(old, Pod) or new.spec.HasField("activeDeadlineSeconds") != old.spec.HasField(
        "activeDeadlineSeconds"
    ):
        return False
    return usage_of("pods", new) == usage_of("pods", old)


def _increase(quota: ResourceQuota, resource: str, names: Collection[str], new: Any, old: Any) -> Amounts:
    """How much more of these names the new state of an object uses than the old one, which may be None."""
    now = usage_of(resource, new)
    before = usage_of(resource, old) if old is not None and in_scope(quota, old) else {}
    return {name: more for name in names if (more := now.get(name, 0) - before.get(name, 0)) > 0}


def _refusal(quota: ResourceQuota, names: Collection[str], obj: Any, taken: Amounts) -> str:
    """Explain why a quota that limits ``names`` refuses an object, worded as in Kubernetes. Empty if it does not."""
    title = quota.metadata.name
    if isinstance(obj, Pod) and (missing := _missing_resources(obj, names)):
        return f"failed quota: {title}: must specify {missing}"
    if any(name not in quota.status.used for name in names):
        return f"status unknown for quota: {title}, resources: {','.join(sorted(names))}"
    hard, used = amounts(quota.status.hard), amounts(quota.status.used)
    over = sorted(name for name, amount in taken.items() if used[name] + amount > hard[name])
    if not over:
        return ""
    requested, before, most = (
        ",".join(f"{name}={written(name, held[name])}" for name in over) for held in (taken, used, hard)
    )
    return f"exceeded quota: {title}, requested: {requested}, used: {before}, limited: {most}"


def _missing_resources(pod: Pod, names: Collection[str]) -> str:
    """List the containers that lack a request or limit which the quota makes mandatory."""
    if pod.spec.resources.requests or pod.spec.resources.limits:
        return ""
    found = []
    for name in _MANDATORY:
        part, resource = "limits" if name.startswith("limits.") else "requests", name.rpartition(".")[2]
        containers = (*pod.spec.containers, *pod.spec.initContainers) if name in names else ()
        if lacking := sorted({one.name for one in containers if resource not in getattr(one.resources, part)}):
            found.append(f"{name} for: {','.join(lacking)}")
    return "; ".join(found)
