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

from controlplane.api.rules.core.resource_quota import counted_resource, set_used, usage
from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.kube.pod_amounts import counted_spec, may_be_resized, of_pod
from controlplane.pb.k8s.core_v1_pb2 import Pod, ResourceQuota, Service
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["ResourceQuotaController"]

#: Delay before a recount, so that objects that are deleted together are counted together.
_GATHER_S: Final = 0.1
#: Interval between regular recounts. They are needed because a replica of an older release, or one that does not know
#: the quota yet, creates objects without counting them.
_RECOUNT_S: Final = 300.0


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
        if new is not None and (old is None or old.metadata.generation != new.metadata.generation):
            self.enqueue(queue_key(new))

    def _gone(self, old: Any, new: Any) -> None:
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
        try:
            found = await self.env.client.get(self._kind, name, namespace=namespace)
        except NotFoundError:
            return None
        quota = self._objects.read(found)
        if quota is None:
            return None
        before = quota.status.SerializeToString(deterministic=True)
        taken = []
        for resource in sorted({counted_resource(one) for one in quota.spec.hard}):
            row = self._row(resource)
            if row is None:
                continue  # a kind that is not served has no objects
            if resource not in self._followed:
                self._followed.add(resource)
                self.env.caches.of(row.as_type).on_change(self._gone)
            for obj in (await self.env.client.list(row.as_type, namespace=namespace)).items:
                held = fields_of(obj) if isinstance(obj, Unstructured) else obj
                taken.append(usage(quota, resource, held))
        set_used(quota, taken, anew=True)
        if quota.status.SerializeToString(deterministic=True) != before:
            await self._objects.write_status(quota)
        return _RECOUNT_S

    def _row(self, resource: str) -> KindInfo | None:
        return next((row for row in self.env.kinds.all() if row.qualified == resource), None)


def _usage_differs(old: Any, new: Any) -> bool:
    """Whether a Service has another type or other ports, or a pod has finished or was resized."""
    if isinstance(new, Service):
        return bool(old.spec.type != new.spec.type or old.spec.ports != new.spec.ports)
    if not isinstance(new, Pod):
        return False
    if pod_is_finished(new):
        return not pod_is_finished(old)
    if not may_be_resized(new):
        return False
    before, now = counted_spec(old), counted_spec(new)
    return any(of_pod(before, part) != of_pod(now, part) for part in ("requests", "limits"))
