"""The gRPC server of ``controlplane.transport`` for agents, which may import only the client package."""

from __future__ import annotations

from controlplane.transport.server import ServerOptions, new_server
from controlplane.transport.server import listen as listen_on

__all__ = ["ServerOptions", "listen_on", "new_server"]
