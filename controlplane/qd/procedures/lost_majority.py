"""Continues a cluster from a survivor if the majority of its members is lost for good.

``controlplane.recovery.lost_quorum`` reads and rewrites the data directories.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.files.presence import exists
from controlplane.base.processes.options import split_address
from controlplane.diagnosis.timeline import note_offline
from controlplane.external_etcd.config import REVISION_FILE
from controlplane.qd.cli_common.common import err
from controlplane.qd.cli_common.options import confirm, has_terminal
from controlplane.qd.machine.admin import login_name
from controlplane.raft.types import Member
from controlplane.recovery.lost_quorum import RecoveryPlan, Survivor, inspect, plan, refuse_interrupted
from controlplane.recovery.lost_quorum import recover as carry_out

__all__ = ["recover_from"]

_CONNECT_S = 2.0


async def recover_from(data_dirs: Sequence[Path], *, dry_run: bool, yes: bool) -> None:
    """Show the survivors, ask the user, and make the one with the most entries the only member."""
    survivors = []
    for data_dir in data_dirs:
        if exists(data_dir / REVISION_FILE):
            raise ConfigError(
                f"{data_dir} belongs to a replica on etcd, which needs no majority: start it, or repair etcd"
            )
        if dry_run:
            refuse_interrupted(data_dir)
        try:
            survivors.append(inspect(data_dir))
        except CorruptStateError as error:
            err.print(f"not usable: {error}", markup=False)
    for survivor in survivors:
        click.echo(_line(survivor))
    if not survivors:
        raise CorruptStateError(
            "the cluster cannot be recovered from any of these directories; restore a snapshot instead: qd "
            "snapshot restore"
        )
    decided = plan(survivors)
    await _refuse_running(decided.lost)
    _explain(decided)
    click.echo(
        "  - the old data is kept, but no command goes back, because the old members could form a second cluster"
    )
    if dry_run or not (yes or has_terminal()):
        click.echo("\nNothing was changed. To recover the cluster, run this again with --yes")
        raise click.exceptions.Exit(0 if dry_run else 1)
    confirm(f"Make {decided.chosen.name} the only member?", yes=yes, in_scripts=True)
    backup = carry_out(decided, clock=SystemClock())
    action = f"{login_name()} made {decided.chosen.name} the only member with `qd recover`"
    note_offline(decided.chosen.data_dir, action, SystemClock().wall_ms())
    click.echo(f"\nDone. The original data of {decided.chosen.data_dir} is in {backup}")
    click.echo(
        f"Start {decided.chosen.name} as before. Then add the others again: on machines with `qd token create "
        "--replica` and `qd join`, where --rejoin keeps a surviving machine's volumes; elsewhere with `qd member add` "
        "and empty data directories. For a local cluster, `qd local up` does both."
    )


async def _refuse_running(lost: Sequence[Member]) -> None:
    """Raise ConfigError if a member that counts as lost still runs. It may have newer data, or even a majority."""
    answers = await asyncio.gather(*(_is_listening(one.peer_address) for one in lost))
    running = [
        f"{one.name or f'{one.id:x}'} at {one.peer_address}" for one, runs in zip(lost, answers, strict=True) if runs
    ]
    if running:
        raise ConfigError(
            f"nothing was changed, because these members still run and may have newer data: {', '.join(running)}. If "
            "they and this replica are a majority, start this replica again. Otherwise stop them, and also give "
            "their data directories with --data-dir"
        )


async def _is_listening(address: str) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:  # includes the timeout
        return False
    writer.close()
    return True


def _line(survivor: Survivor) -> str:
    snapshot = f"{survivor.snapshot.index}" if survivor.snapshot else "none"
    return (
        f"{survivor.name}: {survivor.data_dir}: last entry {survivor.index} in term {survivor.term}, known as "
        f"committed up to {survivor.commit_index}, snapshot {snapshot}"
    )


def _explain(decided: RecoveryPlan) -> None:
    members = ", ".join(m.name or f"{m.id:x}" for m in decided.chosen.membership.members)
    click.echo(f"members: {members}; lost: {', '.join(m.name or f'{m.id:x}' for m in decided.lost) or 'none'}")
    click.echo(f"chosen: {decided.chosen.name}, which becomes the only member")
    for warning in decided.warnings():
        click.echo(f"  - {warning}")
