"""The ResourceQuota controller. It recounts the usage of a namespace when a quota is new or changed, and when objects
are deleted.

The transaction that creates an object also adds it to the usage (``api.admission.quotas``). So this controller reads
the quota first and the objects second, and writes the result only if the quota has not changed since. This way it never
drops an object that was created meanwhile.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.kube.pod_amounts import amounts, may_be_resized
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.quota_usage import add_used, counted_form, counted_resource, in_scope, usage_of
from controlplane.pb.k8s.core_v1_pb2 import Pod, ResourceQuota, ResourceQuotaStatus, Service
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["ResourceQuotaController"]

#: Delay before a recount, so that objects that are deleted together are counted together.
_GATHER_S: Final = 0.1
#: Interval between regular recounts. They are needed because a replica that does not know a quota yet creates objects
#: without counting them.
_RECOUNT_S: Final = 300.0
#: Delay before a count is repeated that found more than the status had. That count may have missed objects that were
#: created before the quota applied, or have included one whose charge was published afterwards.
_CONFIRM_S: Final = 0.5
#: Interval between recounts while a quota names a kind that is not served, such as one whose definition comes later.
_AWAIT_KIND_S: Final = 10.0


class ResourceQuotaController(Controller):
    name = "resourcequota"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._kind: Any = info_of(ResourceQuota).as_type
        self._objects = WorkloadObjects(env, ResourceQuota, lambda _quota: None)
        self._quotas = self._objects.cache
        self._quotas.on_change(self._quota_changed)
        #: Namespace → number of its quotas. In namespaces without a quota, changes of objects are ignored.
        self._with_quota: Counter[str] = Counter()
        #: Resources that a quota counts, and whose objects are therefore watched.
        self._followed: set[str] = set()

    def keys(self) -> Iterable[str]:
        return [queue_key(quota) for quota in self._quotas.list()]

    def _quota_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is None and new is not None:
            self._with_quota[new.metadata.namespace] += 1
        elif new is None and old is not None:
            self._with_quota[old.metadata.namespace] -= 1
            if not self._with_quota[old.metadata.namespace]:
                del self._with_quota[old.metadata.namespace]
        if new is not None and (old is None or old.fields != new.fields):
            self.enqueue(queue_key(new))

    def _object_changed(self, old: Any, new: Any) -> None:
        """Recount after an object was deleted, or changed in a way that may lower its usage."""
        if old is None or not self._with_quota[old.metadata.namespace]:
            return
        if new is not None and not _usage_differs(old, new):
            return
        for quota in self._quotas.list():
            if quota.metadata.namespace == old.metadata.namespace:
                self.enqueue(queue_key(quota), _GATHER_S)

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        found = await self.env.client.find(self._kind, name, namespace=namespace)
        quota = None if found is None else self._objects.read(found)
        if quota is None:
            return None
        resources = {one: counted_resource(one) for one in quota.spec.hard}
        rows = {row.qualified: row for row in self.env.kinds.all() if row.namespaced}
        total: Counter[str] = Counter()
        for resource in sorted(rows.keys() & resources.values()):
            total.update(await self._usage(quota, rows[resource]))
        used = {one: total[one] for one, resource in resources.items() if resource}
        before, is_current = amounts(quota.status.used), quota.status.hard == quota.spec.hard
        if not is_current or used != before:
            quota.status.CopyFrom(ResourceQuotaStatus(hard=quota.spec.hard))
            add_used(quota, used)
            await self._objects.write_status(quota)
        elif await self.env.client.find(self._kind, name, namespace=namespace) != found:
            return _CONFIRM_S  # a new object may have hidden a deleted one from the count
        if not is_current and (unknown := sorted(resources.keys() - used.keys())):
            why = f"no object uses {', '.join(unknown)}; to limit an extended resource, write requests.NAME"
            self.env.events.event(quota, "Warning", "ResourceNotCounted", why)
        if any(amount > before.get(one, -1) for one, amount in used.items()):
            return _CONFIRM_S
        return _RECOUNT_S if {"", *rows}.issuperset(resources.values()) else _AWAIT_KIND_S

    async def _usage(self, quota: ResourceQuota, row: KindInfo) -> Counter[str]:
        """The amounts that the objects of one kind in the quota's scope use."""
        if row.qualified not in self._followed:
            self._followed.add(row.qualified)
            self.env.caches.of(row.as_type).on_change(self._object_changed)
        total: Counter[str] = Counter()
        now_s = self.env.clock.wall_ms() // 1000
        # One unreadable Secret must not keep the quota from getting back what deleted pods have used.
        listed = await self.env.client.list(row.as_type, namespace=quota.metadata.namespace, may_omit=True)
        for stored in listed.items:
            obj = counted_form(row.qualified, stored)
            if in_scope(quota, obj):
                total.update(usage_of(row.qualified, obj, now_s))
        return total


def _usage_differs(old: Any, new: Any) -> bool:
    """Whether a change may have altered the amounts or the scopes of a Service, claim or pod."""
    if isinstance(new, Service):
        return bool(old.spec.type != new.spec.type or old.spec.ports != new.spec.ports)
    if isinstance(new, Unstructured):
        return new.kind == "PersistentVolumeClaim" and (old.fields, old.status) != (new.fields, new.status)
    if not isinstance(new, Pod):
        return False
    if pod_is_finished(new):
        return not pod_is_finished(old)
    if is_lost(old) != is_lost(new):
        return True
    if old.spec.HasField("activeDeadlineSeconds") != new.spec.HasField("activeDeadlineSeconds"):
        return True
    return may_be_resized(new) and usage_of("pods", old) != usage_of("pods", new)
