"""Registers the endless gRPC streams in ``api.open_streams``. The resource API registers its own."""

from __future__ import annotations

from typing import Any, Final

import grpc

from controlplane.api.open_streams import OpenStreams, StaleError, StreamKind
from controlplane.etcd.calls import no_leader, requires_leader
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest
from controlplane.transport.handlers import WrappingInterceptor, respond

__all__ = ["StreamGuard"]

_KINDS: Final = {
    "/etcdserverpb.Watch/Watch": StreamKind.WATCH,
    "/v3electionpb.Election/Observe": StreamKind.WATCH,
    "/quarterdeck.internal.v1.Views/Follow": StreamKind.WATCH,
    "/etcdserverpb.Lease/LeaseKeepAlive": StreamKind.ENDLESS,
    "/quarterdeck.internal.v1.Managers/Watch": StreamKind.ENDLESS,
    "/grpc.health.v1.Health/Watch": StreamKind.ENDLESS,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": StreamKind.ENDLESS,
}


class StreamGuard(WrappingInterceptor):
    """Ends these streams with Unavailable, after which etcd's clients resume them on another replica."""

    def __init__(self, streams: OpenStreams) -> None:
        super().__init__()
        self._streams = streams

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        if (kind := _KINDS.get(method)) is None:
            return inner

        async def handle(request: Any, context: Any) -> None:
            try:
                # A node leaves a stale replica by itself, and only if another one is up to date.
                if outlasts := isinstance(request, ViewRequest) and request.outlasts_staleness:
                    self._streams.check_fresh()
                async with self._streams.guard(StreamKind.ENDLESS if outlasts else kind):
                    await respond(inner, request, context)
            except StaleError as error:
                raise no_leader() if requires_leader(context) else error from None

        return handle
