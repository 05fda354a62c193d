"""Requests of a manager to its replica that the resource API does not have: the served kinds, and calls to node
agents and extension API servers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from google.protobuf import message_factory
from google.protobuf.wrappers_pb2 import BytesValue, StringValue

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiError
from controlplane.client.shared import SharedInformers
from controlplane.client.socket_client import SocketCalls
from controlplane.kube.kinds import DEFINITIONS, KINDS, KindInfo
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2

__all__ = ["RemoteAgents", "RemoteKinds", "connected_nodes", "read_extension"]

log = logging.getLogger("quarterdeck.manager")

_TYPED: Final = {(info.api_version, info.kind): info for info in KINDS}
_AGENT: Final = node_pb2.DESCRIPTOR.services_by_name["Agent"]
_RETRY_S: Final = 1.0


async def read_extension(calls: SocketCalls, path: str) -> bytes:
    """Read a document of an extension API server through the replica, because the replica has the certificate that
    these servers trust. Raises ApiError."""
    answer: BytesValue = await calls.call("ReadExtension", StringValue(value=path), BytesValue)
    return answer.value


async def connected_nodes(calls: SocketCalls) -> list[str]:
    """Ask the replica which nodes are connected. Raises ApiError."""
    answer: StringValue = await calls.call("ConnectedNodes", StringValue(), StringValue)
    return answer.value.split()


class RemoteAgents:
    """Calls node agents through the replica, because the replica has the certificate that agents trust."""

    def __init__(self, calls: SocketCalls) -> None:
        self._calls = calls

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        """Send a request to the agent of a node, and return the answer. Raises ApiError."""
        call = manager_pb2.AgentCall(
            node=node.metadata.name,
            method=method,
            request=request.SerializeToString(),
            timeout_ms=int(timeout_s * 1000),
        )
        answer = message_factory.GetMessageClass(_AGENT.methods_by_name[method].output_type)
        return await self._calls.call("AskAgent", call, answer)


class RemoteKinds:
    """The kinds that the replica serves. They are read again whenever a CustomResourceDefinition changes.

    Implements :class:`~controlplane.client.caches.KindSource`. Await :meth:`load` before the first use, and keep
    :meth:`run` running.
    """

    def __init__(self, calls: SocketCalls, informers: SharedInformers, clock: Clock) -> None:
        self._calls = calls
        self._informers = informers
        self._clock = clock
        self._known: tuple[KindInfo, ...] = KINDS
        self._followers: list[Callable[[], None]] = []
        self._changed = asyncio.Event()
        informers.of(DEFINITIONS.as_type).on_change(lambda _old, _new: self._changed.set())

    def all(self) -> Sequence[KindInfo]:
        """Return each kind once, in its stored version."""
        return self._known

    def follow(self, fn: Callable[[], None]) -> None:
        """Call ``fn`` whenever the kinds have changed."""
        self._followers.append(fn)

    async def load(self) -> None:
        """Read the kinds from the replica. Repeat the request until the replica answers."""
        while True:
            try:
                answer = await self._calls.call("Kinds", api_pb2.KindsRequest(), api_pb2.KindsResponse)
                break
            except ApiError as error:
                log.warning("event=kinds_not_read reason=%s", error)
                await self._clock.sleep(_RETRY_S)
        before, self._known = self._known, tuple(map(_info, answer.kinds))
        if before == self._known:
            return
        for gone in set(before) - set(self._known):
            self._informers.forget(gone)
        for changed in self._followers:
            changed()

    async def run(self) -> None:
        """Follow changes until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self.load()


def _info(kind: api_pb2.Kind) -> KindInfo:
    typed = _TYPED.get((kind.api_version, kind.kind))
    return typed or KindInfo(
        api_pb2.Unstructured, kind.kind, kind.api_version, kind.resource, "unstructured", kind.namespaced
    )
