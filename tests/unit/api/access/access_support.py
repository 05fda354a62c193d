"""Helpers that ``test_access`` shares with other test files."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import grpc

from controlplane.api import service
from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import Identity, user
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.transport.handlers import HandlerTable, LocalContext
from controlplane.transport.interceptors import StatusInterceptor
from tests.fakes.pki import TestPki
from tests.unit.api.support import Cluster

RBAC = "rbac.authorization.k8s.io/v1"
READ_PODS = {"verbs": ["get", "list", "watch"], "apiGroups": [""], "resources": ["pods"]}
EVERYTHING = {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}
ALICE = user("alice", ("devs",))


class Gate:
    """The gRPC service of one replica, for callers with certificates."""

    def __init__(self, folder: Path, guard: Sequence[grpc.aio.ServerInterceptor] = ()) -> None:
        self.cluster = Cluster()
        self.pki = TestPki(folder)
        self._pems: dict[Identity, bytes] = {}
        self.handlers = HandlerTable([StatusInterceptor(SystemClock()), *guard])
        self.service = service.add_services(self.handlers, self.cluster.api)  # type: ignore[arg-type]

    def certificate(self, who: Identity) -> bytes:
        if who not in self._pems:
            self._pems[who] = self.pki.issue(who).certificate
        return self._pems[who]

    async def ask(self, who: Identity | None, method: str, message: Any, **headers: str) -> Any:
        auth = {} if who is None else {"x509_pem_cert": [self.certificate(who)]}
        metadata = tuple((name.replace("_", "-"), value) for name, value in headers.items())
        events: list[Any] = []

        async def write(event: Any) -> None:
            events.append(event)

        context = LocalContext(metadata, write, auth=auth)
        handler: Any = await self.handlers.find(f"/quarterdeck.v1.Resources/{method}", ())
        try:
            if handler.request_streaming:
                await handler.stream_stream(_alone(message), context)
                return events
            if handler.response_streaming:
                await handler.unary_stream(message, context)
                return events
            return await handler.unary_unary(message, context)
        except grpc.aio.AbortError as error:
            raise RefusedError(f"{context.status.name}: {context.message}") from error

    async def write(self, manifest: dict[str, Any], who: Identity | None = None, method: str = "Create") -> Any:
        """Write a manifest as the given caller. By default the caller may do everything."""
        request = pb.CreateRequest if method == "Create" else pb.UpdateRequest
        wrapped = pb.Object(unstructured=decode(manifest, ServedKinds().of_manifest).message)
        return pb.Object.FromString((await self.ask(who, method, request(object=wrapped))).SerializeToString())

    async def write_directly(self, manifest: dict[str, Any]) -> None:
        """Write a manifest without authorization."""
        wrapped = pb.Object(unstructured=decode(manifest, ServedKinds().of_manifest).message)
        await self.cluster.api.create(pb.CreateRequest(object=wrapped))

    async def serves(self, method: str) -> bool:
        return await self.handlers.find(f"/quarterdeck.v1.Resources/{method}", ()) is not None

    async def methods(self) -> list[str]:
        """Names of the service's methods."""
        names = [method.name for method in pb.DESCRIPTOR.services_by_name["Resources"].methods]
        return [name for name in names if await self.serves(name)]

    async def withdraw(self, name: str = "r") -> None:
        """Delete the ClusterRoleBinding that :meth:`let` has created, and wait until the cached roles expire."""
        await self.cluster.delete("clusterrolebindings", f"alice-{name}", namespace="")
        self.cluster.clock.advance(2)

    async def let(self, rule: dict[str, Any], namespace: str = "", name: str = "r") -> None:
        kind, where = ("Role", {"namespace": namespace}) if namespace else ("ClusterRole", {})
        meta = {"name": name, **where}
        await self.write({"apiVersion": RBAC, "kind": kind, "metadata": meta, "rules": [rule]})
        await self.write(binding(name, kind, namespace))


async def _alone(message: Any) -> AsyncIterator[Any]:
    yield message


class RefusedError(Exception):
    """The service refused the call."""


def binding(role: str, kind: str = "ClusterRole", namespace: str = "", subject: str = "alice") -> dict[str, Any]:
    return {
        "apiVersion": RBAC,
        "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
        "metadata": {"name": f"{subject}-{role}", **({"namespace": namespace} if namespace else {})},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": subject}],
    }


PODS = pb.ListRequest(resource="pods", namespace="default")
