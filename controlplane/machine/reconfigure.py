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
from controlplane.machine.admin import ClusterAdmin
from controlplane.machine.maintenance_lock import MaintenanceError
from controlplane.machine.programs import build_at, command_of, is_installed_build, is_serving, try_programs
from controlplane.machine.running import AGENT, COMMAND, MAKE_ROOM, REPLICA, check_ports, processes_of
from controlplane.machine.settings import MachineSettings, pki_of
from controlplane.transport.tls import Reloader

__all__ = ["reconfigure"]

_RESTART_S: Final = 120.0
_POLL_S: Final = 0.25


async def reconfigure(
    folder: Path, before: MachineSettings, after: MachineSettings, say: Callable[[str], None], clock: Clock
) -> None:
    """Restart a machine with other settings. If it ends with them, save the old ones again.

    Raises:
        ConfigError, MaintenanceError, ApiError
    """
    if before.node and not after.node:
        raise ConfigError("--no-node ends all pods here: first drain this machine, and stop it")
    if before.entrance != after.entrance:
        check_ports(after)
    if (build := await build_at(before.http if before.replica else before.agent_http)) and not is_installed_build(
        build
    ):
        raise ConfigError("the restart would also install another release, so nothing was changed: run `qd upgrade`")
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
    processes, deadline_s = processes_of(folder), clock.monotonic() + _RESTART_S
    old = {name: processes.pid(name) for name in [REPLICA] * after.replica + [AGENT] * after.node}
    command = command_of(folder)
    after.save(folder)
    os.kill(command, MAKE_ROOM)
    while any(processes.pid(name) in (pid, None) for name, pid in old.items()) or not await is_serving(after):
        if processes.pid(COMMAND) != command:
            before.save(folder)
            logs = "\n".join(processes.log_tail(name, 3) for name in old)
            raise MaintenanceError(
                f"{after.name} does not start with the new settings, so the old ones are saved again. Unless systemd "
                f"restarts the machine, run `qd server`. The last lines of its logs:\n{logs}"
            )
        if clock.monotonic() > deadline_s:
            raise MaintenanceError(f"{after.name} has the new settings, but does not serve yet: see `qd status`")
        await clock.sleep(_POLL_S)
