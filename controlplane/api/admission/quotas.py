"""Applies the LimitRanges and ResourceQuotas of a namespace to new objects.

The transaction that creates an object also updates the used amounts of its quotas. Therefore the used amounts are
always correct, and objects that are created concurrently cannot exceed a quota together. Writes of one replica that
charge the same namespace wait for each other, because most of them would otherwise conflict. A controller returns the
amounts of deleted objects to the quota.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from google.protobuf.message import Message

from controlplane.api.registry import Kind
from controlplane.api.rules.core.limit_range import complete_pod, problems
from controlplane.api.rules.core.resource_quota import refusal, set_used, usage
from controlplane.api.stored import storage
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, put_op
from controlplane.base.errors import Code
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import LimitRange, PersistentVolumeClaim, ResourceQuota

__all__ = ["NamespaceLimits", "QuotaCharge"]

log = logging.getLogger("quarterdeck.quotas")

MessageT = TypeVar("MessageT", bound=Message)


@dataclass(frozen=True, slots=True)
class QuotaCharge:
    """Additional conditions and operations for the transaction that creates an object."""

    compare: dict[bytes, int] = field(default_factory=dict)
    ops: list[etcd.RequestOp] = field(default_factory=list)


_NOTHING: Final = QuotaCharge()


class NamespaceLimits:
    """Applies LimitRanges and ResourceQuotas to writes.

    Attributes:
        may_have: returns whether the cluster may have objects of a resource. If it has none, no read is necessary.
    """

    def __init__(self, store: ObjectStore, ranges: Kind, quotas: Kind) -> None:
        self.may_have: Callable[[str], bool] = lambda _resource: True
        self._store = store
        self._ranges = ranges
        self._quotas = quotas
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def complete(self, pod: Any) -> None:
        """Set the defaults of the namespace's LimitRanges in a new pod."""
        if ranges := await self._all(self._ranges, LimitRange, pod.metadata.namespace):
            complete_pod(pod, [one for one, _ in ranges])

    async def check(self, kind: Kind, obj: Any) -> None:
        """Check a new or resized object against the LimitRanges. Raises ApiError: Forbidden."""
        if kind.qualified not in ("pods", "persistentvolumeclaims"):
            return
        ranges = await self._all(self._ranges, LimitRange, obj.metadata.namespace)
        if not ranges:
            return
        wanted = obj
        if not kind.is_typed:
            wanted = amounts(as_message(obj, PersistentVolumeClaim).spec.resources.requests)
        said = problems(kind.kind, wanted, [one for one, _ in ranges])
        if said:
            raise _forbidden(kind, obj, said[0] if len(said) == 1 else f"[{', '.join(said)}]")

    @asynccontextmanager
    async def turn(self, kind: Kind, namespace: str) -> AsyncIterator[None]:
        """Hold the lock of a namespace with quotas from :meth:`charge` until the transaction has ended."""
        if not kind.namespaced or not await self._all(self._quotas, ResourceQuota, namespace):
            yield
            return
        lock = self._turns.get(namespace)
        if lock is None:
            lock = self._turns[namespace] = asyncio.Lock()
        async with lock:
            yield

    async def charge(self, kind: Kind, obj: Any, old: Any = None) -> QuotaCharge:
        """Charge a new object to its quotas. For a changed object, charge only the increase over ``old``.

        Raises:
            ApiError: Forbidden, the amount exceeds a quota.
        """
        if not kind.namespaced:
            return _NOTHING
        quotas = await self._all(self._quotas, ResourceQuota, obj.metadata.namespace)
        if not quotas:
            return _NOTHING
        charge = QuotaCharge()
        wanted = obj if kind.is_typed else fields_of(obj)
        before = None if old is None else old if kind.is_typed else fields_of(old)
        for quota, revision in quotas:
            taken = usage(quota, kind.qualified, wanted)
            if before is not None:
                had = usage(quota, kind.qualified, before)
                taken = {name: more for name, amount in taken.items() if (more := amount - had.get(name, 0)) > 0}
            if not taken:
                continue
            why = refusal(quota, kind.qualified, wanted, taken)
            if why:
                raise _forbidden(kind, obj, why)
            if not any(taken.values()):
                continue
            set_used(quota, [taken])
            key = storage.storage_key(self._quotas, quota.metadata.namespace, quota.metadata.name)
            value, _ = storage.encode(self._quotas, as_unstructured(quota, self._quotas.api_version))
            charge.compare[key] = revision
            charge.ops.append(put_op(key, value))
        return charge

    async def _all(self, kind: Kind, message: type[MessageT], namespace: str) -> list[tuple[MessageT, int]]:
        """Return the objects of a kind in a namespace and their revisions.

        The read needs no quorum, because the transaction compares the revisions.
        """
        if not namespace or not self.may_have(kind.resource):
            return []
        page = await list_page(self._store.kv, kind, namespace, serializable=True)
        found = []
        for one in page.objects():
            try:
                found.append((as_message(one, message), int(one.metadata.resourceVersion)))
            except ValueError as error:  # the object was written to the store directly and is invalid; ignore it
                key = f"{namespace}/{one.metadata.name}"
                log.warning("event=unusable_object kind=%s key=%s reason=%s", kind.kind, key, error)
        return found


def _forbidden(kind: Kind, obj: Any, why: str) -> ApiError:
    text = f'{kind.qualified} "{obj.metadata.name}" is forbidden: {why}'
    return ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
