"""Plays a whole run: it starts the load, plays the trials, undoes the faults, records everything and judges the record.

A run starts in the steady state with an empty undo list, and has its own folder (``.quarterdeck/chaos/STAMP-NAME/``).
However the run ends (a deviation, Ctrl-C), its faults are undone and its records are kept. If this process is killed,
or interrupted twice, the ``watchdog`` undoes the faults, unless ``qd chaos heal`` does so first.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import shlex
import subprocess
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any, Final

import psutil

from chaos.cluster.choice import NO_CHOICE, TargetChoice
from chaos.cluster.cluster import NAMESPACE, WORKLOAD, TestCluster, await_to_end, run_in_thread
from chaos.cluster.driver import OWN_KEYS, Capability, ClusterDriver
from chaos.cluster.target import DEFAULT_TARGET, Target, TargetUrl, WorkloadName
from chaos.cluster.undo import FaultError, UndoList, only_one
from chaos.cluster.workloads import read_workload
from chaos.experiment.file import Experiment
from chaos.faults.moments import AWAY_KEY
from chaos.faults.objects import workload_in
from chaos.history import Header, Recorder, load
from chaos.judge.findings import Verdict
from chaos.judge.verdict import Report, judge_history
from chaos.report import write_all
from chaos.run.actions import trial_rand
from chaos.run.display import Display, FrameSource
from chaos.run.journal import journal
from chaos.run.monitoring import Monitor, Monitoring, monitored
from chaos.run.observers import NodeObserver, ReplicaObserver
from chaos.run.obstacles import obstacles
from chaos.run.play import TrialLog, play_trial
from chaos.run.probes import PROBE_KEYS, workload_address
from chaos.run.retarget import retargeted
from chaos.run.steady_state import SteadyState
from chaos.run.trial import Trial, undo_entry
from chaos.run.watchdog import watchdog
from chaos.tracebacks import LogWatch, summary
from chaos.workload import fetch
from chaos.workload.load import Load, LoadError, Rates, StallDetector, shared_prefix
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.private_files import write_private_text
from controlplane.base.processes.process import GcTuning
from controlplane.base.rand import SystemRand
from controlplane.client import NotFoundError
from controlplane.client.etcd_client import Acknowledged, prefix_end
from controlplane.qd.local_cluster import hints

__all__ = ["Conductor", "RunResult", "check_runnable", "check_target", "heal_cluster", "put_back", "run", "undo_left"]

#: Limits for the log of each process that is copied for the report: enough for the first of many trials, and as much as
#: the report reads.
_LOG_LINES: Final = 50_000
_LOG_BYTES: Final = 4_000_000
#: The history records at most this many errors from the logs of one trial.
_ERRORS_MAX: Final = 20
#: The watchdog leaves the faults of a dead run for this time to `qd chaos heal`, which also waits for the recovery.
_GRACE_S: Final = 15.0

#: Plays an experiment. The number tells its trials apart.
PlayTrial = Callable[[Experiment, int], Awaitable[TrialLog]]
#: Plays the trials of a run with its last argument. It returns why the run ended early, or an empty string.
Conductor = Callable[[TestCluster, SteadyState, Recorder, PlayTrial], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of a run. ``cut_short`` is the reason why it ended before its last trial."""

    report: Report
    folder: Path
    seed: int
    cut_short: str
    trials: Sequence[TrialLog] = field(default=())

    @property
    def verdict(self) -> Verdict:
        """The report's verdict. A run that did not finish cannot pass: it is INCONCLUSIVE instead."""
        if self.cut_short and self.report.verdict is Verdict.PASS:
            return Verdict.INCONCLUSIVE
        return self.report.verdict


def check_runnable(driver: ClusterDriver, experiments: Sequence[Experiment]) -> None:
    """Check whether the experiments can run on this cluster, before anything is changed.

    Raises:
        ConfigError: a fault is still to be undone, or the cluster does not meet an experiment's requirements; the
            message says what to do.
    """
    left = UndoList(driver.root / "chaos").entries
    if left:
        raise ConfigError(
            f"an earlier run was stopped and has left faults ({'; '.join(entry.injection.says for entry in left)}). "
            "Undo them first: qd chaos heal"
        )
    driver.check_usable()
    spec = driver.spec
    for experiment in experiments:
        wants = experiment.settings
        if wants.machines and not driver.can(Capability.MACHINE_FAULTS):
            raise ConfigError(f"{experiment.name} creates its own machines; start it with `qd chaos run`")
        if wants.store and wants.store != spec.store_kind:
            advice = _second_cluster(driver, store=wants.store)
            raise ConfigError(f"{experiment.name} needs a cluster with the store {wants.store}. {advice}")
        if len(spec.replicas) < wants.replicas_min or len(spec.nodes) < wants.nodes_min:
            replicas, nodes = max(wants.replicas_min, len(spec.replicas)), max(wants.nodes_min, len(spec.nodes))
            raise ConfigError(
                f"{experiment.name} needs {wants.replicas_min} control-plane replicas and {wants.nodes_min} nodes, not "
                f"{len(spec.replicas)} and {len(spec.nodes)}. {_second_cluster(driver, replicas=replicas, nodes=nodes)}"
            )


async def check_target(cluster: TestCluster) -> tuple[str, int]:
    """Check that the target exists. Return the address for the load ``http``, which only the default target has."""
    target = cluster.target
    try:
        if not await cluster.count_wanted():
            names = ", ".join(map(str, target.workloads))
            raise ConfigError(f"{names} wants no pods, so there is nothing to test; scale it up first")
        return await workload_address(cluster) if target.is_default else ("", 0)
    except NotFoundError as error:
        if not target.is_default:
            raise ConfigError(f"a workload of the target does not exist: {error.message}") from error
        raise ConfigError(
            f"the chaos workload needs a Deployment and a Service {WORKLOAD!r}: {error.message}. Try: qd apply "
            "-f examples/web.yaml, or name your own application with -n and --workload"
        ) from error


def _second_cluster(driver: ClusterDriver, **shape: object) -> str:
    start = hints.start(**shape, port_base=driver.spec.port_base + 500)
    return f"To keep this cluster, start a second one: export QD_FOLDER={shlex.quote(f'{driver.root}-2')}; {start}"


async def run(
    driver: ClusterDriver,
    experiments: Sequence[Experiment],
    *,
    name: str,
    seed: int,
    repeat: int = 1,
    rates: Rates | None = None,
    say: Callable[[str], None],
    display: Display | None = None,
    clock: Clock | None = None,
    target: Target = DEFAULT_TARGET,
    conductor: Conductor | None = None,
    monitoring: Monitoring | None = None,
) -> RunResult:
    """Play the experiments in order, ``repeat`` times, under one load, on a cluster that runs the target.

    A ``conductor`` chooses and plays the trials instead. Its cluster is temporary, so faults that are left stay.
    With ``monitoring``, Prometheus scrapes the cluster, and its alerts and metrics are judged too.

    Raises:
        ConfigError: :func:`check_runnable` refuses, the workload does not exist, or another run is active.
        QuarterdeckError: the cluster was not in its steady state at the start.
    """
    check_runnable(driver, experiments)
    experiments = [retargeted(each, target) for each in experiments]
    with only_one(driver.root / "chaos"):
        runner = _Runner(driver, experiments, name, seed, repeat, rates or Rates(), say, display, clock, target)
        runner.conductor = conductor
        runner.monitoring = monitoring
        with watchdog(driver, runner.by, _GRACE_S):
            return await runner.run()


async def heal_cluster(driver: ClusterDriver, say: Callable[[str], None], choice: TargetChoice = NO_CHOICE) -> int:
    """Undo the faults that a killed run has left, start processes that do not run, and wait for the steady state.
    Return how many faults were undone. Without ``choice``, the steady state is that of the default target and of the
    workloads that the faults name, as far as they exist.

    Raises:
        ConfigError: a run is active, or the undo list cannot be read.
        FaultError: a fault could not be undone; it stays on the list.
    """
    with only_one(driver.root / "chaos"):
        async with TestCluster.open(driver, say=say, broken=True) as cluster:
            entries = cluster.undo.entries
            await put_back(cluster)
            if choice == NO_CHOICE:
                named = {workload_in(entry.injection.args) for entry in entries} | set(DEFAULT_TARGET.workloads)
                target = Target(tuple([name for name in sorted(named) if await _exists(cluster, name)]))
            else:
                target = await cluster.patiently(lambda: choice.find(cluster.client, driver))
        async with TestCluster.open(driver, say=say, target=target) as cluster:
            await SteadyState(cluster, await cluster.patiently(cluster.count_wanted)).wait()
        return len(entries)


async def _exists(cluster: TestCluster, workload: WorkloadName) -> bool:
    try:
        await cluster.patiently(lambda: read_workload(cluster.client, workload))
    except NotFoundError:
        return False
    return True


async def put_back(cluster: TestCluster) -> None:
    """Call :func:`undo_left` and finish it even if the caller is cancelled. If the caller is cancelled a second time,
    stop and report the faults that are still active."""
    try:
        await await_to_end(undo_left(cluster))
    except asyncio.CancelledError:
        if left := cluster.undo.entries:
            cluster.say(
                f"faults are left: {'; '.join(entry.injection.says for entry in left)}. To undo them: qd chaos heal"
            )
        raise


async def undo_left(cluster: TestCluster) -> None:
    """Undo all faults of the undo list, the newest first, and start processes that do not run.

    Faults that could not be undone are tried a second time after the start, because undoing may need a cluster that
    serves. Victims of a fault that is still active are started last, and only if the fault could be undone then,
    because the state of their disks is unknown.

    Raises:
        QuarterdeckError: a fault could not be undone in the second attempt either.
    """
    failures = await _undo_each(cluster)
    unhealed = {victim for entry in cluster.undo.entries for victim in entry.injection.victims}
    await _start_dead(cluster, but=unhealed)
    if failures:
        failures = await _undo_each(cluster)
    if failures:
        raise failures[0]
    await _start_dead(cluster)


async def _undo_each(cluster: TestCluster) -> list[QuarterdeckError]:
    failures: list[QuarterdeckError] = []
    for entry in cluster.undo.entries:
        cluster.say(f"healing: {entry.injection.says}")
        try:
            await undo_entry(cluster, entry)
        except (FaultError, ConfigError) as error:
            failures.append(error)  # continue with the other faults
    return failures


async def _start_dead(cluster: TestCluster, *, but: Collection[str] = ()) -> None:
    running = cluster.driver.running()
    for dead in (name for name in cluster.driver.names if name not in running and name not in but):
        cluster.say(f"starting {dead}, which is not running")
        await run_in_thread(cluster.driver.start, dead)


class _Runner:
    conductor: Conductor | None = None
    monitoring: Monitoring | None = None
    _monitor: Monitor | None = None

    def __init__(
        self,
        driver: ClusterDriver,
        experiments: Sequence[Experiment],
        name: str,
        seed: int,
        repeat: int,
        rates: Rates,
        say: Callable[[str], None],
        display: Display | None,
        clock: Clock | None,
        target: Target,
    ) -> None:
        self._target = target
        self._driver = driver
        self._experiments = experiments
        self._name, self._seed, self._repeat = name, seed, repeat
        self._rates = rates
        self._say = say
        self._display = display
        self._clock = clock or SystemClock()
        started = datetime.now(UTC)
        self._started_at = started.isoformat(timespec="milliseconds")
        self._folder = driver.root / "chaos" / f"{started.strftime('%Y%m%dT%H%M%S.%fZ')}-{name}"
        #: Marks the faults of this run in the undo list.
        self.by = self._folder.name
        self._trials: list[tuple[Experiment, TrialLog]] = []
        self._current: tuple[str, int] = ("run", 1)
        self._logs = LogWatch(driver.log_paths)

    async def run(self) -> RunResult:
        self._folder.mkdir(parents=True, mode=0o700)
        await asyncio.to_thread(self._describe)
        async with TestCluster.open(self._driver, say=self._say, clock=self._clock, target=self._target) as cluster:
            for why in dict.fromkeys(why for each in self._experiments for why in obstacles(cluster, each)):
                self._say(f"impossible: {why}")  # the run goes on, because programs expect its report
            address = await check_target(cluster)
            steady_state = SteadyState(cluster, cluster.seen.wanted)
            await steady_state.prepare()
            failure = await fetch(*address, timeout_s=2.0) if self._target.is_default else None
            if failure is not None:
                raise QuarterdeckError(f"the Service at {address[0]}:{address[1]} does not answer: {failure}")
            cut_short = await self._under_load(cluster, steady_state, address)
        report = await asyncio.to_thread(self._finish)
        return RunResult(report, self._folder, self._seed, cut_short, [log for _, log in self._trials])

    async def _under_load(self, cluster: TestCluster, steady_state: SteadyState, address: tuple[str, int]) -> str:
        spec, rand = self._driver.spec, SystemRand()
        run = rand.token(4).hex()
        # Faults of etcd are judged through the replicas, which there serve only keys of the cluster.
        tests_etcd = all(one.settings.store == "etcd" for one in self._experiments)
        endpoints = spec.endpoints if tests_etcd else spec.kv_endpoints
        prefix = f"{(OWN_KEYS if tests_etcd else cluster.key_root).decode()}/chaos/{run}/"
        header = Header(run, prefix, self._started_at, endpoints, spec.store_kind, shared_prefix=shared_prefix(prefix))
        web = TargetUrl(f"http://{WORKLOAD}/", address, f"{NAMESPACE}/{WORKLOAD}")
        urls = (web,) if self._target.is_default else self._target.urls
        cut_short = not_healed = ""
        with Recorder(self._folder / "history.jsonl", header, self._clock) as recorder:
            try:
                async with AsyncExitStack() as stack:
                    # A full collection would stop the load for longer than the pauses that it has to measure.
                    collector = GcTuning(self._clock)
                    collector.start()
                    stack.callback(collector.stop)
                    if self.monitoring is not None:
                        self._monitor = await stack.enter_async_context(monitored(cluster, recorder, self.monitoring))
                    lookout = await stack.enter_async_context(
                        ReplicaObserver(
                            cluster.replicas,
                            self._clock,
                            lambda leader, term, roles: self._seen(recorder, leader, term, roles),
                            is_precise=not (self.conductor or self._driver.is_fleet),
                        )
                    )
                    await stack.enter_async_context(NodeObserver(cluster, recorder))
                    await stack.enter_async_context(StallDetector(recorder, self._clock))
                    load_ = await stack.enter_async_context(
                        Load(
                            endpoints, address, prefix=header.prefix, recorder=recorder, rates=self._rates,
                            clock=self._clock, rand=rand, foreign=bool(spec.store),
                            credentials=self._driver.credentials(),
                            parts={part for e in self._experiments for part in e.settings.workload},
                            api=cluster.client, cluster=self._driver, urls=urls, target=self._target,
                        )
                    )  # fmt: skip
                    if self._display is not None:
                        frames = FrameSource(cluster, lookout, load_, lambda: self._current)
                        await stack.enter_async_context(self._display.following(frames))
                    cut_short = await self._play(cluster, steady_state, lookout, load_, recorder)
                    try:
                        await load_.finish()
                    except StatusError as error:
                        cut_short = cut_short or f"the final read-back: {error.message}"
                    await self._check_logs(recorder)
            finally:
                with keep_cancellation():
                    not_healed = await self._put_back(cluster, steady_state, header)
            # This mark comes last: a run whose faults could not all be undone must not be marked as ended.
            if not (cut_short or not_healed):
                recorder.mark("run", 1, "run-ended")
        return cut_short or not_healed

    async def _put_back(self, cluster: TestCluster, steady_state: SteadyState, header: Header) -> str:
        """Undo the remaining faults. Then delete the keys of the load, the probes and the faults, after the watches
        have ended. Return a description of what is still wrong, or an empty string. The recorded history is judged in
        any case."""
        left = ", ".join(entry.injection.says for entry in cluster.undo.entries)
        if self._driver.is_temporary or self.conductor:  # the faults and the keys go with the cluster
            return left and f"not undone: {left}"
        if left:
            self._say(f"undoing: {left}")
        try:
            await put_back(cluster)
            await steady_state.wait()
            ends = {prefix.encode(): prefix_end(prefix.encode()) for prefix in (header.prefix, header.shared_prefix)}
            for key, end in (ends | {cluster.key_root + one: b"" for one in (*PROBE_KEYS, AWAY_KEY)}).items():
                removed = await cluster.kv.delete(key, range_end=end)
                if not isinstance(removed, Acknowledged):
                    self._say(f"some keys may be left at {key.decode()}: {removed}")
        except QuarterdeckError as error:
            self._say(f"undoing failed: {error}")
            return f"undoing failed: {error}"
        return ""

    def _seen(self, recorder: Recorder, leader: str | None, term: int, roles: Mapping[str, str]) -> None:
        recorder.mark(*self._current, "seen", leader=leader, term=term, roles=dict(roles))

    async def _check_logs(self, recorder: Recorder) -> None:
        """Record the unexpected errors that processes have logged since the latest trial began."""
        latest = self._trials[-1][0] if self._trials else None
        if errors := await asyncio.to_thread(self._logs.errors, latest.settings.provokes if latest else ()):
            when = f"during {latest.name}" if latest else "before the first trial"
            found = [f"{os.path.relpath(path, self._driver.root)}, {when}: {summary(error)}" for path, error in errors]
            recorder.mark("run", 1, "logged-errors", errors=found[:_ERRORS_MAX])

    async def _play(
        self, cluster: TestCluster, steady_state: SteadyState, lookout: ReplicaObserver, load_: Load, recorder: Recorder
    ) -> str:
        """Play all trials. Return the reason why they ended early, or an empty string."""

        async def play(experiment: Experiment, n: int) -> TrialLog:
            await self._check_logs(recorder)
            self._current = (experiment.name, n)
            trial = Trial(
                cluster=cluster, lookout=lookout, experiment=experiment.name, n=n, wanted=cluster.seen.wanted,
                rand=trial_rand(self._seed, experiment.name, n), by=self.by,
                allow_quorum_loss=experiment.settings.allow_quorum_loss, recorder=recorder, load=load_,
                monitor=self._monitor,
            )  # fmt: skip
            try:
                log = await play_trial(trial, experiment, steady_state, self._seed)
            finally:
                self._current = ("run", 1)
                if self._monitor is not None:
                    self._monitor.end_trial()
            self._trials.append((experiment, log))
            return log

        if self.conductor is not None:
            return await self.conductor(cluster, steady_state, recorder, play)
        for n in range(1, self._repeat + 1):
            for experiment in self._experiments:
                if self._trials and self._target.is_default and self._driver.can(Capability.MACHINE_FAULTS):
                    await steady_state.prepare()
                if not self._target.is_default:  # an autoscaler may have changed the numbers
                    try:
                        await cluster.patiently(cluster.count_wanted)
                    except StatusError as error:
                        return f"{experiment.name}: the workloads cannot be read: {error.message}"
                self._say(f"experiment: {experiment.name}" + (f", {n} of {self._repeat}" if self._repeat > 1 else ""))
                try:
                    log = await play(experiment, n)
                except LoadError as error:
                    return f"{experiment.name}: {error}"
                if not log.recovered:
                    return f"{experiment.name}: the steady state did not return: {'; '.join(log.deviations)}"
                if log.stopped_by is not None:
                    return ""  # the deviation decides the verdict
        return ""

    # -- files -------------------------------------------------------------------------------------------------------

    def _describe(self) -> None:
        """Write experiment.json, which contains everything needed to repeat the run, except secrets."""
        text = {
            "version": 1,
            "name": self._name,
            "title": "; ".join(experiment.title for experiment in self._experiments),
            "seed": self._seed,
            "repeat": self._repeat,
            "commit": _commit(),
            "versions": {
                "quarterdeck": metadata.version("quarterdeck"),
                "python": platform.python_version(),
                "linux": platform.release(),
            },
            "machine": {"processors": os.cpu_count(), "memory_bytes": psutil.virtual_memory().total},
            "cluster": self._driver.describe(),
            "target": str(self._target),
            "experiments": [{"name": e.name, **e.raw} for e in self._experiments],
        }
        write_private_text(self._folder / "experiment.json", json.dumps(text, indent=2, default=str) + "\n")

    def _finish(self) -> Report:
        logs = self._folder / "logs"
        logs.mkdir(mode=0o700)
        for name in self._driver.names:
            text = self._driver.log_tail(name, _LOG_LINES, _LOG_BYTES)
            write_private_text(logs / f"{name}.log", text + "\n")
        history = load(self._folder / "history.jsonl")
        report = judge_history(history)
        write_all(self._folder, report, history)
        found: dict[str, Any] = journal(self._trials, report, seed=self._seed)
        write_private_text(self._folder / "journal.json", json.dumps(found, indent=2, default=str) + "\n")
        return report


def _commit() -> str:
    """Return the git commit of this source tree, or an empty string if this is not a git clone."""
    root = Path(__file__).resolve().parents[2]
    if not (root / ".git").exists():
        return ""
    try:
        found = subprocess.run(
            ["git", "-C", str(root), "describe", "--always", "--dirty", "--abbrev=12"],  # noqa: S607
            capture_output=True, text=True, check=False,
        )  # fmt: skip
    except FileNotFoundError:
        return ""
    return found.stdout.strip()
