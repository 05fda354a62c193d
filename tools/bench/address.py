"""Measures the gap at an application's address when the plug of its machine is pulled, beside keepalived.

The same three machines run Quarterdeck and keepalived, which holds two further addresses. All three addresses are on
one machine, so one pulled plug measures all of them.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.machine_cluster import MachineCluster
from chaos.judge.availability import Window, longest_gap
from chaos.judge.paths import PUBLISHED
from chaos.run.machines import temporary_machines
from chaos.run.steady_state import SteadyState
from chaos.workload import fetch
from chaos.workload.paths import find_paths
from controlplane.qd.local_cluster.faults.hosts import missing
from tools.bench.context import BenchContext

__all__ = ["address", "find_keepalived", "keepalived_config"]

#: The name of each result, with the number of keepalived's address and its settings besides the defaults.
_INSTANCES: Final[Mapping[str, tuple[int, str]]] = {
    "gap, beside keepalived with its defaults": (101, ""),
    "gap, beside keepalived with adverts every 100 ms": (102, "version 3\n  advert_int 0.1"),
}
_MACHINES, _PORT = 3, 8001
_EVERY_S, _TIMEOUT_S = 0.02, 2.0
_BEFORE_S, _AFTER_S, _PATIENCE_S = 1.0, 7.0, 60.0
#: The server behind keepalived's addresses. It answers on its own machine, so no proxy adds to keepalived's gap.
_SERVER: Final = f"""
import socket
with socket.create_server(("", {_PORT})) as server:
    while True:
        with server.accept()[0] as client:
            try:
                client.recv(1024)
                client.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
            except OSError:
                pass
"""

_Target = tuple[str, int]


def find_keepalived() -> str | None:
    """Return the path of keepalived, or None if it is not installed."""
    return shutil.which("keepalived", path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin")


def keepalived_config(addresses: Mapping[int, str], priority: int) -> str:
    """Return the configuration of one machine. ``addresses`` has the address for the number of each instance."""
    return "".join(
        f"vrrp_instance address{number} {{\n  interface eth0\n  virtual_router_id {number}\n  priority {priority}\n"
        f"  {settings}\n  virtual_ipaddress {{\n    {addresses[number]}\n  }}\n}}\n"
        for number, settings in _INSTANCES.values()
    )


async def address(context: BenchContext) -> None:
    """Measure the longest time without an answer at each address, in each round."""
    keepalived = find_keepalived()
    if (why := missing()) is not None or keepalived is None:
        context.skipped = why or "not installed: keepalived"
        return
    context.step("three machines with an application")
    async with (
        temporary_machines(context.folder / "address", _MACHINES, release="", say=context.say) as local,
        TestCluster.open(local, say=context.say) as cluster,
    ):
        theirs = {name: (local.machines.hosts.free_address(number), _PORT) for name, (number, _) in _INSTANCES.items()}
        for _ in range(context.settings.rounds):
            context.step("gap at the address after a pulled plug: quarterdeck and keepalived")
            await SteadyState(cluster, _MACHINES).prepare()
            ours = next(path.address for path in await find_paths(local) if path.part == PUBLISHED)
            (victim,) = await run_in_thread(local.holders)
            if ours[0] != local.address:
                raise RuntimeError(f"the LoadBalancer publishes {ours[0]}, and not the address {local.address}")
            async with _running_keepalived(keepalived, local, victim):
                gaps_s = await _gaps(local, victim, [ours, *theirs.values()])
            for name, target in theirs.items():
                context.figures.note(True, name, gaps_s[ours], "s", higher_is_better=False)
                context.figures.note(False, name, gaps_s[target], "s", higher_is_better=False)
            await run_in_thread(local.machines.plug_in, victim)


@asynccontextmanager
async def _running_keepalived(program: str, local: MachineCluster, holder: str) -> AsyncIterator[None]:
    """Run keepalived and its server on all machines, from the moment at which only ``holder`` has its addresses."""
    hosts, folder = local.machines.hosts, local.machines.folder
    addresses = {number: hosts.free_address(number) for number, _ in _INSTANCES.values()}
    async with AsyncExitStack() as stack:
        # Equal priorities make keepalived slower, because two machines then take the address at the same time.
        for priority, name in enumerate(sorted(local.names, key=lambda name: name == holder), 100):
            files = folder / f"keepalived-{name}"
            files.with_suffix(".conf").write_text(keepalived_config(addresses, priority))
            flags = f"--use-file={files}.conf", f"--pid={files}.pid", f"--vrrp_pid={files}-vrrp.pid"
            for command in (
                (program, "--dont-fork", "--vrrp", "--no-syslog", *flags),
                (sys.executable, "-Ic", _SERVER),
            ):
                process = await asyncio.create_subprocess_exec(*hosts.enter(name), *command, start_new_session=True)
                stack.push_async_callback(_end, process)
        deadline_s = time.monotonic() + _PATIENCE_S
        while not await run_in_thread(lambda: all(hosts.holders(one) == [holder] for one in addresses.values())):
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"keepalived has not put its addresses on {holder} within {_PATIENCE_S:g} s")
            await asyncio.sleep(0.2)
        yield


async def _end(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):  # the process has died with its machine
        process.terminate()
    await process.wait()


async def _gaps(local: MachineCluster, victim: str, targets: list[_Target]) -> dict[_Target, float]:
    """Pull the victim's plug under steady requests. Return the longest time without an answer of each target."""
    answered_ns: dict[_Target, list[int]] = {target: [] for target in targets}

    async def ask(target: _Target) -> None:
        if await fetch(*target, timeout_s=_TIMEOUT_S) is None:
            answered_ns[target].append(time.monotonic_ns())

    async def ask_on(group: asyncio.TaskGroup) -> None:
        while True:
            for target in targets:
                group.create_task(ask(target))
            await asyncio.sleep(_EVERY_S)

    async with asyncio.TaskGroup() as group:
        asking = group.create_task(ask_on(group))
        await asyncio.sleep(_BEFORE_S)
        begin_ns = time.monotonic_ns()
        await run_in_thread(local.machines.pull_plug, victim)
        await asyncio.sleep(_AFTER_S)
        window = Window(begin_ns, time.monotonic_ns())
        asking.cancel()
    for (host, _), moments in answered_ns.items():
        if not moments or moments[0] > begin_ns or moments[-1] < window.end_ns - 1e9:
            raise RuntimeError(f"{host} did not answer before the plug was pulled, or not {_AFTER_S:g} s after that")
    return {target: longest_gap(moments, window).seconds for target, moments in answered_ns.items()}
