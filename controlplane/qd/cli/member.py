"""``qd member`` lists, adds and removes the replicas of the cluster, and ``qd leader`` moves the leadership."""

from __future__ import annotations

import contextlib
import json
import shlex
from dataclasses import asdict, dataclass
from typing import Any
from urllib.parse import urlsplit

import click

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.client.interface import ApiError
from controlplane.client.members_client import MembersClient
from controlplane.client.operator_client import OperatorClient
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import (
    Seconds,
    destructive_options,
    may_proceed,
    output_option,
    text_as_progress,
)
from controlplane.qd.cli_common.tables import table

__all__ = ["MemberRow", "leader", "member"]


#: Time between two requests for the members, while waiting for a replica to start.
_AGAIN_S = 0.5


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A member of the cluster. ``status`` is ``unstarted`` until the member's replica has started. ``role`` is leader,
    follower or learner."""

    id: str
    name: str
    status: str
    role: str
    peer: str
    client: str


def _row(found: rpc_pb2.Member, leader_id: int) -> MemberRow:
    role = "learner" if found.isLearner else "leader" if leader_id == found.ID else "follower"
    started = bool(found.clientURLs)
    return MemberRow(
        f"{found.ID:x}", found.name, "started" if started else "unstarted", role,
        _address(found.peerURLs), _address(found.clientURLs),
    )  # fmt: skip


def _address(urls: Any) -> str:
    return urlsplit(urls[0]).netloc if urls else ""


def _client(settings: CliSettings) -> MembersClient:
    return MembersClient(settings.resolve_endpoints(), credentials=settings.credentials())


async def _rows(client: MembersClient) -> list[MemberRow]:
    leader_id = await client.leader()
    return sorted((_row(found, leader_id) for found in await client.members()), key=lambda row: (row.name, row.id))


def _show(rows: list[MemberRow], output: str) -> None:
    if output == "json":
        click.echo(json.dumps([asdict(row) for row in rows], indent=2))
        return
    cells = [[row.name or "-", row.id, row.status, row.role, row.peer, row.client or "-"] for row in rows]
    click.echo(table(["NAME", "ID", "STATUS", "ROLE", "PEER", "CLIENT"], cells))


async def _find(
    client: MembersClient, which: str, *, within_s: float = 0, clock: Clock | None = None
) -> rpc_pb2.Member:
    """Find a member by name or id. A member has no name before its replica has started. So while there are members
    without a name, search again until the time limit."""
    clock = clock or SystemClock()
    deadline_s = clock.monotonic() + within_s
    while True:
        members = await client.members()
        found = [each for each in members if which in (each.name, f"{each.ID:x}")]
        if found:
            return found[0]
        unstarted = ", ".join(f"{each.ID:x}" for each in members if not each.name)
        if not unstarted or clock.monotonic() >= deadline_s:
            known = ", ".join(sorted(each.name or f"{each.ID:x}" for each in members))
            more = f"; {unstarted} has no name, because its replica has never started" if unstarted else ""
            fail(f"no member {which!r}; there are: {known}{more}")
        await clock.sleep(_AGAIN_S)


@click.group()
def member() -> None:
    """List, add, move, remove and promote control-plane replicas while the cluster runs."""


@member.command("list")
@output_option
@click.pass_context
@coroutine
async def list_members(context: click.Context, output: str) -> None:
    """List the members."""
    async with _client(settings_of(context)) as client:
        _show(await _rows(client), output)


@member.command()
@click.argument("name")
@click.option("--peer", required=True, metavar="HOST:PORT", help="Address for the other replicas.")
@click.option(
    "--client", "client_address", metavar="HOST:PORT", help="Address for clients; only used in the printed command."
)
@click.option("--metrics", metavar="HOST:PORT", help="HTTP address for metrics; only used in the printed command.")
@click.option("--voter", is_flag=True, help="The member votes as soon as it has caught up, without `promote`.")
@click.option("--non-voting", is_flag=True, help="The member serves the API, but never votes. A cluster may have four.")
@click.option(
    "--wait",
    "wait_s",
    type=Seconds(),
    help="Wait up to this time (120, 2m) until the replica has started and caught up, then promote it.",
)
@output_option
@click.pass_context
@coroutine
async def add(
    context: click.Context,
    name: str,
    peer: str,
    client_address: str | None,
    metrics: str | None,
    voter: bool,
    non_voting: bool,
    wait_s: float | None,
    output: str,
) -> None:
    """Add a member, and print the command that starts its replica.

    The member starts as a learner: it receives all data, but does not count for the majority. When it has caught up,
    `qd member promote NAME` makes it a voter. --wait does this automatically.

    With --non-voting it stays a learner, and adds capacity for reads and watches without making writes wait for it.
    """
    split_address(peer)
    if voter and wait_s is not None:
        raise ConfigError("--wait promotes a learner, so it cannot be used with --voter")
    if non_voting and (voter or wait_s is not None):
        raise ConfigError("--voter and --wait make the member vote, so they cannot be used with --non-voting")
    settings = settings_of(context)
    async with _client(settings) as client:
        if any(each.name == name for each in await client.members()):
            fail(f"member {name!r} exists already; remove it first, or choose another name")
        added = await client.add(peer, learner=not voter)
        running = settings.resolve_endpoints()
        flags = [*await _join_flags(settings, running), *(["--non-voting"] if non_voting else [])]
        tls = settings.credentials() is not None
        command = _start_command(name, peer, client_address, metrics, running, flags=flags, tls=tls)
        if output == "json":
            click.echo(json.dumps({**asdict(_row(added, 0)), "name": name, "start": command}, indent=2))
        else:
            err.print(f"member {name} added with id {added.ID:x}; start its replica with an empty data directory:")
            click.echo(command)
        if wait_s is not None:
            await _promote(client, added.ID, name, wait_s)
        elif voter:
            err.print("it votes as soon as it has caught up")
        elif non_voting:
            err.print("it serves as soon as it has caught up, and does not vote")
        else:
            err.print(f"after it has caught up, run: qd member promote {name}")


async def _join_flags(settings: CliSettings, endpoints: list[str]) -> list[str]:
    """Return the shared settings of the cluster as flags, from the first replica that answers. Empty if that replica is
    too old to report them."""
    for endpoint in endpoints:
        async with OperatorClient(endpoint, credentials=settings.credentials()) as replica:
            with contextlib.suppress(ApiError):
                return list((await replica.status()).join_flags)
    return []


def _start_command(
    name: str, peer: str, client: str | None, metrics: str | None, running: list[str], *, flags: list[str], tls: bool
) -> str:
    addresses = f"{peer}@{client or 'CLIENT_HOST:PORT'}@{metrics or 'METRICS_HOST:PORT'}"
    words = ["python", "-m", "controlplane", "--name", name, "--data-dir", name]
    words += ["--initial-cluster", f"{name}={addresses}", "--initial-cluster-state", "existing"]
    words += ["--join", ",".join(running), *flags]
    if tls:
        words += ["--tls-ca", "ca.crt", "--tls-cert", f"{name}.crt", "--tls-key", f"{name}.key"]
    return shlex.join(words)


@member.command()
@click.argument("which", metavar="NAME|ID")
@click.option("--peer", required=True, metavar="HOST:PORT", help="New address for the other replicas.")
@output_option
@click.pass_context
@coroutine
async def update(context: click.Context, which: str, peer: str, output: str) -> None:
    """Change the peer address of a member.

    A replica that starts with a new address in --initial-cluster does this automatically. Use this command if the
    replica does not know the address at which others reach it, or has never started.
    """
    split_address(peer)
    async with _client(settings_of(context)) as client:
        found = await _find(client, which)
        await client.update(found.ID, peer)
        err.print(f"peer address of member {found.name or which}: {peer}", markup=False)
        _show(await _rows(client), output)


@member.command()
@click.argument("which", metavar="NAME|ID")
@output_option
@destructive_options
@click.pass_context
@coroutine
async def remove(context: click.Context, which: str, output: str, dry_run: bool, yes: bool) -> None:
    """Remove a member for good. Its replica stops, and cannot return with its old data.

    The certificates of a machine of `qd server` or `qd join` are revoked. It stops its pods, and keeps its volumes.
    `qd join` with a new token brings it back.
    """
    # These imports are slow.
    from controlplane.qd.machine.admin import ClusterAdmin
    from controlplane.qd.machine.removal import is_being_removed, remove_member
    from controlplane.qd.machine.volumes import describe_volumes_on
    from controlplane.qd.procedures.revocation import machine_credentials

    settings = settings_of(context)
    async with settings.admin() as admin:
        members, is_machine = await admin.members.members(), await machine_credentials(settings) is not None
        is_gone = all(one.name != which for one in members) and await is_being_removed(admin, [which])
        gone = rpc_pb2.Member(name=which) if is_gone else await _find(admin.members, which)
        for line in await describe_volumes_on(admin.api, [gone.name]) if is_machine and gone.name else ():
            err.print(line)
    action = (
        f"remove member {gone.name or which} for good" + ", stop its pods, and revoke its certificates" * is_machine
    )
    with text_as_progress(output):
        proceeds = may_proceed(action, dry_run=dry_run, yes=yes)
    if proceeds:
        others = [_address(one.clientURLs) for one in members if one.clientURLs and one.ID != gone.ID]
        endpoints = sorted([*admin.endpoints, *others], key=lambda one: one == _address(gone.clientURLs))
        revokes = is_machine and bool(gone.name)
        async with ClusterAdmin(endpoints, admin.tls, err.print) as admin:
            await remove_member(admin, gone.name or which, gone.ID, settings.command_line(), revokes=revokes)
        if revokes:
            err.print("it also had the keys of an administrator: if others can read its disk, run `qd certs rotate`")
    if output == "json":
        click.echo(json.dumps(asdict(_row(gone, 0)), indent=2))


@member.command()
@click.argument("which", metavar="NAME|ID")
@click.option(
    "--wait",
    "wait_s",
    type=Seconds(),
    default=0,
    help="Retry up to this time (120, 2m) until the member has caught up. Default: one attempt.",
)
@output_option
@click.pass_context
@coroutine
async def promote(context: click.Context, which: str, wait_s: float, output: str) -> None:
    """Make a learner a voter, once it has caught up."""
    async with _client(settings_of(context)) as client:
        clock = SystemClock()
        began_s = clock.monotonic()
        found = await _find(client, which, within_s=wait_s)
        left_s = max(0.0, wait_s - (clock.monotonic() - began_s))
        await _promote(client, found.ID, found.name or which, left_s)
        _show(await _rows(client), output)


async def _promote(client: MembersClient, member_id: int, name: str, wait_s: float) -> None:
    if wait_s > 0:
        err.print(f"waiting up to {wait_s:g} s until {name} has caught up")
    await client.promote_within(member_id, wait_s, SystemClock())
    err.print(f"member {name} is a voter now")


@click.group()
def leader() -> None:
    """Move the leader."""


@leader.command()
@click.argument("which", metavar="[NAME|ID]", required=False)
@output_option
@click.pass_context
@coroutine
async def move(context: click.Context, which: str | None, output: str) -> None:
    """Move leadership to another replica, without interrupting writes. Without a name, the leader chooses the replica
    with the most log entries."""
    async with _client(settings_of(context)) as client:
        before = await client.leader()
        target = 0
        if which is not None:
            chosen = await _find(client, which)
            if chosen.isLearner:
                raise ConfigError(f"member {which} is a learner, which cannot lead; promote it first")
            target = chosen.ID
            if target == before:
                err.print(f"member {chosen.name} is already the leader")
                _show(await _rows(client), output)
                return
        await client.move_leader(target)
        _show(await _rows(client), output)
