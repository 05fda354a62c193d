"""Asks a replica to move the store (``replica.moving``) under the maintenance lock, and finds out the result."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AsyncExitStack, suppress
from typing import Final

import grpc

from controlplane.client import OperatorClient, UnavailableError
from controlplane.client.interface import ApiError
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import MoveRequest
from controlplane.pb.quarterdeck.internal.v1.stores_pb2_grpc import StoresStub
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.maintenance_lock import MaintenanceError
from controlplane.store.kv import MOVING_CAUSE
from controlplane.transport.channel import new_channel

__all__ = ["NoReplicaError", "move_store"]

_SETTLE_S: Final = 120.0
_POLL_S: Final = 0.2


class NoReplicaError(MaintenanceError):
    """The replicas do not answer."""


async def move_store(admin: ClusterAdmin, request: MoveRequest, command: str, confirm: Callable[[], None]) -> None:
    """``confirm`` is called before the first change. Raises MaintenanceError and ApiError."""
    if not (before := await _statuses(admin, admin.endpoints)):
        raise NoReplicaError("no control-plane replica answers; see `qd status`")
    if any(map(_is_moving, before.values())):
        admin.say("waiting for the end of an earlier move")
        before = await _settled(admin, before)
    confirm()
    began_s, (endpoint, first) = admin.clock.monotonic(), max(before.items(), key=lambda one: one[1].ready)
    async with AsyncExitStack() as stack:
        lock, moves = admin.lock(MaintenanceKind.MOVE, command), request.HasField("etcd") != bool(first.store_members)
        if request.dry_run and moves:
            await lock.check_free()
        elif not request.dry_run:
            try:
                await stack.enter_async_context(lock)
            except UnavailableError:
                if moves:  # otherwise the new addresses or credentials of etcd are the repair
                    raise
            if moves:
                await lock.step("copy and compare the state")
        steps, failure = await _request(admin, endpoint, request)
        if failure and not steps:
            lock.is_finished = True
            raise MaintenanceError(f"{failure}\nnothing was changed")
        if request.dry_run:
            admin.say("nothing was changed")
            return
        after = await _settled(admin, before)
        lock.is_finished = True
        _report(admin, first, after, failure, admin.clock.monotonic() - began_s)


def _report(
    admin: ClusterAdmin, first: StatusResponse, after: dict[str, StatusResponse], failure: str, took_s: float
) -> None:
    is_on_etcd = bool(next(iter(after.values())).store_members)
    has_moved, where = is_on_etcd != bool(first.store_members), "etcd" if is_on_etcd else "the built-in store"
    if failure and not has_moved:
        raise MaintenanceError(f"{failure}\nthe cluster still uses {where}, and accepts writes")
    names = ", ".join(sorted(one.name for one in after.values()))
    admin.say(f"the cluster uses {where}; serving after {took_s:.1f} s: {names}")
    if absent := sorted({one.name for one in first.members} - {one.name for one in after.values()}):
        admin.say(f"not seen: {', '.join(absent)}. Keep etcd and its keys until `qd status` shows all replicas")
    if has_moved:
        kept = "the folder before-move-* of each replica's data directory" if is_on_etcd else "etcd"
        admin.say(f"the state from before the move stays in {kept} until you delete it")


async def _request(admin: ClusterAdmin, endpoint: str, request: MoveRequest) -> tuple[int, str]:
    """Show the steps of the move. Return their number, and the error that has ended the call."""
    steps = 0
    async with new_channel(endpoint, credentials=admin.tls) as channel:
        try:
            async for progress in StoresStub(channel).Move(request):
                admin.say(progress.text)
                steps += 1
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                return steps, f"the release of the replica at {endpoint} cannot move: run `qd upgrade` first"
            return steps, error.details() or error.code().name
    return steps, ""


def _is_moving(status: StatusResponse) -> bool:
    return any(one.cause == MOVING_CAUSE for one in status.findings)


async def _settled(admin: ClusterAdmin, endpoints: Collection[str]) -> dict[str, StatusResponse]:
    """Wait until the replicas serve from one store. After a while, those that do not answer are left out."""
    began_s = admin.clock.monotonic()
    while True:
        if (waited_s := admin.clock.monotonic() - began_s) > _SETTLE_S:
            raise NoReplicaError("the replicas do not serve, so the outcome of the move is unknown; see `qd status`")
        found = await _statuses(admin, endpoints)
        agree = len({bool(one.store_members) for one in found.values()}) == 1
        is_complete = len(found) == len(endpoints) or waited_s > _SETTLE_S / 6
        if agree and is_complete and all(one.ready and not _is_moving(one) for one in found.values()):
            return found
        await admin.clock.sleep(_POLL_S)


async def _statuses(admin: ClusterAdmin, endpoints: Collection[str]) -> dict[str, StatusResponse]:
    found = {}
    for endpoint in endpoints:
        async with OperatorClient(endpoint, credentials=admin.tls) as replica:
            with suppress(ApiError):  # it is down, or opens the other store
                found[endpoint] = await replica.status()
    return found
