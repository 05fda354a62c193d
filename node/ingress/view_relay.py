"""Passes the agent's view on to the Ingress server, over a pair of sockets. So a machine needs only one stream.

Each message is a ViewUpdate after its length. If the link ends, the server follows the replicas itself.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from typing import Any, Final

from controlplane.base.limits import MIB
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES
from controlplane.kube.kinds import info_of
from controlplane.node_views.contents import INGRESS_SECRETS
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import TopicUpdate, ViewUpdate

__all__ = ["INGRESS_KINDS", "RELAY_VARIABLE", "ViewRelay", "relayed_updates"]

#: The environment variable with the number of the server's socket.
RELAY_VARIABLE: Final = "QD_INGRESS_VIEW_FD"
INGRESS_KINDS: Final[tuple[Any, ...]] = (Service, EndpointSlice, INGRESSES, INGRESS_CLASSES)
_TOPICS: Final = frozenset({INGRESS_SECRETS, *(info_of(kind).resource for kind in INGRESS_KINDS)})
#: The link ends if the server has not read this much.
_UNREAD_BYTES_MAX: Final = 64 * MIB
_LENGTH_BYTES: Final = 4


class ViewRelay:
    """The agent's end of the link to one server at a time."""

    def __init__(self, view: NodeView) -> None:
        self._view = view
        self._socket: socket.socket | None = None
        self._unsent = bytearray()
        if info_of(INGRESSES).resource in view.resources:
            view.resources.append(INGRESS_SECRETS)
        view.listeners.append(self._pass_on)

    def open(self) -> socket.socket:
        """Start a new link with the whole view, which must be filled. The server must inherit the result."""
        self.close()
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        self._send(b"".join(topic.catch_up() for name, topic in self._view.topics.items() if name in _TOPICS))
        return theirs

    def close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_writer(self._socket)
            self._socket.close()
        self._socket, self._unsent = None, bytearray()

    def _pass_on(self, updates: Iterable[TopicUpdate]) -> None:
        if len(self._unsent) > _UNREAD_BYTES_MAX:
            self.close()
        if self._socket is not None and (needed := [one for one in updates if one.name in _TOPICS]):
            self._send(ViewUpdate(topics=needed).SerializeToString())

    def _send(self, topics: bytes) -> None:
        assert self._socket is not None
        update = topics + ViewUpdate(is_complete=True, revisions=self._view.revisions).SerializeToString()
        self._unsent += len(update).to_bytes(_LENGTH_BYTES) + update
        asyncio.get_running_loop().add_writer(self._socket, self._write, self._socket)

    def _write(self, link: socket.socket) -> None:
        try:
            with suppress(BlockingIOError):
                del self._unsent[: link.send(self._unsent)]
        except ConnectionError:  # the server has ended, and its successor gets a new link
            self.close()
            return
        if not self._unsent:
            asyncio.get_running_loop().remove_writer(link)


async def relayed_updates() -> AsyncIterator[ViewUpdate]:
    """Yield the agent's updates until the link ends. This part runs in the server."""
    reader, writer = await asyncio.open_connection(sock=socket.socket(fileno=int(os.environ[RELAY_VARIABLE])))
    try:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
                yield ViewUpdate.FromString(await reader.readexactly(length))
    finally:
        writer.close()
