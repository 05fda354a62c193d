"""Deletes the objects that extension API servers store in a terminating namespace.

Only the leading replica can call those servers, so this is not part of ``namespace``. That controller keeps the
namespace until a condition reports the end of this work, so a later namespace of the same name inherits nothing.

Invariant: an object is deleted only if it was listed while a read with a quorum showed its namespace as terminating,
and only with the uid from that list.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final
from urllib.parse import quote, urlencode

from controlplane.api.extension_servers import ExtensionServer
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.aggregation import API_SERVICE
from controlplane.controllers.cluster.namespace_decide import (
    has_empty_extensions,
    report_extensions,
    storing_servers,
)
from controlplane.kube.encoding.presence import same
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Namespace

__all__ = ["ExtensionContent"]

_RECHECK_S: Final = 2.0
_PAGE: Final = 100


class ExtensionContent(Controller):
    """Empty terminating namespaces on all extension servers.

    Args:
        read: returns the document at a path of a server. It raises ApiError.
        delete: deletes the object with a path and a uid, unless it is gone. It raises ApiError.
    """

    name = "namespace-extensions"
    workers = 4

    def __init__(
        self,
        env: Environment,
        read: Callable[[ExtensionServer, str], Awaitable[bytes]],
        delete: Callable[[ExtensionServer, str, str], Awaitable[None]],
    ) -> None:
        super().__init__(env)
        self._read = read
        self._delete = delete
        self._api_services = env.caches.of(API_SERVICE)
        self._namespaces = env.caches.of(Namespace)
        self._namespaces.on_change(self._namespace_changed)
        self._api_services.on_change(self._servers_changed)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._namespaces.list() if _is_waiting(one)]

    def _namespace_changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if new is not None and _is_waiting(new) and (old is None or not _is_waiting(old)):
            self.enqueue(new.metadata.name)

    def _servers_changed(self, _old: object, _new: object) -> None:
        for name in self.keys():
            self.enqueue(name)

    async def reconcile(self, key: str) -> float | None:
        servers = storing_servers(self._api_services.list())
        namespace = await self.env.client.find(Namespace, key) if servers else None
        if namespace is None or not _is_waiting(namespace):
            return None
        problems = [problem for server in servers if (problem := await self._empty(server, namespace))]
        changed = Namespace()
        changed.CopyFrom(namespace)
        report_extensions(changed.status, problems, self.env.clock.wall_ms() // 1000)
        if not same(changed.status, namespace.status):
            await self.env.client.update_status(changed)
        return _RECHECK_S if problems else None

    async def _empty(self, server: ExtensionServer, namespace: Namespace) -> str:
        """Delete a namespace's objects on one server. Return why some may remain, or an empty string."""
        root = f"/apis/{server.api_version}"
        try:
            resources = json.loads(await self._read(server, root)).get("resources") or ()
            inside = f"{root}/namespaces/{namespace.metadata.name}"
            remaining = [
                one["name"]
                for one in filter(_is_stored, resources)
                if await self._delete_all(server, f"{inside}/{quote(one['name'], safe='')}", namespace)
            ]
        except ApiError as error:
            return f"{server.api_version}: {error.message}; repair that server, or delete its APIService"
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            return f"{server.api_version}: invalid answer ({error!r}); repair that server, or delete its APIService"
        return f"{server.api_version}: objects remain: {', '.join(remaining)}" if remaining else ""

    async def _delete_all(self, server: ExtensionServer, collection: str, namespace: Namespace) -> bool:
        """Delete the objects of one resource. Return whether there were any."""
        has_objects, token = False, ""
        while True:
            page = json.loads(
                await self._read(server, f"{collection}?{urlencode({'limit': _PAGE, 'continue': token})}")
            )
            if objects := [one["metadata"] for one in page.get("items") or ()]:
                has_objects = True
                present = await self.env.client.find(Namespace, namespace.metadata.name)
                if present is None or present.metadata.uid != namespace.metadata.uid:
                    return True  # somebody has removed the finalizer, so the objects may be those of a new namespace
            for meta in (one for one in objects if not one.get("deletionTimestamp")):
                await self._delete(server, f"{collection}/{quote(meta['name'], safe='')}", meta.get("uid", ""))
            if not (token := (page.get("metadata") or {}).get("continue") or ""):
                return has_objects


def _is_waiting(namespace: Namespace) -> bool:
    return namespace.metadata.HasField("deletionTimestamp") and not has_empty_extensions(namespace.status)


def _is_stored(resource: Any) -> bool:
    verbs = resource.get("verbs") or ()
    return bool(resource.get("namespaced")) and "/" not in resource["name"] and "list" in verbs and "delete" in verbs
