"""Reports the gRPC calls that change the cluster itself, with their authenticated users."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from controlplane.api.replica_group import ReplicaGroup
from controlplane.transport.handlers import WrappingInterceptor, respond
from controlplane.transport.tls import caller_of

__all__ = ["MaintenanceInterceptor"]


class MaintenanceInterceptor(WrappingInterceptor):
    """Passes a sentence about each such call to ``note``. Place it after the authorization."""

    def __init__(self, group: ReplicaGroup, note: Callable[[str], None]) -> None:
        super().__init__()
        self._group = group
        self._note = note
        self._actions: dict[str, Callable[[Any], str]] = {
            "/etcdserverpb.Cluster/MemberAdd": lambda ask: f"added a replica at {', '.join(ask.peerURLs)}",
            "/etcdserverpb.Cluster/MemberPromote": lambda ask: f"promoted replica {self._name(ask.ID)}",
            "/etcdserverpb.Cluster/MemberUpdate": lambda ask: f"changed the address of replica {self._name(ask.ID)}",
            "/etcdserverpb.Cluster/MemberRemove": lambda ask: f"removed replica {self._name(ask.ID)}",
            "/etcdserverpb.Maintenance/MoveLeader": lambda _: "moved the leader",
            "/quarterdeck.v1.Operator/Restore": lambda ask: "restored a snapshot" if ask.HasField("commit") else "",
            "/quarterdeck.internal.v1.Stores/Move": _store_move,
        }

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        if (describe := self._actions.get(method)) is None:
            return inner

        async def unary(request: Any, context: Any) -> Any:
            action = describe(request)  # a removed member has no name afterwards
            answer = await inner(request, context)
            self._report(context, action)
            return answer

        async def streaming(request: Any, context: Any) -> None:
            self._report(context, describe(request))  # a successful move restarts this replica
            await respond(inner, request, context)

        return streaming if handler.response_streaming else unary

    def _report(self, context: Any, action: str) -> None:
        if action:
            self._note(f"{caller_of(context) or context.peer()} {action}")

    def _name(self, member_id: int) -> str:
        return next((one.name for one in self._group.status().members if one.id == member_id), "") or f"{member_id:x}"


def _store_move(request: Any) -> str:
    target = "etcd" if request.etcd.endpoints else "the built-in store"
    return "" if request.dry_run else f"asked to move the cluster to {target}"
