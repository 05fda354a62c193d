"""Connects the synchronous functions of Chaos Toolkit with the asynchronous engine. Each call opens a test cluster, and
each process has one event loop.

gRPC channels belong to the event loop on which they were created. So all calls of a process run on the same loop in its
own thread, whichever of Chaos Toolkit's threads they come from.

The cluster is the one in the folder that the environment variable QD_FOLDER names, or in the nearest ``.quarterdeck``.
QD_CHAOS_NAMESPACE, QD_CHAOS_WORKLOAD and QD_CHAOS_URL name the target, as the options of ``qd chaos run`` do; spaces
separate several values. QD_NAMESPACE counts if QD_CHAOS_NAMESPACE is not set.
Without them, QD_CHAOS_APP may choose the pods of ``default`` by their label ``app``.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final

from chaos.cluster.choice import NO_CHOICE, TargetChoice
from chaos.cluster.cluster import TestCluster
from chaos.cluster.local import LocalDriver
from chaos.cluster.target import DEFAULT_TARGET, Target
from chaos.ctk.endings import RUN, attach, is_interruption, is_toolkit
from chaos.experiment.file import arguments_of
from chaos.parameters import Parameter, checked
from chaos.run.observers import ReplicaObserver
from chaos.run.trial import ActiveFault, Trial
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.qd.cli_common.common import CliSettings, find_folder
from controlplane.qd.cli_common.empty_values import is_empty
from controlplane.qd.cli_common.folder_endpoints import names_other_cluster
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["function", "on_trial"]

_EXPERIMENT: Final = "chaos-toolkit"
_SETTLE_S: Final = 1.0
_ENDS_S: Final = 10.0
_UNDO_S: Final = 120.0
#: The variables that choose the cluster and the target. If one were empty, a fault would hit the default instead.
_CHOOSING: Final = ("QD_FOLDER", "QD_NAMESPACE", "QD_CHAOS_NAMESPACE", "QD_CHAOS_WORKLOAD", "QD_CHAOS_APP")
_STARTING: Final = threading.Lock()


@dataclass(slots=True)
class _EarlierResults:
    """The results of earlier calls that later calls need, and that are not in the undo list.

    They are not saved, so a later run cannot restore an outdated snapshot.
    """

    snapshot: Path | None = None
    observed: dict[str, Any] = field(default_factory=dict)
    saved: dict[str, Any] = field(default_factory=dict)
    #: Each target is looked up only once, because the API may not answer during a fault.
    targets: dict[TargetChoice, Target] = field(default_factory=lambda: {NO_CHOICE: DEFAULT_TARGET})


@cache
def _earlier_results(folder: Path) -> _EarlierResults:
    return _EarlierResults()


class _Loop:
    """An event loop in a thread, which the first call starts. It ends with the process."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="quarterdeck", daemon=True)
        self._thread.start()
        atexit.register(self._end)

    def run(self, work: Coroutine[Any, Any, Any], *, is_action: bool) -> Any:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            if is_action:
                RUN.cancel_if_interrupted(future)
            return future.result()
        finally:
            # The work is unfinished only if the caller was interrupted. It is then cancelled, and this waits until it
            # has undone its faults.
            future.cancel()
            concurrent.futures.wait([future], _UNDO_S)

    def _end(self) -> None:
        RUN.end()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_ENDS_S)
        if not self._loop.is_running():
            self._loop.close()


@cache
def _loop() -> _Loop:
    return _Loop()


def on_trial(work: Callable[[Trial], Awaitable[Any]], *, is_probe: bool = False) -> Any:
    """Open the cluster with the faults and results of earlier calls, run ``work`` on it, and close it. A probe does
    not lock the cluster, because Chaos Toolkit may ask it during an action.

    Raises:
        ConfigError: there is no cluster here, or a chaos run is active on it.
        QuarterdeckError: raised by ``work``.
    """
    if empty := [name for name in _CHOOSING if is_empty(os.environ.get(name, "unset"))]:
        raise ConfigError(f"{empty[0]} is set, but empty. Give it a value, or unset it")
    folder = Path(os.environ["QD_FOLDER"]) if "QD_FOLDER" in os.environ else find_folder()
    if folder is None or not LocalCluster.exists(folder):
        raise ConfigError(f"no local cluster here: start one with {hints.start()}, or set QD_FOLDER")
    driver = LocalDriver(LocalCluster.open(folder))
    endpoints = tuple(os.environ.get("QD_ENDPOINTS", "").replace(",", " ").split())
    if endpoints and names_other_cluster(CliSettings(endpoints, folder)):
        raise ConfigError(f"QD_ENDPOINTS names another cluster than {folder}, on which the actions work: unset it")
    workloads, urls = (tuple(os.environ.get(name, "").split()) for name in ("QD_CHAOS_WORKLOAD", "QD_CHAOS_URL"))
    choice = TargetChoice(os.environ.get("QD_CHAOS_NAMESPACE") or os.environ.get("QD_NAMESPACE", ""), workloads, urls)
    app = os.environ.get("QD_CHAOS_APP", "")
    if app and choice.names_application:
        raise ConfigError("QD_CHAOS_APP cannot be combined with another target; use QD_CHAOS_WORKLOAD instead")
    earlier = _earlier_results(folder.resolve())
    if earlier.snapshot is not None and not earlier.snapshot.exists():  # the cluster was created anew
        earlier.snapshot = None

    async def do() -> Any:
        if choice not in earlier.targets:
            earlier.targets[choice] = await choice.on(driver)
        async with (
            TestCluster.open(
                driver, say=lambda _: None, app=app, broken=True, target=earlier.targets[choice]
            ) as cluster,
            ReplicaObserver(cluster.replicas, cluster.clock, lambda *_: None) as lookout,
        ):
            trial = await _trial(cluster, lookout)
            cluster.snapshot, trial.observed, trial.saved = earlier.snapshot, earlier.observed, earlier.saved
            try:
                return await work(trial)
            finally:
                if not is_probe:
                    earlier.snapshot, earlier.observed, earlier.saved = cluster.snapshot, trial.observed, trial.saved

    with _STARTING:
        loop = _loop()
    with nullcontext() if is_probe else RUN.acting(driver):
        return loop.run(do(), is_action=not is_probe)


async def _trial(cluster: TestCluster, lookout: ReplicaObserver) -> Trial:
    """Restore the trial as the previous calls have left it. The undo list contains the active faults and their
    victims."""
    deadline_s = cluster.clock.monotonic() + _SETTLE_S
    while cluster.clock.monotonic() < deadline_s and lookout.leader()[0] is None:
        await cluster.clock.sleep(0.02)
    await cluster.pods.caught_up(1, _SETTLE_S)  # without this, the list of pods might still be empty
    await cluster.look()
    try:
        async with asyncio.timeout(_SETTLE_S):
            wanted = await cluster.count_wanted()
    except TimeoutError, StatusError:
        wanted = 0  # no replica answers, so the number is unknown, and probes that need it do not wait
    trial = Trial(
        cluster=cluster, lookout=lookout, experiment=_EXPERIMENT, n=1, rand=cluster.rand, wanted=wanted, by=RUN.name,
        allow_quorum_loss=os.environ.get("QD_CHAOS_ALLOW_QUORUM_LOSS") == "1",
    )  # fmt: skip
    for entry in reversed(cluster.undo.entries):
        trial.active.append(ActiveFault(entry))
        trial.excused.update(entry.injection.excused)
        trial.first_fault_s = trial.first_fault_s or trial.now_s()
        if any(victim in cluster.seen.replicas for victim in entry.injection.victims) and trial.leader_before is None:
            trial.leader_fault_s = trial.now_s()
            trial.leader_before = next(v for v in entry.injection.victims if v in cluster.seen.replicas)
    return trial


def function(
    name: str,
    doc: str,
    params: Mapping[str, Parameter],
    module: str,
    work: Callable[[Trial, Mapping[str, Any]], Awaitable[Any]],
    *,
    ends_run: bool = False,
) -> Callable[..., Any]:
    """Create a function with this name, documentation and optional keyword arguments. Chaos Toolkit checks the
    arguments of an experiment against the signature.

    ``ends_run``: a failure ends the run. Otherwise the run would continue and find a healthy cluster, although the
    fault was never injected.
    """

    def call(**arguments: Any) -> Any:
        attach()
        try:
            given = checked(name, arguments_of(arguments), params)
            return on_trial(lambda trial: work(trial, given), is_probe=module.endswith("probes"))
        except Exception as error:
            if is_interruption(error) or (ends_run and is_toolkit() and isinstance(error, QuarterdeckError)):
                # Chaos Toolkit continues after any Exception of an activity, even after its own for SIGTERM.
                raise SystemExit(str(error) or "interrupted") from error
            raise

    call.__name__ = call.__qualname__ = name
    call.__module__ = module
    call.__doc__ = "\n".join([doc, *(f"    {param}: {one.doc}" for param, one in params.items())])
    call.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [inspect.Parameter(each, inspect.Parameter.KEYWORD_ONLY, default=None) for each in params]
    )
    return call
