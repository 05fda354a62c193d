"""``qd store move`` moves a running cluster to etcd, or back to the built-in store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

import click
import grpc

from controlplane.cli.common import EXIT_UNREACHABLE, CliSettings, coroutine, err, fail, settings_of
from controlplane.cli.options import confirm, destructive_options
from controlplane.cli.store_options import access_of, etcd_options
from controlplane.client import OperatorClient
from controlplane.client.interface import ApiError
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import MoveRequest
from controlplane.pb.quarterdeck.internal.v1.stores_pb2_grpc import StoresStub
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.store.kv import MOVING_CAUSE
from controlplane.transport.channel import new_channel

__all__ = ["store"]

_SETTLE_S: Final = 120.0
_POLL_S: Final = 0.2


@click.group()
def store() -> None:
    """Change where the cluster keeps its state."""


@store.command()
@click.argument("destination", metavar="etcd://HOST:PORT,...|embedded")
@etcd_options
@click.option("--overwrite", is_flag=True, help="Replace the state that an earlier move has left in this etcd.")
@click.option("--leave-other-keys", is_flag=True, help="Move although clients of the etcd API have keys of their own.")
@destructive_options
@click.pass_context
@coroutine
async def move(
    context: click.Context,
    /,
    destination: str,
    overwrite: bool,
    leave_other_keys: bool,
    dry_run: bool,
    yes: bool,
    **options: Any,
) -> None:
    """Move the running cluster to an etcd that you run, or back to the built-in store.

    Pods keep running, and the API refuses writes meanwhile. The cluster switches after both copies were compared, and
    the old one is kept. If the command is interrupted, the cluster uses one of the two stores: run it again.

    If the cluster already uses this etcd, the command gives its replicas the new addresses and credentials.
    """
    settings, access = settings_of(context), access_of({"store": destination, **options})
    request = MoveRequest(etcd=access, dry_run=dry_run, overwrite=overwrite, leave_other_keys=leave_other_keys)
    if not (before := await _statuses(settings, settings.resolve_endpoints())):
        fail("no replica answers; see `qd status`", EXIT_UNREACHABLE)
    if any(map(_is_moving, before.values())):
        err.print("waiting for the end of an earlier move")
        before = await _settled(settings, before)
    confirm(f"Refuse writes for a while, and move the cluster to {destination}?", yes=yes or dry_run)
    began_s, (endpoint, first) = time.monotonic(), max(before.items(), key=lambda one: one[1].ready)
    steps, failure = await _request(settings, endpoint, request)
    if failure and not steps:
        fail(f"{failure}\nnothing was changed")
    if dry_run:
        err.print("nothing was changed")
        return
    after = await _settled(settings, before)
    is_on_etcd = bool(next(iter(after.values())).store_members)
    has_moved, where = is_on_etcd != bool(first.store_members), "etcd" if is_on_etcd else "the built-in store"
    if failure and not has_moved:
        fail(f"{failure}\nthe cluster still uses {where}, and accepts writes")
    names = ", ".join(sorted(one.name for one in after.values()))
    err.print(f"the cluster uses {where}; serving after {time.monotonic() - began_s:.1f} s: {names}")
    if absent := sorted({one.name for one in first.members} - {one.name for one in after.values()}):
        err.print(f"not seen: {', '.join(absent)}. Keep etcd and its keys until `qd status` shows all replicas")
    if has_moved:
        kept = "the folder before-move-* of each replica's data directory" if is_on_etcd else "etcd"
        err.print(f"the state from before the move stays in {kept} until you delete it")


async def _request(settings: CliSettings, endpoint: str, request: MoveRequest) -> tuple[int, str]:
    """Show the steps of the move. Return their number, and the error that has ended the call."""
    steps = 0
    async with new_channel(endpoint, credentials=settings.credentials()) as channel:
        try:
            async for progress in StoresStub(channel).Move(request):
                err.print(progress.text, markup=False)
                steps += 1
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                return steps, f"the release of the replica at {endpoint} cannot move: run `qd upgrade` first"
            return steps, error.details() or error.code().name
    return steps, ""


def _is_moving(status: StatusResponse) -> bool:
    return any(one.cause == MOVING_CAUSE for one in status.findings)


async def _settled(settings: CliSettings, endpoints: Collection[str]) -> dict[str, StatusResponse]:
    """Wait until the replicas serve from one store. After a while, those that do not answer are left out."""
    began_s = time.monotonic()
    while True:
        if (waited_s := time.monotonic() - began_s) > _SETTLE_S:
            fail("the replicas do not serve, so the outcome of the move is unknown; see `qd status`", EXIT_UNREACHABLE)
        found = await _statuses(settings, endpoints)
        agree = len({bool(one.store_members) for one in found.values()}) == 1
        is_complete = len(found) == len(endpoints) or waited_s > _SETTLE_S / 6
        if agree and is_complete and all(one.ready and not _is_moving(one) for one in found.values()):
            return found
        await asyncio.sleep(_POLL_S)


async def _statuses(settings: CliSettings, endpoints: Collection[str]) -> dict[str, StatusResponse]:
    found = {}
    for endpoint in endpoints:
        async with OperatorClient(endpoint, credentials=settings.credentials()) as replica:
            with suppress(ApiError):  # it is down, or opens the other store
                found[endpoint] = await replica.status()
    return found
