"""Flow control for the gRPC calls that are not part of the resource API, above all those of the etcd API.

A FlowSchema matches such a call as a request with the verb ``post`` and the method as its URL, such as
``/etcdserverpb.KV/Put``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc

from controlplane.api.flow.calls import AdmittedMethod
from controlplane.api.flow.control import FlowControl
from controlplane.base.security.identity import Identity
from controlplane.kube.users import UserInfo
from controlplane.transport.handlers import WrappingInterceptor

__all__ = ["FlowInterceptor"]

#: Calls that never wait here: the resource API admits its own, and the others keep the cluster alive.
_NOT_HERE: Final = (
    "/quarterdeck.v1.Resources/", "/quarterdeck.v1.Nodes/", "/quarterdeck.internal.", "/grpc.health.v1.Health/",
)  # fmt: skip
#: Calls with one answer that may wait for another client, or for a disk, without limit. They keep no seat.
_LONG_RUNNING: Final = (
    "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/quarterdeck.v1.Operator/", "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/",
)  # fmt: skip


class FlowInterceptor(WrappingInterceptor):
    """Admits calls through flow control. ``user_of`` names the holder of a certificate, or a caller without one."""

    def __init__(self, control: FlowControl, user_of: Callable[[Identity | None], UserInfo]) -> None:
        super().__init__()
        self._control = control
        self._user_of = user_of

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Wrap the handler so that it runs only after the call has started."""
        if method.startswith(_NOT_HERE):
            return inner
        admitted = AdmittedMethod(self._control, self._user_of, method, inner)
        if handler.response_streaming:
            return admitted.call_streaming
        return admitted.call_long if handler.request_streaming or method.startswith(_LONG_RUNNING) else admitted.call
