"""The Namespace controller. It deletes everything in a terminating namespace, then removes the finalizer of the
namespace.

It lists the content of a namespace through the API, not in caches. It removes the finalizer only after a linearizable
list of every kind was empty while the namespace was terminating. From then on the API refuses new objects in that
namespace. Until then, the conditions of the namespace name the remaining objects and their finalizers.

An object that cannot be read keeps the namespace until a user deletes it, because its finalizers are unknown.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial

from controlplane.client.interface import ApiError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.aggregation import API_SERVICE
from controlplane.controllers.cluster.namespace_decide import (
    RemainingContent,
    has_empty_extensions,
    report_content,
    storing_servers,
)
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod

__all__ = ["KUBERNETES_FINALIZER", "NamespaceController"]

log = logging.getLogger("quarterdeck.namespace")

#: The finalizer in ``spec.finalizers`` that keeps a namespace until it is empty.
KUBERNETES_FINALIZER = "kubernetes"

#: Minimum and maximum delay in seconds before the next check for objects that are still terminating. Each check lists
#: all kinds, and a finalizer may keep an object forever.
_RECHECK_S = 0.5
_RECHECK_S_MAX = 30.0
#: Between these limits, the delay is this fraction of the time since the deletion.
_RECHECK_PART = 0.05
_PAGE = 500


class NamespaceController(Controller):
    name = "namespace"
    workers = 10  # as in Kubernetes: each namespace takes a hundred requests, one after the other

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._namespaces = env.caches.of(Namespace)
        self._namespaces.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        return [n.metadata.name for n in self._namespaces.list() if _terminating(n)]

    def _changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if new is None or not _terminating(new):
            return
        # New conditions come from a reconcile, which has already set the time of the next one.
        if old is None or not _terminating(old) or same(old.status, new.status):
            self.enqueue(new.metadata.name)

    async def reconcile(self, key: str) -> float | None:
        namespace = await self.env.client.find(Namespace, key)
        if namespace is None or not _terminating(namespace):
            return None
        content = RemainingContent()
        try:
            # Delete pods first, because they may need the other objects until they have stopped.
            await self._empty(info_of(Pod), key, content)
            if not (content.objects or content.failure):
                for row in self.env.kinds.all():
                    if row.namespaced:
                        await self._empty(row, key, content)
        except ApiError as error:
            content.failure = str(error)
            await self._report(namespace, content)
            raise  # retried with back-off
        namespace = await self._report(namespace, content)
        if content.objects or content.failure or await self._awaits_extensions(namespace):
            return self._recheck_s(namespace)
        await self._remove_finalizer(namespace)
        return None

    async def _awaits_extensions(self, namespace: Namespace) -> bool:
        """Whether ``extension_content`` has yet to empty the namespace."""
        if has_empty_extensions(namespace.status):
            return False
        return bool(storing_servers((await self.env.client.list(API_SERVICE)).items))

    async def _report(self, namespace: Namespace, content: RemainingContent) -> Namespace:
        """Write the conditions if they have changed, and return the current namespace."""
        changed = Namespace()
        changed.CopyFrom(namespace)
        report_content(changed.status, content, self.env.clock.wall_ms() // 1000)
        return namespace if same(changed.status, namespace.status) else await self.env.client.update_status(changed)

    def _recheck_s(self, namespace: Namespace) -> float:
        since_s = self.env.clock.wall_ms() / 1000 - namespace.metadata.deletionTimestamp.seconds
        return min(max(_RECHECK_S, _RECHECK_PART * since_s), _RECHECK_S_MAX)

    async def _empty(self, row: KindInfo, namespace: str, content: RemainingContent) -> None:
        """Delete every object of a kind, and count the objects that were found in ``content``."""
        token = ""
        while True:
            page = await self.env.client.list(row.as_type, namespace=namespace, limit=_PAGE, token=token, may_omit=True)
            content.failure = content.failure or page.incomplete
            for obj in page.items:
                content.objects[row.qualified] += 1
                content.finalizers.update(obj.metadata.finalizers)
            staying = [obj.metadata for obj in page.items if not obj.metadata.HasField("deletionTimestamp")]
            await self.env.bulk.each(partial(self.env.client.discard, row.as_type), staying)
            token = page.continue_token
            if not token:
                return

    async def _remove_finalizer(self, namespace: Namespace) -> None:
        """Remove our finalizer. When no finalizers are left, the API deletes the namespace."""
        if KUBERNETES_FINALIZER not in namespace.spec.finalizers:
            return
        others = [name for name in namespace.spec.finalizers if name != KUBERNETES_FINALIZER]
        patch = {"metadata": {"resourceVersion": namespace.metadata.resourceVersion}, "spec": {"finalizers": others}}
        try:
            await self.env.client.patch(Namespace, namespace.metadata.name, patch, subresource="finalize")
        except NotFoundError:
            log.debug("namespace is already deleted name=%s", namespace.metadata.name)
        log.info("all objects of the namespace are deleted name=%s", namespace.metadata.name)


def _terminating(namespace: Namespace) -> bool:
    return namespace.metadata.HasField("deletionTimestamp")
