"""`make scale`: grow a cluster with simulated nodes, start pods on it, kill its leader on the way, and judge it.

The cluster has three replicas with TLS and backups, as that of `make cluster`. It lives in a temporary folder and is
removed at the end, also after Ctrl-C.

Exit code: 0 PASS, 1 FAIL, 2 the run could not start, 130 interrupted.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections import deque
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import click
import uvloop

from chaos.judge.availability import Window, longest_gap
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.local.programs import compiled
from tools.bench import agents, kubelets, kwok
from tools.bench.apiserver import of_replicas, working
from tools.bench.observer import PODS, ClusterObserver, ReadyPods, observed
from tools.bench.peers import OURS, BenchCluster, started
from tools.bench.scale_verdict import HEADER, ScaleOutcome, figures_line, judge
from tools.bench.usage import usage_of

__all__ = ["ScalePlan", "main"]

_NODES_MAX: Final = 10_000
_PODS_MAX: Final = 150_000
#: Open files that a process needs besides one connection for each node.
_OTHER_FILES: Final = 500
_WRITES: Final = "/api/v1/namespaces/default/configmaps"
_WRITE_PAUSE_S: Final = 0.05
#: The killed leader stays down for this time.
_DOWN_S: Final = 3.0
#: The run lasts at least this long after the kill, so that heartbeats that have stopped then are late.
_AFTER_KILL_S: Final = 22.0
#: The live rate is the average over this number of lines.
_RATE_LINES: Final = 5
_FAILED, _NOT_STARTED, _INTERRUPTED = 1, 2, 130


@dataclass(frozen=True, slots=True)
class ScalePlan:
    """The options of a run. ``kwok`` is the path of that program, if it simulates the nodes."""

    nodes: int
    pods: int
    kwok: str | None
    with_agents: bool
    kill: bool
    timeout_s: float
    stall_s: float

    @property
    def simulator(self) -> str:
        """The name of the process that simulates the nodes."""
        return agents.PROCESS if self.kwok is None else kwok.PROCESS


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--nodes", type=click.IntRange(1, _NODES_MAX), default=100, help="Simulated nodes (NODES).")
@click.option("--pods", type=click.IntRange(1, _PODS_MAX), show_default="10 for each node", help="Pods (PODS).")
@click.option("--kwok", "program", metavar="PATH", help="Let this KWOK program simulate the nodes.")
@click.option(
    "--agents", "with_agents", is_flag=True, help="Simulate our agents, whose heartbeats cost more, not kubelets."
)
@click.option("--kill/--no-kill", default=True, help="Kill the leader when half of the pods are ready.")
@click.option("--timeout", type=click.FloatRange(1), default=1_800.0, help="Seconds until all pods must be ready.")
@click.option("--stall", type=click.FloatRange(0.01), default=5.0, help="Limit for write gaps and GETs, in seconds.")
@click.option("--port-base", type=click.IntRange(1_024, 31_700), default=28_500, help="First of 40 ports (PORT_BASE).")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), help="Copy the processes' logs here.")
def main(
    nodes: int,
    pods: int | None,
    program: str | None,
    with_agents: bool,
    kill: bool,
    timeout: float,
    stall: float,
    port_base: int,
    logs: Path | None,
) -> None:
    pods = pods or 10 * nodes
    try:
        if pods > (room := int(agents.CAPACITY["pods"])) * nodes:
            raise ConfigError(f"{pods:,} pods need at least {-(-pods // room):,} nodes, because a node runs {room}")
        if program and with_agents:
            raise ConfigError("KWOK cannot simulate agents; use either --kwok or --agents")
        plan = ScalePlan(nodes, pods, kwok.find_kwok(program) if program else None, with_agents, kill, timeout, stall)
        _allow_open_files(nodes + _OTHER_FILES)
        with tempfile.TemporaryDirectory(prefix="quarterdeck-scale-") as folder:
            outcome = uvloop.run(_run(plan, Path(folder), port_base, logs))
    except (KeyboardInterrupt, asyncio.CancelledError):
        click.echo("interrupted; the cluster was removed", err=True)
        sys.exit(_INTERRUPTED)
    except ConfigError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(_NOT_STARTED)
    except (QuarterdeckError, RuntimeError) as error:
        click.echo(f"  FAIL  {error}\nverdict: FAIL")
        sys.exit(_FAILED)
    passed, lines = judge(outcome, stall)
    click.echo("\n".join(lines))
    sys.exit(0 if passed else _FAILED)


def _allow_open_files(needed: int) -> None:
    """Raise the limit of open files for this process and its children. Raises ConfigError if it stays too low."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= most < needed:
        raise ConfigError(f"this run needs {needed:,} open files, but `ulimit -Hn` is {most:,}; use fewer nodes")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


async def _run(plan: ScalePlan, folder: Path, port_base: int, logs: Path | None) -> ScaleOutcome:
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # A second signal must not interrupt the removal of the cluster.
        asyncio.get_running_loop().add_signal_handler(signum, lambda: task.cancelling() or task.cancel())
    modules = "compiled modules" if compiled() else "interpreted modules; `make native` compiles them"
    click.echo(f"{plan.nodes:,} simulated nodes and {plan.pods:,} pods on three replicas with TLS ({modules})")
    room = agents.room_for(plan.nodes) if plan.with_agents else ()
    async with started(OURS, folder, port_base, None, room, tls=True, archive=True) as ours:
        try:
            front = of_replicas(ours)
            await working(front)
            if plan.with_agents:
                agents.start_agents(ours, range(plan.nodes))
            elif plan.kwok is None:
                kubelets.start_kubelets(ours, plan.nodes)
            else:
                kwok.start_kwok(plan.kwok, front, await front.follower_url())
            async with observed(front, plan.simulator) as observer:
                return await _ScaleRun(plan, ours, observer).play()
        finally:
            if logs is not None:
                shutil.copytree(ours.cluster.root / "logs", logs, dirs_exist_ok=True)


class _ScaleRun:
    """The steps of a run, on a cluster that serves."""

    def __init__(self, plan: ScalePlan, ours: BenchCluster, observer: ClusterObserver) -> None:
        self._plan = plan
        self._ours = ours
        self._observer = observer
        self._began_s = time.monotonic()
        #: The name of each object that the writer has created -> the time of the acknowledgement.
        self._acknowledged_ns: dict[str, int] = {}
        self._killed = ""

    async def play(self) -> ScaleOutcome:
        plan, observer = self._plan, self._observer
        began_ns = time.monotonic_ns()
        background = [observer.spawn(self._show()), observer.spawn(self._write())]
        if await self._grow():
            self._ours.cluster.check_alive(list(self._ours.endpoints))
        else:
            self._say(f"the time limit of {plan.timeout_s:g} s is over")
        for task in background:
            task.cancel()
        gap = longest_gap(self._acknowledged_ns.values(), Window(began_ns, time.monotonic_ns()))
        gets_s = observer.all_gets_s()
        has_leases = observer.ready_nodes and not plan.with_agents
        heartbeat_s = await kwok.oldest_heartbeat_s(observer.client) if has_leases else None
        self._say("reading all pods and all acknowledged writes")
        ready = ReadyPods(plan.pods)
        async for pod in observer.client.items(PODS):
            ready.record("ADDED", pod)
        stored = {item["metadata"]["name"] async for item in observer.client.items(_WRITES)}
        return ScaleOutcome(
            plan.nodes, len(observer.ready_nodes), observer.lost_nodes, plan.pods, len(ready), self._acknowledged_ns,
            stored, gap.seconds, gets_s, self._killed if plan.kill else "none, as requested", heartbeat_s,
        )  # fmt: skip

    async def _grow(self) -> bool:
        """Add the nodes and then the pods. Return False if the time limit is over first."""
        plan, observer = self._plan, self._observer
        if plan.kwok is not None:
            observer.spawn(kwok.add_nodes(observer.client, range(plan.nodes)))
        if not await observer.until(lambda: len(observer.ready_nodes) == plan.nodes, self._left_s()):
            return False
        self._say(f"{plan.nodes:,} nodes are ready; creating the Deployments")
        began_s = time.monotonic()
        await observer.start_pods(plan.pods)
        fault = observer.spawn(self._kill_leader()) if plan.kill else None
        if not await observer.until(lambda: observer.ready_pods >= plan.pods, self._left_s()):
            return False
        took_s = time.monotonic() - began_s
        self._say(f"{plan.pods:,} pods are ready after {took_s:.1f} s: {plan.pods / took_s:,.0f} pods/s")
        spent = usage_of(self._ours.cluster).cpu_s
        self._say("processor time: " + ", ".join(f"{name} {seconds:.0f} s" for name, seconds in spent.items()))
        if fault is not None:
            await observer.until(fault.done)
        await observer.hold(0)  # raises the errors of the background
        return True

    async def _kill_leader(self) -> None:
        await self._observer.until(lambda: 2 * self._observer.ready_pods >= self._plan.pods)
        self._killed = leader = await self._ours.leader()
        self._ours.signal(leader, signal.SIGKILL)
        self._say(f"killed the leader {leader} with SIGKILL")
        await asyncio.sleep(_DOWN_S)
        await self._ours.restart(leader)
        self._say(f"{leader} serves again")
        await asyncio.sleep(_AFTER_KILL_S - _DOWN_S)

    async def _write(self) -> None:
        for number in count():
            name = f"write-{number}"
            body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}
            await self._observer.client.request("POST", _WRITES, body)
            self._acknowledged_ns[name] = time.monotonic_ns()
            await asyncio.sleep(_WRITE_PAUSE_S)

    async def _show(self) -> None:
        """Print the figures every second."""
        observer, shown = self._observer, 0
        recent = deque([(0.0, 0)], maxlen=_RATE_LINES)
        click.echo(HEADER)
        while True:
            await asyncio.sleep(1)
            usage = await asyncio.to_thread(usage_of, self._ours.cluster, without=[self._plan.simulator])
            at_s, ready = time.monotonic() - self._began_s, observer.ready_pods
            rate = max(0, ready - recent[0][1]) / (at_s - recent[0][0])
            recent.append((at_s, ready))
            gets_s, shown = observer.gets_s[shown:], len(observer.gets_s)
            pods = (ready, self._plan.pods)
            click.echo(figures_line(at_s, len(observer.ready_nodes), pods, rate, gets_s, usage.memory_bytes))

    def _left_s(self) -> float:
        return self._began_s + self._plan.timeout_s - time.monotonic()

    def _say(self, text: str) -> None:
        click.secho(f"{time.monotonic() - self._began_s:4.0f} s  {text}", bold=True)


if __name__ == "__main__":
    main()
