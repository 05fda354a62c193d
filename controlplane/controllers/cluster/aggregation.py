"""The controllers for aggregated API servers. They run in the leading replica, which can call such servers and knows
the APIs that it serves itself."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, Final

from controlplane.api.destinations import ready_endpoints
from controlplane.api.extension_servers import (
    API_SERVICES,
    AUTOMANAGED,
    SETTINGS,
    ExtensionServer,
    availability_of,
    extension_server_of,
    is_automanaged,
)
from controlplane.api.registry import BUILT_IN
from controlplane.client.interface import AlreadyExistsError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_SERVICE
from controlplane.controllers.network.endpointslice_decide import SERVICE_NAME
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import ApiError
from controlplane.kube.kinds import DEFINITIONS, KindInfo
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["API_SERVICE", "ApiServiceAvailability", "ExtensionAuthentication", "LocalApiServices"]

API_SERVICE: Final[Any] = KindInfo.of(API_SERVICES).as_type

#: Interval between two checks of an available server, and of one that does not answer.
_CHECK_S: Final = 10.0
_CHECK_FAILED_S: Final = 2.0
#: Delay before a deleted local APIService is created again. In this time, a client can create its own replacement.
_RESTORE_S: Final = 30.0
_PASSED: Final = "Passed"
_LOCAL: Final = "Local"
_NO_ANSWER: Final = "FailedDiscoveryCheck"
_BUILT_IN_GROUPS: Final = frozenset(
    {*(kind.group for kind in BUILT_IN), "authentication.k8s.io", "authorization.k8s.io"}
)


class ApiServiceAvailability(Controller):
    """Keep the condition Available of every APIService up to date, with the reasons of Kubernetes.

    Args:
        probe: asks a server for its resources. It raises ApiError if that fails.
    """

    name = "apiservice-availability"
    workers = 16  # a server that hangs occupies a worker for seconds

    def __init__(self, env: Environment, probe: Callable[[ExtensionServer], Awaitable[object]]) -> None:
        super().__init__(env)
        self._probe = probe
        self._api_services = env.caches.of(API_SERVICE)
        self._services = env.caches.of(Service)
        self._slices = env.caches.of(EndpointSlice)
        #: The namespace and name of the Service of each APIService that has one.
        self._service_of: dict[str, tuple[str, str]] = {}
        self._api_services.on_change(self._api_service_changed)
        self._services.on_change(self._service_changed)
        self._slices.on_change(self._slice_changed)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._api_services.list()]

    def _api_service_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is not None:
            self._service_of.pop(old.metadata.name, None)
        if new is None:
            return
        if (server := extension_server_of(new)) is not None:
            self._service_of[new.metadata.name] = server.namespace, server.service
        # A message may differ at every check. So a change of the status alone must not cause the next check at once.
        self.enqueue(new.metadata.name, _CHECK_FAILED_S if old is not None and old.fields == new.fields else 0.0)

    def _service_changed(self, old: Service | None, new: Service | None) -> None:
        for service in filter(None, (old, new)):
            self._enqueue_users(service.metadata.namespace, service.metadata.name)

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        for part in filter(None, (old, new)):
            self._enqueue_users(part.metadata.namespace, part.metadata.labels.get(SERVICE_NAME, ""))

    def _enqueue_users(self, namespace: str, service: str) -> None:
        for name, used in self._service_of.items():
            if used == (namespace, service):
                self.enqueue(name)

    async def reconcile(self, key: str) -> float | None:
        api_service = self._api_services.get(key)
        if api_service is None:
            return None
        reason, message = await self._check(extension_server_of(api_service))
        old, status = availability_of(api_service), str(reason in (_PASSED, _LOCAL))
        since = old.get("lastTransitionTime") if old.get("status") == status else None
        condition = {
            "type": "Available", "status": status, "reason": reason, "message": message,
            "lastTransitionTime": since or time_text(self.env.clock.wall_ms() // 1000),
        }  # fmt: skip
        if condition != old:
            await self._set_condition(api_service, condition)
        return {_PASSED: _CHECK_S, _NO_ANSWER: _CHECK_FAILED_S}.get(reason)

    async def _check(self, server: ExtensionServer | None) -> tuple[str, str]:
        """Return the reason and the message of the condition."""
        if server is None:
            return _LOCAL, "Local APIServices are always available"
        if server.replaces_built_in:
            return "BuiltIn", f"the control plane serves {server.api_version} itself; remove spec.service"
        where = f'service/{server.service} in "{server.namespace}"'
        service = self._services.get(server.service, server.namespace)
        if service is None:
            return "ServiceNotFound", f"{where} is not present"
        if service.spec.type != "ExternalName":
            port = next((one.name for one in service.spec.ports if one.port == server.port), None)
            if port is None:
                return "ServicePortError", f"{where} is not listening on port {server.port}"
            slices = self._slices.by_index(BY_SERVICE, f"{server.namespace}/{server.service}")
            if not slices:
                return "EndpointsNotFound", f"cannot find endpointslices for {where}"
            if next(ready_endpoints(slices, port), None) is None:
                return "MissingEndpoints", f'endpointslices for {where} have no addresses with port name "{port}"'
        return await self._ask(server)

    async def _ask(self, server: ExtensionServer) -> tuple[str, str]:
        """Probe a server. Each attempt chooses an endpoint at random, and one answer is enough."""
        problem = ""
        for _ in range(3 if server.is_available else 1):
            try:
                await self._probe(server)
            except ApiError as error:
                problem = error.message
            else:
                return _PASSED, "all checks passed"
        return _NO_ANSWER, f"failing or missing response from https://{server.host}:{server.port}: {problem}"

    async def _set_condition(self, api_service: Unstructured, condition: dict[str, Any]) -> None:
        values, changed = fields_of(api_service), Unstructured()
        others = [one for one in values.get("status", {}).get("conditions") or () if one.get("type") != "Available"]
        changed.CopyFrom(api_service)
        set_fields(changed, {**values, "status": {"conditions": [condition, *others]}})
        await self.env.client.update_status(changed)


class LocalApiServices(Controller):
    """Keep a local APIService for each API that the control plane serves itself. These objects only inform clients.

    Args:
        served: returns the current API versions, such as ``apps/v1``.
    """

    name = "apiservice-registration"

    def __init__(self, env: Environment, served: Callable[[], Awaitable[Collection[str]]]) -> None:
        super().__init__(env)
        self._served = served
        self._api_services = env.caches.of(API_SERVICE)
        self._names: Collection[str] = ()
        self._api_services.on_change(self._changed)
        env.caches.of(DEFINITIONS.as_type).on_change(lambda _old, _new: self.enqueue(""))

    def keys(self) -> Iterable[str]:
        return [""]

    def _changed(self, _old: Unstructured | None, new: Unstructured | None) -> None:
        if new is None:
            self.enqueue("", _RESTORE_S)
        elif new.metadata.name not in self._names:
            self.enqueue("")

    async def reconcile(self, key: str) -> float | None:
        wanted = {one.metadata.name: one for one in map(_local_api_service, await self._served())}
        self._names = frozenset(wanted)
        for stored in self._api_services.list():
            meta = stored.metadata
            is_unused = wanted.pop(meta.name, None) is None
            if is_unused and is_automanaged(stored):
                await self.env.client.delete(API_SERVICE, meta.name, uid=meta.uid)
        # Create them concurrently, because each write waits for the disk.
        for outcome in await asyncio.gather(*map(self.env.client.create, wanted.values()), return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, AlreadyExistsError):
                raise outcome
        return None


def _local_api_service(api_version: str) -> Unstructured:
    group, _, version = api_version.rpartition("/")
    is_built_in = group in _BUILT_IN_GROUPS
    made = Unstructured(api_version=API_SERVICES.api_version, kind=API_SERVICES.kind)
    made.metadata.name = f"{version}.{group}"
    made.metadata.labels[AUTOMANAGED] = "onstart" if is_built_in else "true"
    of_group, of_version = (17_000 if group else 18_000, 15) if is_built_in else (1_000, 100)
    spec = {"version": version, "groupPriorityMinimum": of_group, "versionPriority": of_version}
    set_fields(made, {"spec": {"group": group, **spec} if group else spec})
    return made


class ExtensionAuthentication(Controller):
    """Maintain the ConfigMap that tells extension servers how to authenticate their callers.

    Without TLS, pods cannot read the ConfigMap. Then it is written only if an APIService names a server.

    Args:
        front_proxy: returns the entries that describe the front proxy.
        authorities: returns the CA certificates that sign client certificates, as PEM. Empty without TLS.
    """

    name = "cluster-authentication-trust"

    def __init__(
        self,
        env: Environment,
        front_proxy: Callable[[], Awaitable[Mapping[str, str]]],
        authorities: Callable[[], bytes],
    ) -> None:
        super().__init__(env)
        self._front_proxy = front_proxy
        self._authorities = authorities
        self._api_services = env.caches.of(API_SERVICE)
        self._api_services.on_change(lambda _old, _new: self.enqueue(""))

    def keys(self) -> Iterable[str]:
        return [""]

    async def reconcile(self, key: str) -> float | None:
        authorities = self._authorities().decode()
        if not authorities and not any(map(extension_server_of, self._api_services.list())):
            return None
        wanted = ConfigMap(data=await self._front_proxy())
        if authorities:
            wanted.data["client-ca-file"] = authorities
        wanted.metadata.namespace, wanted.metadata.name = namespace, name = SETTINGS
        try:  # poll, because a cache would hold all ConfigMaps of the cluster in the replica
            stored = await self.env.client.get(ConfigMap, name, namespace=namespace)
        except NotFoundError:
            await self.env.client.create(wanted)
            return _CHECK_S
        if dict(stored.data) != dict(wanted.data):
            wanted.metadata.CopyFrom(stored.metadata)
            await self.env.client.update(wanted)
        return _CHECK_S
