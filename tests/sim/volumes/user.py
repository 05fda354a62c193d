"""The steps of a user. They call the functions behind ``qd backup``, and check what a success promises."""

from __future__ import annotations

import asyncio
import contextlib
import io
from unittest.mock import patch

from controlplane.base.errors import ConfigError
from controlplane.client import ConflictError
from controlplane.client.backup_objects import (
    are_volumes_settled,
    list_backups,
    list_local_volumes,
    read_status,
    write_status,
)
from controlplane.kube.backups import BackupRequests
from controlplane.kube.volume_history import VolumeCatalog
from controlplane.qd.cli_common.common import CommandError
from controlplane.qd.procedures.volumes import accept, choice, claims, move, orders
from controlplane.qd.procedures.volumes.undo import plan_volume_undo, undo_volumes
from tests.sim.volumes.checks import WEEK_MS
from tests.sim.volumes.faults import drained, new_manager

_PATIENCE_S = 60.0


@contextlib.contextmanager
def simulated_terminal(world):
    with (
        patch.multiple(orders, POLL_S=1.0, time=world.clock),
        patch.multiple(move, POLL_S=2.0, SystemClock=lambda: world.clock, SystemRand=lambda: world.rand),
        patch("controlplane.client.backup_objects.SystemRand", lambda: world.rand),
        patch.object(type(orders.err), "print", lambda *_, **__: None),
        contextlib.redirect_stdout(io.StringIO()),
    ):
        yield


async def _succeeds(world, name, command):
    """Run a command, and return whether its exit code is 0. The user interrupts a command that takes long."""
    world.note(name)
    try:
        async with asyncio.timeout(_PATIENCE_S):
            await command
    except (CommandError, ConfigError, ConflictError, TimeoutError) as error:
        world.note(f"  {name} fails: {error!r}")
        return False
    world.counts[name.split()[0]] += 1
    return True


def _got(world, order):
    return {one.old.volume: one.got for one in world.checks.switches if one.order == order}


async def restore(world):
    if not (backups := await list_backups(world.user, "p1")):
        return
    await _restore(world, world.random.choice(backups))


async def _restore(world, backup):
    order, files = world.rand.token(4).hex(), world.place.saved.get(backup.snapshot, {})
    claim = claims.claim_for(backup, "default", world.claim_of(backup.volume))

    async def command():
        plans = await claims.plan_claims(world.user, [(backup, claim)])
        await orders.follow_orders(
            world.user, await claims.order_claims(world.user, plans, order, is_alone=True), order
        )

    if is_done := await _succeeds(world, f"restore {backup.name} as {order}", command()):
        wanted = dict.fromkeys(world.apps[world.app_of[backup.volume]], files.get(backup.handle))
        world.checks.require(6, _got(world, order) == wanted, f"the restore {order} has not brought back its backup")
    return is_done


async def _choose(world, claim, time_ms=None):
    """Return the backups that ``qd backup restore --claim`` takes: one, or one for each command that it offers."""
    backups, live = await list_backups(world.user, "p1"), await list_local_volumes(world.user)

    def backup_for(time_ms, volumes):
        return choice.BackupChoice(backups, time_ms, volumes).for_claim(f"default/{claim}", live)

    try:
        return [backup_for(time_ms, ())]
    except choice.AmbiguousRestoreError as error:
        return [backup_for(one.time_ms, one.volumes) for one in error.choices]


async def _next_backup(world, volume):
    """Wait for a backup of the volume's present files. Return whether it has come."""
    since_ms = world.clock.true_ms()
    for _ in range(40):
        await asyncio.sleep(5)
        own = (one for one in await list_backups(world.user, "p1") if one.volume == volume)
        if any(world.place.true_ms[one.snapshot] > since_ms for one in own):
            return True
    return False


async def restore_recreated_claim(world):
    """The claims of a pod are deleted and created again, once or twice. Then the user wants the first files back.

    This step ends a story, because the other steps expect that each claim keeps its volume.
    """
    app, require = world.random.choice(list(world.apps)), world.checks.require
    position = world.random.randrange(len(world.apps[app]))
    volumes = [claim := world.apps[app][position]]
    if not await are_volumes_settled(world.user) or not await _next_backup(world, claim):
        return
    for _ in range(world.random.choice((1, 1, 2))):
        world.note(f"the claims of {app} are created again")
        world.recreate_claims(app)
        volumes.append(world.apps[app][position])
        await new_manager(world)
        if not await _next_backup(world, volumes[-1]):
            return
    if world.random.random() < 0.5:
        world.note("20 days pass")
        world.clock.skipped_ms += 20 * 86_400_000
        await asyncio.sleep(130)  # retention runs
    offered = await _choose(world, claim, world.random.choice((None, world.clock.wall_ms() + 1)))
    require(6, [one.volume for one in offered] == volumes[::-1], f"the restore of {claim} does not offer all volumes")
    if not await _restore(world, offered[-1]):
        return
    world.counts["recreated claims"] += 1
    restored = world.place.saved[offered[-1].snapshot][offered[-1].handle]
    for is_moved in (False, False, True):
        if is_moved:
            await move_living(world)
        taken = await _choose(world, claim)
        files = world.place.saved[taken[0].snapshot][taken[0].handle]
        require(6, len(taken) == 1 and not restored & ~files, f"the next restore of {claim} ignores the user's choice")
        await _next_backup(world, volumes[-1])


async def move_living(world):
    machine = world.random.choice(list(world.checks.home.values())).machine

    async def command():
        await move.check_movable(world.user, machine.name)
        await move.move_living(world.user, machine.name)

    async with drained(world, machine):
        if await _succeeds(world, f"drain {machine.name} --move-volumes", command()):
            is_empty = all(one.machine is not machine for one in world.checks.home.values())
            world.checks.require(6, is_empty, f"{machine.name} still has a volume")


async def move_lost(world):
    if lost := [one.machine.name for one in world.checks.home.values() if one.is_wiped or not one.machine.has_session]:
        name = world.random.choice(lost)
        await _succeeds(world, f"move {name}", move.move_lost(world.user, [name], dry_run=False, yes=True))


async def undo(world, *, must_work=False):
    checks, now_ms = world.checks, world.clock.true_ms()
    recent = [one for one in checks.switches if one.lost and now_ms - one.time_ms < WEEK_MS - 600_000]
    if not recent:
        return
    volume, order, undone = recent[-1].old.volume, world.rand.token(4).hex(), []

    async def command():
        if (plan := await plan_volume_undo(world.user, "default", volume)) is None:
            raise ConfigError("there is nothing to undo")
        names = world.apps[world.app_of[volume]]
        for switch in (one for one in checks.switches if one.order == plan.id and one.old.volume in names):
            switch.is_handled = True
            if "its last backup" not in plan.lines[0]:
                undone.append((switch.old, switch.old.writes))
        await undo_volumes(world.user, plan, order)

    if await _succeeds(world, f"undo {volume} as {order}", command()):
        for old, writes in undone:
            checks.require(6, not writes & ~_got(world, order)[old.volume], f"the undo {order} has lost writes")
    elif must_work:
        checks.require(3, any(old.is_wiped for old, _ in undone), f"{recent[-1].order} cannot be undone")


async def accept_losses(world):
    world.note("accept")
    accepted = " ".join(loss for _, loss in await accept.accept_losses(world.user, "default", ""))
    for switch in world.checks.switches:
        switch.is_handled |= switch.order in accepted


async def request_backups(world):
    world.note("backup now, and a trial")
    requests = (await read_status(world.user)).requests
    await write_status(world.user, "requests", BackupRequests(requests.volumes + 1, trial=requests.trial + 1))


async def rewind(world):
    """Restore an earlier snapshot of the objects, unless ``qd snapshot restore`` would warn."""
    if await are_volumes_settled(world.user) and world.is_serving and world.place.state != "away":
        world.rewind(*world.random.choice(world.snapshots))


async def second_cluster(world):
    """A copy of the cluster is restored beside it, and lists the present backups in its own catalog."""
    backups = {one.name: one for one in world.checks.backups() if one.snapshot in world.place.saved}
    if world.place.state == "well" and "c2" not in world.place.catalogs:
        world.note("a second cluster uses the place")
        world.place.catalogs["c2"] = VolumeCatalog(backups)
        await asyncio.sleep(30)  # a cleanup that has read the catalogs before may still run
        world.checks.foreign = {one.snapshot for one in backups.values()} & world.place.saved.keys()


async def bad_backups(world):
    """For a while, the new scheduled backups of one application cannot be read."""
    world.damaging = world.random.choice(list(world.apps))
    world.note(f"the new backups of {world.damaging} are damaged")
    await asyncio.sleep(120)
    world.damaging = ""


COMMANDS = {
    restore: 3, move_living: 2, move_lost: 3, undo: 3, accept_losses: 1, request_backups: 1, rewind: 3,
    second_cluster: 1, bad_backups: 1,
}  # fmt: skip
