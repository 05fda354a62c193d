"""Plays one trial of an experiment, from its first steady second to its last::

    begin ─ steady, probes ─ method ─ rollbacks, all undone ─ steady state again ─ steady, probes ─ observed

Safeguards and judging probes run beside the method, and may stop it. A rollback of the user could repair what the
probes should find, so they are also asked before such rollbacks.

Every step is logged for the journal and marked in the history, from which ``verdict`` judges the trial. The mark is
``deviated`` if the cluster did not behave as the experiment expects, and ``impossible`` if a fault cannot be injected
here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from chaos.cluster.undo import DeviationError, FaultError, ImpossibleError
from chaos.experiment.file import RANDOM_FAULTS, Activity, Experiment, names
from chaos.faults import REGISTRY
from chaos.faults.services import ServiceFault
from chaos.judge.budgets import TrialBudgets
from chaos.run.actions import ACTIONS, play_schedule
from chaos.run.alert_probes import alerts_end
from chaos.run.obstacles import obstacles
from chaos.run.overload import observing_strain
from chaos.run.probes import PROBES, states_of
from chaos.run.providers import abridged, ask, described, is_tolerated
from chaos.run.steady_state import ActivityResult, ClusterNotSteadyError, NotSteadyError, SteadyState, SteadyStateWatch
from chaos.run.trial import PodCensus, Trial
from chaos.workload.load import LoadError
from controlplane.base.clock import run_until_first
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.local.processes import ProcessError

__all__ = ["TrialLog", "play_trial"]

_EXPECTED: Final = (StatusError, ProcessError, NotSteadyError, DeviationError)


@dataclass(slots=True)
class TrialLog:
    """The record of one trial, for the journal. ``recovered`` says whether the cluster is back in its steady state. If
    it is not, no further trial can be played on this cluster."""

    n: int
    before: list[ActivityResult] = field(default_factory=list)
    run: list[ActivityResult] = field(default_factory=list)
    rollbacks: list[ActivityResult] = field(default_factory=list)
    #: Results of the steady-state probes while the method was played and its faults were undone, one list for each
    #: round.
    during: list[list[ActivityResult]] = field(default_factory=list)
    after: list[ActivityResult] = field(default_factory=list)
    deviations: list[str] = field(default_factory=list)
    impossible: str = ""
    recovered: bool = False
    #: The safeguard or the probe that stopped the trial. No further trial may follow.
    stopped_by: Activity | None = None


async def play_trial(trial: Trial, experiment: Experiment, steady_state: SteadyState, seed: int) -> TrialLog:
    """Play one trial. However the trial ends, even when it is cancelled, injected faults stay on the undo list until
    they are undone.

    Raises:
        LoadError: the load ended, so the run proves nothing.
    """
    return await _Play(trial, experiment, steady_state, seed).play()


def _miss(played: ActivityResult) -> str:
    probe = played.activity
    expected = "" if probe.tolerance_call else f", but expected {probe.tolerance!r}"
    return f"{probe.name}: {described(played.error) if played.error else described(played.output) + expected}"


class _Play:
    def __init__(self, trial: Trial, experiment: Experiment, steady_state: SteadyState, seed: int) -> None:
        self._trial = trial
        self._experiment = experiment
        self._steady_state = steady_state
        self._seed = seed
        self._log = TrialLog(trial.n)
        self._background: list[asyncio.Task[None]] = []
        self._begun: list[asyncio.Task[bool]] = []
        self._told: set[str] = set()
        self._strategies = experiment.strategies
        self._budgets = TrialBudgets.of(experiment.settings.budgets)
        self._stop = asyncio.Event()
        self._missed: set[str] = set()
        self._rollbacks_due = experiment.rollbacks

    async def play(self) -> TrialLog:
        trial, experiment, settings = self._trial, self._experiment, self._experiment.settings
        urls = trial.load.urls if trial.load is not None else None
        trial.mark(
            "begin", title=experiment.title, seed=self._seed, budgets=dict(settings.budgets),
            workload=list(settings.workload), steady_s=settings.steady_s, proves=list(settings.proves),
            **({"urls": list(urls.names.values())} if urls is not None else {}),
            **({"app": dict(settings.app)} if settings.app else {}),
            **({"monitoring": trial.monitor.settings(settings.alerts)} if trial.monitor is not None else {}),
            **({"alerts_unjudged": True} if settings.alerts and trial.monitor is None else {}),
        )  # fmt: skip
        trial.census = PodCensus(trial.cluster)
        try:
            if await self._may_begin():
                await self._under_faults()
            else:
                self._log.recovered = True  # no fault was injected
        finally:
            if self._strategies.rollbacks == "always" and self._rollbacks_due:
                with keep_cancellation():
                    await self._guarded(trial.undo_all(), "undone")
                    await self._rollbacks()
        if self._log.recovered and trial.active:  # a late rollback has injected a fault
            self._log.recovered = await self._undo()
        return self._log

    async def _may_begin(self) -> bool:
        """Check the set-up, the safeguards and the steady state."""
        experiment = self._experiment
        if why := next(obstacles(self._trial.cluster, experiment), "") or self._unknown_alert():
            self._impossible(why)
        else:
            await self._marking_errors(self._check_services(), "the set-up")
        await self._steady()
        if self._log.impossible:
            return False
        for safeguard in experiment.safeguards:
            if not await self._hold([safeguard], [], "safeguard", "before"):
                self._log.stopped_by = safeguard
                return False
        return await self._hypothesis(self._log.before, "before")

    def _unknown_alert(self) -> str:
        """Look for an alert without a rule. The user's rules may lack the optional alerts of an included experiment."""
        if (monitor := self._trial.monitor) is None:
            return ""
        is_included = self._experiment.name in names()
        return monitor.why_unknown(
            one for one in self._experiment.settings.alerts if not (one.optional and is_included)
        )

    async def _check_services(self) -> None:
        cluster = self._trial.cluster
        for activity in self._experiment.method:
            if isinstance(fault := REGISTRY.get(activity.func.replace("_", "-")), ServiceFault):
                await fault.check(cluster, await self._trial.plan(fault.name, activity.arguments, cluster.rand))

    async def _under_faults(self) -> None:
        trial, probes, moments = self._trial, self._experiment.hypothesis, self._strategies.moments
        judged = probes if "during" in moments else ()
        if is_patient := self._budgets.steady_gap_s is None:
            probes = tuple(probe for probe in probes if moments == ("before", "after") and not probe.runs_commands)
        judging = SteadyStateWatch(trial, judged, self._strategies.every_s, self._on_miss, is_patient=is_patient)
        async with observing_strain(trial, self._budgets), SteadyStateWatch(trial, () if judged else probes) as watch:
            await self._guarded(run_until_first(self._method(judging), self._stop.wait()), "the method")
            if self._stop.is_set() or self._experiment.safeguards:  # no fault may outlast the safeguards
                await self._guarded(trial.undo_all(), "undone")
            await self._rollbacks()
            recovered = await self._undo()
        during = judging if judged else watch
        self._log.during = during.samples
        if during.samples:
            trial.observed["during"] = during.summary()
        if recovered:
            await self._after()
        await self._rollbacks()  # the first deviation may have come only now

    def _on_miss(self, played: ActivityResult) -> None:
        """Judge a bad answer during the faults. The budget ``steady_gap_s`` replaces that, unless the probe stops."""
        probe = played.activity
        is_safeguard = probe in self._experiment.safeguards
        if played.is_impossible and not is_safeguard:
            self._stop.set()
            self._impossible(_miss(played))
        elif is_safeguard or self._strategies.fail_fast:
            if not self._stop.is_set():
                self._log.stopped_by = probe
                self._stop.set()
                self._deviate(f"stopped by a {'safeguard' if is_safeguard else 'probe'}", _miss(played))
        elif self._budgets.steady_gap_s is None and probe.where not in self._missed:
            self._missed.add(probe.where)
            self._deviate("steady state during the faults", _miss(played))

    async def _guarded(self, work: Coroutine[Any, Any, None], what: str) -> None:
        """Run one part of the trial, and turn the errors that an experiment may cause into marks."""
        try:
            await self._marking_errors(work, what)
        finally:
            with keep_cancellation():
                await self._stop_background()

    async def _marking_errors(self, work: Coroutine[Any, Any, None], what: str) -> None:
        try:
            await work
        except ImpossibleError as error:
            self._impossible(str(error))
        except _EXPECTED as error:
            self._failed(what, error)
        except (ConfigError, FaultError) as error:
            self._told.add(str(error))
            self._impossible(f"failed: {error}")

    # -- parts -------------------------------------------------------------------------------------------------------

    async def _steady(self) -> None:
        await self._trial.cluster.clock.sleep(self._experiment.settings.steady_s)
        if self._trial.load is not None:
            self._trial.load.check()

    async def _hypothesis(self, log: list[ActivityResult], when: str) -> bool:
        probes = self._experiment.hypothesis if when in self._strategies.moments else ()
        return await self._hold(probes, log, "steady state", when)

    async def _hold(self, probes: Sequence[Activity], log: list[ActivityResult], what: str, when: str) -> bool:
        """Ask the probes once, and record a deviation unless all answers are good. The answers replace ``log``."""
        log.clear()
        for probe in probes:
            await self._paused(probe, log, is_check=True)
        for played in log:
            if played.is_impossible:
                self._impossible(_miss(played))
        if misses := [_miss(played) for played in log if not (played.tolerated or played.is_impossible)]:
            self._log.deviations += misses
            self._trial.mark("deviated", what=what, when=when, text="; ".join(misses))
        return all(played.tolerated for played in log)

    async def _method(self, judging: SteadyStateWatch) -> None:
        experiment, trial = self._experiment, self._trial
        guards = [probe for probe in experiment.safeguards if probe.every_s or probe.background]
        asks_first = experiment.hypothesis and any(activity.call for activity in experiment.rollbacks)
        async with AsyncExitStack() as stack:
            for watch in (*(SteadyStateWatch(trial, [one], one.every_s, self._on_miss) for one in guards), judging):
                await stack.enter_async_context(watch)
            await self._play_all(experiment.method, self._log.run)
            if guards or asks_first or "during" in self._strategies.moments:
                await trial.undo_all()
                may_need_rollbacks = any(activity.func != "heal" for activity in experiment.rollbacks)
                with suppress(NotSteadyError) if may_need_rollbacks else nullcontext():
                    await self._converge()
                await self._steady()
        if asks_first:
            await self._hypothesis(self._log.after, "after")

    async def _rollbacks(self) -> None:
        """Play the rollbacks if their strategy demands it now, but only once."""
        strategy = self._strategies.rollbacks
        if strategy != "never" and (strategy != "deviated" or self._log.deviations):
            due, self._rollbacks_due = self._rollbacks_due, ()
            await self._guarded(self._play_all(due, self._log.rollbacks), "rollbacks")

    async def _play_all(self, activities: Sequence[Activity], log: list[ActivityResult]) -> None:
        """Play activities, and wait for those in the background. A failure ends the method, but not the rollbacks."""

        async def play(activity: Activity) -> None:
            work = self._paused(activity, log)
            await (self._marking_errors(work, "rollbacks") if log is self._log.rollbacks else work)

        for activity in activities:
            if not activity.background:
                await play(activity)
            elif self._experiment.settings.machines:  # the files of a search use pauses as the times between starts
                await self._pause(activity.before_s)
                self._background.append(asyncio.create_task(play(replace(activity, before_s=0, after_s=0))))
                await self._pause(activity.after_s)
            else:
                self._background.append(asyncio.create_task(play(activity)))
        await asyncio.gather(*self._background)

    async def _paused(self, activity: Activity, log: list[ActivityResult], *, is_check: bool = False) -> None:
        await self._pause(activity.before_s)
        await self._play(activity, log, is_check=is_check)
        await self._pause(activity.after_s)

    async def _pause(self, seconds: float) -> None:
        if seconds > 0:
            await self._trial.cluster.clock.sleep(seconds)

    async def _play(self, activity: Activity, log: list[ActivityResult], *, is_check: bool) -> None:
        clock = self._trial.cluster.clock
        played = ActivityResult(activity, clock.wall_ms(), tolerated=False if is_check else None)
        log.append(played)
        try:
            answer = await (ask(self._trial, activity) if is_check else self._do(activity))
            played.output = abridged(answer) if activity.call else answer
            if is_check:
                played.tolerated = await is_tolerated(self._trial, activity, answer)
        except QuarterdeckError as error:
            played.status, played.error = "failed", str(error)
            played.is_impossible = isinstance(error, ImpossibleError)
            if not is_check or isinstance(error, LoadError):
                raise
        except BaseException as error:
            played.status, played.error = "failed", type(error).__name__
            raise
        finally:
            played.end_ms = clock.wall_ms()

    async def _do(self, activity: Activity) -> Any:
        if activity.call is not None or activity.func in PROBES:
            answer = await ask(self._trial, activity)
            if activity.tolerance is not None and not await is_tolerated(self._trial, activity, answer):
                raise DeviationError(f"{activity.name}: {described(answer)}, but expected {activity.tolerance!r}")
            return answer
        if activity.func == RANDOM_FAULTS:
            schedule = self._experiment.schedule
            assert schedule is not None  # the reader has created the schedule from this activity
            return {"struck": await play_schedule(self._trial, schedule, self._seed, self._begun)}
        if activity.func in ACTIONS:
            return await ACTIONS[activity.func].do(self._trial, **activity.arguments)
        active = await self._trial.inject(activity.func.replace("_", "-"), activity.arguments)
        for_s = activity.arguments.get("for_s")
        if for_s is not None:
            await self._trial.cluster.clock.sleep(float(for_s))
            await self._trial.undo(active)
        return {"victims": list(active.entry.injection.victims), **active.facts}

    # -- the end -----------------------------------------------------------------------------------------------------

    async def _stop_background(self) -> None:
        tasks: list[asyncio.Task[Any]] = [*self._background, *self._begun]
        self._background, self._begun = [], []
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            # The first error was already raised. This reports the other tasks that failed at the same time.
            if not isinstance(result, QuarterdeckError) or str(result) in self._told:
                continue
            if isinstance(result, ImpossibleError | ConfigError | FaultError):
                self._impossible(str(result))
            else:
                self._deviate("in the background", str(result))

    def _impossible(self, reason: str) -> None:
        self._log.impossible = reason
        self._told.add(reason)
        self._trial.mark("impossible", reason=reason)
        self._trial.cluster.say(f"impossible: {reason}")

    def _failed(self, what: str, error: Exception) -> None:
        if self._experiment.settings.app and isinstance(error, ClusterNotSteadyError):
            self._impossible(f"the temporary cluster did not recover, perhaps because this host is busy: {error}")
        elif self._log.impossible and self._experiment.settings.app.get("fault") == "dependency":
            self._trial.cluster.say(str(error))  # that trial has judged the recovery itself
        else:
            self._deviate(what, str(error))

    def _deviate(self, what: str, text: str) -> None:
        self._log.deviations.append(f"{what}: {text}")
        self._told.add(text)
        self._trial.mark("deviated", what=what, text=text)
        self._trial.cluster.say(text if self._experiment.settings.app else f"unexpected: {what}: {text}")

    async def _undo(self) -> bool:
        """Undo all faults and wait for the steady state. Return whether both succeeded."""
        trial = self._trial
        try:
            if trial.active:
                trial.cluster.say(f"healing: {'; '.join(s.entry.injection.says for s in reversed(trial.active))}")
            await trial.undo_all()
            await self._converge()
        except _EXPECTED as error:
            self._failed("back in the steady state", error)
            return False
        except FaultError as error:
            self._deviate("undone", str(error))
            return False
        trial.mark("recovered")
        self._log.recovered = True
        return True

    async def _converge(self) -> None:
        """Wait for the steady state, and record when it first returned."""
        trial = self._trial
        await self._steady_state.wait()
        if trial.last_heal_s:
            trial.observed.setdefault("converged_s", round(trial.now_s() - trial.last_heal_s, 4))
        if trial.first_fault_s is not None:
            trial.observed.setdefault("recovered_s", round(trial.now_s() - trial.first_fault_s, 4))

    async def _after(self) -> None:
        trial = self._trial
        await self._steady()
        if all(played.tolerated for played in self._log.after):
            await self._hypothesis(self._log.after, "after")
        await alerts_end(trial)
        if "term_after" in trial.observed and not trial.cluster.driver.spec.store:
            trial.observed["elections_after"] = trial.lookout.leader()[1] - int(trial.observed["term_after"])
        if not trial.cluster.driver.spec.store:
            trial.observed["states"] = await states_of(trial)
        trial.mark("observed", **trial.observed, **trial.pod_changes())
