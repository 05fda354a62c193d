"""Sets up the machines of an experiment and removes them, and has the probes for such experiments."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.machine_cluster import MachineCluster, remove_machines
from chaos.cluster.undo import DeviationError, ImpossibleError, only_one
from chaos.faults.machines import machines_of
from chaos.run.trial import Trial
from chaos.workload.application import application
from chaos.workload.fleet import fleet_objects
from chaos.workload.paths import PathClients
from controlplane.base.event_loop.cancellation import keep_cancellation

__all__ = [
    "connections_ended",
    "connections_kept",
    "empty_machines",
    "one_address_holder",
    "start_machines",
    "temporary_machines",
]

#: The address counts as settled when the same single machine has had it for this time.
_SETTLED_S: Final = 3.0
_POLL_S: Final = 0.05


@asynccontextmanager
async def temporary_machines(
    root: Path, count: int, *, release: str, say: Callable[[str], None], is_fleet: bool = False, store: str = ""
) -> AsyncIterator[MachineCluster]:
    """Create a cluster of machines with the application. Remove it at the end, also after an error or Ctrl-C.

    Raises:
        ConfigError: another run uses the folder, or the release is not available.
        QuarterdeckError: the cluster could not be set up.
    """
    async with empty_machines(root, count, release=release, say=say, is_fleet=is_fleet, store=store) as cluster:
        await start_machines(cluster, say)
        say("starting the application")
        await run_in_thread(cluster.apply, [*application(count), *(fleet_objects() if is_fleet else ())])
        yield cluster


@asynccontextmanager
async def empty_machines(
    root: Path, count: int, *, release: str, say: Callable[[str], None], is_fleet: bool = False, store: str = ""
) -> AsyncIterator[MachineCluster]:
    """Like :func:`temporary_machines`, but nothing runs on the machines yet."""
    with only_one(root):
        if await run_in_thread(remove_machines, root):
            say("removed the machines that a killed run had left")
        cluster = MachineCluster(root, count, release, is_fleet=is_fleet, store=store)
        try:
            say(f"setting up {count} machines{f' with release {release}' if release else ''}")
            await run_in_thread(cluster.build)
            yield cluster
        finally:
            say("removing the machines")
            with keep_cancellation():
                try:
                    await asyncio.gather(*map(cluster.end_task, list(cluster.tasks)))
                finally:
                    await run_in_thread(cluster.remove)


async def start_machines(cluster: MachineCluster, say: Callable[[str], None], *options: str) -> None:
    """Form a cluster of the machines, with its address. ``options`` are for ``qd server`` and ``qd join``. Only one
    machine can join at a time, but the address is set meanwhile. Raises FaultError."""
    machines, (first, *others) = cluster.machines, cluster.names

    async def join_all() -> None:
        for name in others:
            say(f"{name}: qd join")
            await run_in_thread(machines.join, name, first, *options)

    say(f"{first}: qd server")
    await run_in_thread(machines.found, first, *options)
    joining = asyncio.create_task(join_all())
    try:
        say(f"{first}: qd address api {cluster.address}")
        await run_in_thread(machines.qd, first, "address", "api", cluster.address)
        await joining
    finally:
        joining.cancel()
        await asyncio.gather(joining, return_exceptions=True)


def _clients(trial: Trial) -> PathClients:
    if trial.load is None or trial.load.paths is None:
        raise ImpossibleError("the probe needs the workload `kept`")
    return trial.load.paths


async def connections_kept(trial: Trial, within_s: float = 60.0) -> bool:
    """Wait until all kept connections are open."""
    await trial.until(_clients(trial).are_all_kept, within_s, "every machine has connections to the others' pods")
    return True


async def connections_ended(trial: Trial, within_s: float = 12.0) -> bool:
    """Wait until the kept connections to lost machines have ended, and return whether they have. The budget
    ``reset_s`` judges the time."""
    clients = _clients(trial)
    with suppress(DeviationError):
        await trial.until(lambda: not clients.are_any_hanging(), within_s, "the kept connections end")
    return not clients.are_any_hanging()


async def one_address_holder(trial: Trial, within_s: float = 15.0) -> bool:
    """Measure the time from the last healing until exactly one machine has the address and keeps it. Return whether
    that happened. The budget ``address_settled_s`` judges the time."""
    made, holders, since_s = machines_of(trial.cluster), None, trial.now_s()
    deadline_s = since_s + within_s + _SETTLED_S
    trial.observed["address_settled_s"] = None
    while trial.now_s() < deadline_s:
        if (found := await run_in_thread(made.holders)) != holders:
            holders, since_s = found, trial.now_s()
            trial.cluster.say(f"{made.address} is on {' and '.join(found) or 'no machine'}")
        elif len(found) == 1 and trial.now_s() - since_s >= _SETTLED_S:
            trial.observed["address_settled_s"] = round(since_s - trial.last_heal_s, 4)
            return True
        await trial.cluster.clock.sleep(_POLL_S)
    return False
