"""Gives a running machine new settings. Its processes restart as in an upgrade, so the pods keep running."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.client import UnavailableError
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.qd.machine import trial
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.backups import refuse_plain_archive
from controlplane.qd.machine.cleanup import check_runtime
from controlplane.qd.machine.maintenance_lock import MaintenanceError
from controlplane.qd.machine.programs import command_of, is_installed_build, is_serving, try_programs
from controlplane.qd.machine.running import COMMAND, MAKE_ROOM, check_ports, processes_of
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.builds import build_at
from controlplane.transport.tls import Reloader

__all__ = ["reconfigure"]

_RESTART_S: Final = 120.0
_POLL_S: Final = 0.25


async def reconfigure(
    folder: Path, before: MachineSettings, after: MachineSettings, say: Callable[[str], None], clock: Clock
) -> None:
    """Restart a machine with other settings. If it does not start with them, it continues with the old ones.

    Raises:
        ConfigError, MaintenanceError, ApiError
    """
    if before.node and not after.node:
        raise ConfigError("--no-node ends all pods here: first drain this machine, and stop it")
    check_runtime(folder / "node", before, after)
    if before.entrance != after.entrance:
        check_ports(after)
    if (build := await build_at(before.http if before.replica else before.agent_http)) and not is_installed_build(
        build
    ):
        raise ConfigError("the restart would also install another release, so nothing was changed: run `qd upgrade`")
    refuse_plain_archive(after, "add --replica-arg=--archive-recipients=/PATH/TO/RECIPIENTS")
    await try_programs(folder, after)
    async with AsyncExitStack() as stack:
        lock = None
        if before.replica:
            admin = ClusterAdmin([*before.endpoints, before.client, after.client], Reloader(pki_of(folder).admin), say)
            await stack.enter_async_context(admin)
            try:
                lock = await stack.enter_async_context(admin.lock(MaintenanceKind.RESTART, "qd server", before.name))
            except UnavailableError as error:  # the new settings may be the repair
                say(f"warning: cannot take the maintenance lock: {error.message}")
            else:
                await lock.step("restart with new settings", must_finish=False)
        say(f"restarting {after.name} with the new settings; the pods continue to run")
        try:
            await _restart(folder, before, after, clock)
        except asyncio.CancelledError:
            if lock is not None:
                lock.must_expire = True
            raise


async def _restart(folder: Path, before: MachineSettings, after: MachineSettings, clock: Clock) -> None:
    command, deadline_s = command_of(folder), clock.monotonic() + _RESTART_S
    trial.begin(folder, before, after)
    os.kill(command, MAKE_ROOM)
    while trial.is_open(folder) or not await is_serving(before if trial.is_refused(folder) else after):
        if processes_of(folder).pid(COMMAND) != command:
            trial.take_back(folder, "`qd server` has ended. Unless systemd restarts it, run it again")
            break
        if clock.monotonic() > deadline_s:
            break
        await clock.sleep(_POLL_S)
    trial.check_refusal(folder)
    if not await is_serving(after):
        raise MaintenanceError(f"{after.name} has the new settings, but does not serve yet: see `qd status`")
