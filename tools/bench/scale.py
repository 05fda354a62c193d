"""`make scale`: grow a cluster with simulated nodes, start pods on it, kill its leader twice, and judge it.

The first kill comes when half of the pods are ready. When all are ready, pods are created and deleted at 20 changes a
second, and the second kill comes. The run passes if nothing is lost, no pod is surplus, a kill pauses writes only
briefly, controllers and scheduler soon work again, and Kubernetes' objectives for requests, lists and starts of pods
are met. It also prints the memory and disk of each process, and its processor time: at rest, under the changes, and
for each pod that has started. The run continues for as long as the cluster makes progress.

The Deployments are in ten namespaces. Each has a Service, and those of one namespace have NetworkPolicies. Two real
agents run pods that serve requests, and the run reports how soon the agents route to them.

The cluster has three replicas with TLS and backups, as that of `make cluster`. It lives in a temporary folder and is
removed at the end, also after Ctrl-C. With `--store etcd`, the replicas keep their state in three members of etcd 3.7,
which is built with Go at the first run. The leading replica is killed, and no member of etcd.

Exit code: 0 PASS, 1 FAIL, 2 the run could not start, 3 the outcome is unknown, 130 interrupted.
"""

from __future__ import annotations

import asyncio
import math
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click
import uvloop

from chaos.flood.kube import ListExpiredError
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.local.environment import compiled
from controlplane.local.processes import ProcessError
from controlplane.qd.local_cluster.spec import ARCHIVE, STORES
from tools.bench import agents, kubelets, kwok
from tools.bench.apiserver import ApiFront, find_program, of_replicas, working
from tools.bench.context import BenchContext
from tools.bench.go_programs import current_etcd, put_on_path, version_of
from tools.bench.observer import NAMESPACES, ClusterObserver, ReadyPods, observed
from tools.bench.peers import OURS, PEER, RELEASE, BenchCluster, started
from tools.bench.prober import CHANGES_PER_S, NAMESPACE, WRITES, ProberProcess, TimedKind, probing
from tools.bench.release import Release, prepare_release
from tools.bench.scale_costs import ScaleCosts
from tools.bench.scale_verdict import HEADER, STALL_S, ScaleOutcome, figures_line, judge, times_and_limits
from tools.bench.stock import stock_on
from tools.bench.usage import disk_bytes, usage_of

__all__ = ["ScalePlan", "large_cluster", "main"]

_NODES_MAX: Final = 10_000
_PODS_MAX: Final = 150_000
_TIMEOUT_S: Final = 600.0
#: Open files that a process needs besides one connection for each node.
_OTHER_FILES: Final = 500
#: Room for pods that the prober needs. A run whose nodes are fuller gets one more node.
_PROBER_PODS: Final = 50
#: The time with changes before the second kill. The steady use of processors is measured in it.
_BEFORE_KILL_S: Final = 15.0
_LIST_PAUSE_S: Final = 10.0
#: The killed leader stays down for this time.
_DOWN_S: Final = 3.0
#: The run lasts at least this long after the second kill, so that heartbeats that have stopped then are late.
_AFTER_KILL_S: Final = 22.0
#: The cluster is at rest when the processor times of two periods in a row differ by less than this share.
_REST_TOLERANCE: Final = 0.15
_REST_PERIODS_MAX: Final = 8
#: The live rate is the average over this number of lines.
_RATE_LINES: Final = 5
#: An agent may have four connections: its session, and one to each replica. Many systems allow 20,000 open files.
_AGENTS_PER_PROCESS: Final = 2_500
_REAL_AGENTS: Final = 2
_AGENTS_START_S: Final = 60.0
_FAILED, _NOT_STARTED, _UNKNOWN, _INTERRUPTED = 1, 2, 3, 130


class _CrashError(RuntimeError):
    """A replica or a real agent has ended by itself."""


@dataclass(frozen=True, slots=True)
class ScalePlan:
    """The options of a run. ``kwok`` is the path of that program, if it simulates the nodes."""

    nodes: int
    pods: int
    kwok: str | None
    with_agents: bool
    kill: bool
    timeout_s: float
    on_etcd: bool = False
    release: Release | None = None

    @property
    def simulators(self) -> dict[str, range]:
        """The processes that simulate the nodes by name, with the numbers of their nodes."""
        if not self.with_agents:
            return {agents.PROCESS if self.kwok is None else kwok.PROCESS: range(self.nodes)}
        parts = -(-self.nodes // _AGENTS_PER_PROCESS)
        ranges = [range(self.nodes * part // parts, self.nodes * (part + 1) // parts) for part in range(parts)]
        return {agents.PROCESS + (f"-{part + 1}" if part else ""): numbers for part, numbers in enumerate(ranges)}


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--nodes", type=click.IntRange(1, _NODES_MAX), default=100, help="Simulated nodes (NODES).")
@click.option("--pods", type=click.IntRange(1, _PODS_MAX), show_default="10 for each node", help="Pods (PODS).")
@click.option("--kwok", "program", metavar="PATH", help="Let this KWOK program simulate the nodes.")
@click.option(
    "--agents", "with_agents", is_flag=True, help="Simulate our agents with all their requests, not kubelets."
)
@click.option("--store", type=click.Choice(STORES), default="embedded", help="Where the state is kept (STORE).")
@click.option("--etcd", metavar="PATH", help="The program for --store etcd. Default: etcd 3.7 on PATH, or built.")
@click.option("--release", metavar="REF", help="Run the replicas and real agents of this git ref or folder.")
@click.option("--stock", metavar="PATH", help="Only start the pods, on this kube-apiserver and the programs beside it.")
@click.option("--kill/--no-kill", default=True, help="Kill the leader twice.")
@click.option(
    "--timeout", type=click.FloatRange(1), default=_TIMEOUT_S, help="Seconds without progress that end the run."
)
@click.option(
    "--stall", type=click.FloatRange(0.01), default=STALL_S, help="Limit for the write gap at a kill, in seconds."
)
@click.option(
    "--slack", type=click.FloatRange(1, 100), default=1.0, help="Multiply all time limits, on a busy machine."
)
@click.option("--port-base", type=click.IntRange(1_024, 31_700), default=28_500, help="First of 40 ports (PORT_BASE).")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), help="Copy the processes' logs here.")
def main(
    nodes: int,
    pods: int | None,
    program: str | None,
    with_agents: bool,
    store: str,
    etcd: str | None,
    release: str | None,
    stock: str | None,
    kill: bool,
    timeout: float,
    stall: float,
    slack: float,
    port_base: int,
    logs: Path | None,
) -> None:
    pods = pods or 10 * nodes
    try:
        if pods > (room := int(agents.CAPACITY["pods"])) * nodes:
            raise ConfigError(f"{pods:,} pods need at least {-(-pods // room):,} nodes, because a node runs {room}")
        if program and with_agents:
            raise ConfigError("KWOK cannot simulate agents; use either --kwok or --agents")
        if etcd and store != "etcd":
            raise ConfigError("--etcd needs --store etcd")
        if stock and (with_agents or release or store == "etcd"):
            raise ConfigError("--stock cannot be combined with --agents, --release or --store")
        if room * nodes - pods < _PROBER_PODS:
            nodes += 1
            click.echo("one node is added, because the others have no room for the pods of the measurement")
        program = kwok.find_kwok(program) if program else None
        earlier = prepare_release(release, click.echo, compiled=compiled()) if release else None
        plan = ScalePlan(nodes, pods, program, with_agents, kill, timeout, store == "etcd", earlier)
        # A replica may get two connections of each agent, and gives connections only two thirds of its files.
        files = max(3 * nodes, 4 * min(nodes, _AGENTS_PER_PROCESS)) if with_agents else nodes
        _allow_open_files(files + _OTHER_FILES)
        with tempfile.TemporaryDirectory(prefix="quarterdeck-scale-") as folder:
            if plan.on_etcd or stock:
                etcd = current_etcd(etcd, click.echo)
                put_on_path(etcd, Path(folder) / "bin")
                click.echo(f"the store is etcd {version_of(etcd)}")
            if stock := stock and find_program(stock):
                sys.exit(0 if uvloop.run(_run_stock(plan, Path(folder), port_base, stock)) else _FAILED)
            outcome = uvloop.run(_run(plan, Path(folder), port_base, logs))
    except KeyboardInterrupt, asyncio.CancelledError:
        click.echo("interrupted, so the outcome is unknown; the cluster was removed", err=True)
        sys.exit(_INTERRUPTED)
    except ConfigError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(_NOT_STARTED)
    except _CrashError as error:
        click.echo(f"  FAIL  {error}\nsafety FAIL, speed not judged\nverdict: FAIL")
        sys.exit(_FAILED)
    except (QuarterdeckError, RuntimeError) as error:
        click.echo(f"the measurement has broken off: {error}\nsafety unknown, speed unknown\nverdict: unknown")
        sys.exit(_UNKNOWN)
    passed, lines = judge(outcome, stall_s=stall, slack=slack)
    click.echo("\n".join(lines))
    sys.exit(0 if passed else _FAILED)


async def large_cluster(context: BenchContext) -> None:
    """The case ``scale`` of `make bench`, whose competitor is the limit. Raises RuntimeError if a run is incomplete."""
    nodes = context.settings.kubelets
    plan = ScalePlan(nodes, 10 * nodes, None, with_agents=False, kill=True, timeout_s=_TIMEOUT_S)
    _allow_open_files(nodes + _OTHER_FILES)
    failures = 0
    for _ in range(rounds := context.settings.rounds):
        context.step(f"{plan.nodes:,} nodes and {plan.pods:,} pods")
        outcome = await _run(plan, context.folder, context.port_base, None)
        passed, lines = judge(outcome)
        click.echo("\n".join(lines))
        failures += not passed
        for name, (took_s, limit_s) in times_and_limits(outcome).items():
            if math.isinf(took_s):
                raise RuntimeError(f"the run has not measured “{name}”; its verdict is above")
            context.note_side(OURS, name, took_s, "s")
            context.note_side(PEER, name, limit_s, "s")
    if failures:
        context.cautions[f"**The verdict was FAIL in {failures} of {rounds}.**"] = None


def _allow_open_files(needed: int) -> None:
    """Raise the limit of open files for this process and its children. Raises ConfigError if it stays too low."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= most < needed:
        raise ConfigError(f"this run needs {needed:,} open files, but `ulimit -Hn` is {most:,}; use fewer nodes")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def _cancel_at_signals() -> None:
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # A second signal must not interrupt the removal of the cluster.
        asyncio.get_running_loop().add_signal_handler(signum, lambda: task.cancelling() or task.cancel())


async def _run_stock(plan: ScalePlan, folder: Path, port_base: int, program: str) -> bool:
    """Grow Kubernetes' own control plane, which has one API server, without a kill. Return whether all pods start."""
    _cancel_at_signals()
    click.echo(f"{plan.nodes:,} simulated nodes and {plan.pods:,} pods on the stock control plane")
    async with (
        started(PEER, folder, port_base, tls=True) as store,
        stock_on(store, program, port_base) as front,
        observed(front, *plan.simulators) as observer,
    ):
        await _create_namespaces(front, observer, NAMESPACES)
        _start_nodes(plan, front, front.urls[0])
        return await _ScaleRun(replace(plan, kill=False), store, observer).grow_only()


async def _create_namespaces(front: ApiFront, observer: ClusterObserver, names: Sequence[str]) -> None:
    own = {NAMESPACE: {"pod-security.kubernetes.io/enforce": "privileged"}}  # the prober's pods have ``image: host``
    namespaces = ({"metadata": {"name": name, "labels": own.get(name, {})}} for name in names)
    await observer.client.create("/api/v1/namespaces", namespaces)
    for name in names:
        await working(front, name)


async def _run(plan: ScalePlan, folder: Path, port_base: int, logs: Path | None) -> ScaleOutcome:
    _cancel_at_signals()
    modules = "compiled modules" if compiled() else "interpreted modules; `make native` compiles them"
    click.echo(f"{plan.nodes:,} simulated nodes and {plan.pods:,} pods on three replicas with TLS ({modules})")
    async with started(
        RELEASE if plan.release else OURS, folder, port_base, None, agents.room_for(plan.nodes + _REAL_AGENTS),
        tls=True, archive=True, on_etcd=plan.on_etcd, release=plan.release, agents=_REAL_AGENTS,
    ) as ours:  # fmt: skip
        try:
            front = of_replicas(ours)
            await working(front)
            async with observed(front) as observer:
                await _create_namespaces(front, observer, (NAMESPACE, *NAMESPACES))
                await _start_real_agents(ours, observer)
            async with observed(front, *plan.simulators) as observer, probing(ours.cluster) as prober:
                ours.patience_s = plan.timeout_s
                observer.client.limit_s = plan.timeout_s
                _start_nodes(plan, front, await front.follower_url())
                return await _ScaleRun(plan, ours, observer, prober).play()
        finally:
            if logs is not None:
                shutil.copytree(ours.cluster.root / "logs", logs, dirs_exist_ok=True)


async def _start_real_agents(ours: BenchCluster, observer: ClusterObserver) -> None:
    """Start the real agents, and cordon them. They would try to run the simulated pods."""
    for node in ours.cluster.spec.nodes:
        await asyncio.to_thread(ours.cluster.start, node.name)
    if not await observer.until(lambda: len(observer.ready_nodes) == _REAL_AGENTS, _AGENTS_START_S):
        raise RuntimeError(f"the real agents are not ready after {_AGENTS_START_S:g} s; --logs keeps their logs")
    for node in ours.cluster.spec.nodes:
        await observer.client.request("PATCH", f"/api/v1/nodes/{node.name}", {"spec": {"unschedulable": True}})


def _start_nodes(plan: ScalePlan, front: ApiFront, follower_url: str) -> None:
    if plan.with_agents:
        for process, numbers in plan.simulators.items():
            agents.start_agents(front.peer, numbers, process)
    elif plan.kwok is None:
        kubelets.start_kubelets(front, plan.nodes)
    else:
        kwok.start_kwok(plan.kwok, front, follower_url)


class _ScaleRun:
    """The steps of a run, on a cluster that serves. The stock control plane has no prober."""

    def __init__(
        self, plan: ScalePlan, ours: BenchCluster, observer: ClusterObserver, prober: ProberProcess | None = None
    ) -> None:
        self._plan = plan
        self._ours = ours
        self._observer = observer
        self._prober = prober
        self._nodes = plan.nodes + len(ours.cluster.spec.nodes)
        self._began_s = time.monotonic()
        self._pods = ReadyPods(plan.pods)
        self._costs = ScaleCosts()
        #: The pods in the last list of all pods.
        self._listed = ReadyPods(plan.pods)
        #: The replica that the run has killed, until it runs again.
        self._killed = ""
        self._kills_s: list[float] = []
        self._changes_began_s: float | None = None
        self._lists_s: list[float] = []

    async def grow_only(self) -> bool:
        """Add the nodes and the pods, and say how far that got. Return whether all pods are ready."""
        observer = self._observer
        showing = observer.spawn(self._show())
        if has_grown := await self._grow():
            await self._rest()
        showing.cancel()
        self._say(f"{len(observer.ready_nodes):,} nodes and {observer.ready_pods:,} pods are ready")
        self._say(f"{len(observer.lost_nodes):,} nodes and {len(self._pods.lost):,} pods were lost")
        self._show_usage()
        return has_grown

    async def play(self) -> ScaleOutcome:
        """Run all steps, and print the costs even if the run breaks off."""
        showing = self._observer.spawn(self._show())
        try:
            return await self._play()
        finally:
            showing.cancel()
            self._show_usage()

    async def _play(self) -> ScaleOutcome:
        plan, observer, prober = self._plan, self._observer, self._prober
        assert prober is not None
        if has_grown := await self._grow():
            await self._change()
            self._say("waiting for the prober's open operations")
            prober.finish()
            await observer.while_progressing(lambda: prober.has_ended, lambda: prober.finished, plan.timeout_s)
        else:
            self._say(f"the cluster has not grown for {plan.timeout_s:g} s")
        await prober.stop()
        has_leases = observer.ready_nodes and not plan.with_agents
        heartbeat_s = await kwok.oldest_heartbeat_s(observer.client) if has_leases else None
        self._say("reading all acknowledged writes")
        stored = {item["metadata"]["name"] async for item in observer.client.items(WRITES)}
        await (self._rest() if has_grown else self._list_pods())
        self._check_for_crashes()
        processes = plan.simulators if plan.with_agents else ()
        return ScaleOutcome(
            nodes=self._nodes, ready_nodes=len(observer.ready_nodes), lost_nodes=observer.lost_nodes,
            pods=plan.pods, ready_pods=min(len(self._listed), observer.ready_pods), lost_pods=self._pods.lost,
            surplus_pods=self._pods.surplus or self._listed.surplus, timings=prober.timings, stored=stored,
            began_s=self._began_s, kills_s=self._kills_s, changes_began_s=self._changes_began_s,
            lists_s=self._lists_s, heartbeat_s=heartbeat_s,
            agent_delays_s=[late for name in processes for late in agents.delays_of(self._ours.cluster, name)],
        )  # fmt: skip

    async def _grow(self) -> bool:
        """Add the nodes and then the pods. Return False if the cluster has stopped growing."""
        plan, observer = self._plan, self._observer
        if plan.kwok is not None:
            observer.spawn(kwok.add_nodes(observer.client, range(plan.nodes)))
        nodes = observer.ready_nodes
        if not await observer.while_progressing(lambda: len(nodes) == self._nodes, nodes.__len__, plan.timeout_s):
            return False
        self._say(f"{plan.nodes:,} nodes are ready; creating the Deployments")
        began_s, before_s = time.monotonic(), dict(self._costs.usage.cpu_s)
        self._pods = await observer.start_applications(plan.pods)
        fault = observer.spawn(self._kill_halfway()) if plan.kill else None
        if not await observer.while_progressing(
            lambda: observer.ready_pods >= plan.pods, lambda: self._pods.steps, plan.timeout_s
        ):
            return False
        took_s = time.monotonic() - began_s
        self._costs.per_pod_s = {
            name: (spent_s - before_s.get(name, 0.0)) / plan.pods for name, spent_s in self._costs.usage.cpu_s.items()
        }
        self._say(f"{plan.pods:,} pods are ready after {took_s:.1f} s: {plan.pods / took_s:,.0f} pods/s")
        if fault is not None:
            await observer.until(fault.done)
            fault.result()
        return True

    async def _rest(self) -> None:
        """Measure the processor time without clients, as soon as the cluster has finished its remaining work."""
        self._say("measuring the processor time at rest")
        period_s = min(20.0, max(3.0, self._plan.nodes / 100))
        later = await self._cores_during(period_s)
        for _ in range(_REST_PERIODS_MAX - 1):
            earlier = later
            later = await self._cores_during(period_s)
            if math.isclose(sum(earlier.values()), sum(later.values()), rel_tol=_REST_TOLERANCE):
                break
        else:
            self._say("the processor time still varies; the figures at rest are those of the last two periods")
        self._costs.at_rest = {name: (cores + earlier.get(name, cores)) / 2 for name, cores in later.items()}

    async def _cores_during(self, seconds: float) -> dict[str, float]:
        before = usage_of(self._ours.cluster)
        await self._observer.hold(seconds)
        return usage_of(self._ours.cluster).cores_since(before)

    async def _list_pods(self) -> bool:
        """Read all pods. Return False if a single list took too long for that, and each namespace needed its own."""
        try:
            await self._read_pods(["/api/v1/pods"])
        except ListExpiredError as error:
            self._say(f"{error}; listing each namespace instead")
            await self._read_pods([f"/api/v1/namespaces/{name}/pods" for name in NAMESPACES])
            return False
        return True

    async def _read_pods(self, paths: Sequence[str]) -> None:
        self._listed = ReadyPods(self._plan.pods)
        for path in paths:
            async for pod in self._observer.client.items(path):
                self._listed.record("ADDED", pod)

    def _check_for_crashes(self) -> None:
        """Raise _CrashError if a replica or a real agent has ended by itself."""
        cluster = self._ours.cluster
        try:
            cluster.check_alive([name for name in cluster.names if name != self._killed])
        except ProcessError as error:
            raise _CrashError(str(error)) from error

    async def _change(self) -> None:
        """Let the prober create and delete pods, list all pods again and again, and kill the leader meanwhile."""
        observer = self._observer
        self._say(f"creating and deleting pods, {CHANGES_PER_S} changes a second")
        self._changes_began_s = time.monotonic()
        assert self._prober is not None
        self._prober.begin_changes()
        self._costs.changing = await self._cores_during(_BEFORE_KILL_S)
        end_s = time.monotonic() + _AFTER_KILL_S
        if self._plan.kill:
            await self._kill_leader(time_control=True)
        while True:
            began_s = time.monotonic()
            is_whole = await self._list_pods()
            self._lists_s.append(time.monotonic() - began_s if is_whole else math.inf)
            await observer.hold(min(_LIST_PAUSE_S, end_s - time.monotonic()))
            if time.monotonic() >= end_s:
                return

    async def _kill_halfway(self) -> None:
        await self._observer.until(lambda: 2 * self._observer.ready_pods >= self._plan.pods)
        await self._kill_leader(time_control=False)  # a new pod would wait behind the other half

    async def _kill_leader(self, *, time_control: bool) -> None:
        """Kill the leader, and wait until it serves again."""
        leader = await self._ours.leader()
        self._kills_s.append(time.monotonic())
        self._killed = leader
        self._ours.signal(leader, signal.SIGKILL)
        if time_control and self._prober is not None:
            self._prober.time_control()
        self._say(f"killed the leader {leader} with SIGKILL")
        await asyncio.sleep(_DOWN_S)
        await self._ours.restart(leader)
        self._killed = ""
        self._say(f"{leader} serves again")

    async def _show(self) -> None:
        """Print the figures every second."""
        observer, timings, shown = self._observer, self._prober.timings if self._prober else [], 0
        recent = deque([(0.0, 0)], maxlen=_RATE_LINES)
        shown_losses = 0, 0, 0
        click.echo(HEADER)
        while True:
            await asyncio.sleep(1)
            if self._prober is not None:
                self._prober.check_alive()
                self._check_for_crashes()
            usage = await asyncio.to_thread(usage_of, self._ours.cluster)
            self._costs.usage.add(usage)
            memory_bytes = usage.memory_bytes - sum(usage.resident_bytes.get(one, 0) for one in self._plan.simulators)
            at_s, ready = time.monotonic() - self._began_s, observer.ready_pods
            rate = max(0, ready - recent[0][1]) / (at_s - recent[0][0])
            recent.append((at_s, ready))
            gets_s, shown = [one.seconds for one in timings[shown:] if one.kind == TimedKind.GET], len(timings)
            pods = (ready, self._plan.pods)
            click.echo(figures_line(at_s, len(observer.ready_nodes), pods, rate, gets_s, memory_bytes))
            losses = len(observer.lost_nodes), len(self._pods.lost), len(self._pods.surplus)
            if losses != shown_losses:
                shown_losses = losses
                self._say("so far {:,} lost nodes, {:,} lost pods and {:,} surplus pods".format(*losses))

    def _show_usage(self) -> None:
        cluster = self._ours.cluster
        folders = {one.name: cluster.store_dir(one.name) for one in cluster.spec.store}
        folders = folders or {name: cluster.replica_dir(name) for name in self._ours.endpoints}
        disks = {name: disk_bytes(folder) for name, folder in folders.items()}
        click.echo("\n".join(self._costs.table(self._ours.endpoints, disks)))
        if not cluster.spec.store:
            click.echo(f"  the backups take {disk_bytes(cluster.root / ARCHIVE) / 1e6:,.0f} MB")

    def _say(self, text: str) -> None:
        click.secho(f"{time.monotonic() - self._began_s:4.0f} s  {text}", bold=True)


if __name__ == "__main__":
    main()
