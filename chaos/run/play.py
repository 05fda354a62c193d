"""Plays one trial of an experiment, from its first steady second to its last::

    begin ─ steady, probes ─ method ─ rollbacks, all undone ─ steady state again ─ steady, probes ─ observed

Every step is logged for the journal and marked in the history, from which ``verdict`` judges the trial. The mark is
``deviated`` if the cluster did not behave as the experiment expects, and ``impossible`` if a fault cannot be injected
here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.cluster.undo import DeviationError, FaultError, ImpossibleError
from chaos.experiment.file import RANDOM_FAULTS, Activity, Experiment
from chaos.judge.budgets import TrialBudgets
from chaos.run.actions import ACTIONS, play_schedule
from chaos.run.overload import observing_strain
from chaos.run.probes import PROBES, states_of
from chaos.run.providers import abridged, ask, described, is_tolerated
from chaos.run.steady_state import ActivityResult, ClusterNotSteadyError, NotSteadyError, SteadyState, SteadyStateWatch
from chaos.run.trial import PodCensus, Trial
from chaos.workload.load import LoadError
from controlplane.base.cancellation import keep_cancellation
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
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


async def play_trial(trial: Trial, experiment: Experiment, steady_state: SteadyState, seed: int) -> TrialLog:
    """Play one trial. However the trial ends, even when it is cancelled, injected faults stay on the undo list until
    they are undone.

    Raises:
        LoadError: the load ended, so the run proves nothing.
    """
    return await _Play(trial, experiment, steady_state, seed).play()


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

    async def play(self) -> TrialLog:
        trial, experiment, settings = self._trial, self._experiment, self._experiment.settings
        urls = trial.load.urls if trial.load is not None else None
        trial.mark(
            "begin", title=experiment.title, seed=self._seed, budgets=dict(settings.budgets),
            workload=list(settings.workload), steady_s=settings.steady_s, proves=list(settings.proves),
            **({"urls": list(urls.names.values())} if urls is not None else {}),
            **({"app": dict(settings.app)} if settings.app else {}),
        )  # fmt: skip
        trial.census = PodCensus(trial.cluster)
        await self._steady()
        if not await self._hypothesis(self._log.before):
            trial.mark("deviated", what="steady state", when="before", text="; ".join(self._log.deviations))
            self._log.recovered = True  # no fault was injected
            return self._log
        async with (
            observing_strain(trial, TrialBudgets.of(settings.budgets)),
            SteadyStateWatch(trial, [probe for probe in experiment.hypothesis if not probe.runs_commands]) as during,
        ):
            await self._guarded(self._method(), "the method")
            await self._guarded(self._play_all(experiment.rollbacks, self._log.rollbacks), "rollbacks")
            recovered = await self._undo()
        self._log.during = during.samples
        if during.samples:
            trial.observed["during"] = during.summary()
        if recovered:
            await self._after()
        return self._log

    async def _guarded(self, work: Coroutine[Any, Any, None], what: str) -> None:
        """Run one part of the trial, and turn the errors that an experiment may cause into marks."""
        try:
            await work
        except ImpossibleError as error:
            self._impossible(str(error))
        except _EXPECTED as error:
            self._failed(what, error)
        except (ConfigError, FaultError) as error:
            self._told.add(str(error))
            self._impossible(f"failed: {error}")
        finally:
            with keep_cancellation():
                await self._stop_background()

    # -- parts -------------------------------------------------------------------------------------------------------

    async def _steady(self) -> None:
        await self._trial.cluster.clock.sleep(self._experiment.settings.steady_s)
        if self._trial.load is not None:
            self._trial.load.check()

    async def _hypothesis(self, log: list[ActivityResult]) -> bool:
        held = True
        for activity in self._experiment.hypothesis:
            played = await self._play(activity, log, raises=False)
            played.tolerated = bool(played.tolerated)
            if not played.tolerated:
                held = False
                self._log.deviations.append(f"{activity.name}: {described(played.error or played.output)}")
        return held

    async def _method(self) -> None:
        await self._play_all(self._experiment.method, self._log.run)
        await asyncio.gather(*self._background)

    async def _play_all(self, activities: Sequence[Activity], log: list[ActivityResult]) -> None:
        for activity in activities:
            await self._pause(activity.before_s)
            if activity.background:
                self._background.append(asyncio.create_task(self._discard(self._play(activity, log))))
            else:
                await self._play(activity, log)
            await self._pause(activity.after_s)

    @staticmethod
    async def _discard(work: Any) -> None:
        await work

    async def _pause(self, seconds: float) -> None:
        if seconds > 0:
            await self._trial.cluster.clock.sleep(seconds)

    async def _play(self, activity: Activity, log: list[ActivityResult], *, raises: bool = True) -> ActivityResult:
        clock = self._trial.cluster.clock
        played = ActivityResult(activity, clock.wall_ms())
        log.append(played)
        try:
            answer = await self._do(activity)
            played.output = abridged(answer) if activity.call else answer
            if activity.where.startswith("steady-state-hypothesis"):
                played.tolerated = await is_tolerated(self._trial, activity, answer)
        except QuarterdeckError as error:
            played.status, played.error = "failed", str(error)
            if raises or isinstance(error, LoadError):
                raise
        except BaseException as error:
            played.status, played.error = "failed", type(error).__name__
            raise
        finally:
            played.end_ms = clock.wall_ms()
        return played

    async def _do(self, activity: Activity) -> Any:
        if activity.call is not None or activity.func in PROBES:
            answer = await ask(self._trial, activity)
            judged = activity.tolerance is not None and not activity.where.startswith("steady-state-hypothesis")
            if judged and not await is_tolerated(self._trial, activity, answer):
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
            if isinstance(result, QuarterdeckError) and str(result) not in self._told:
                self._deviate("in the background", str(result))

    def _impossible(self, reason: str) -> None:
        self._log.impossible = reason
        self._told.add(reason)
        self._trial.mark("impossible", reason=reason)
        self._trial.cluster.say(f"impossible: {reason}")

    def _failed(self, what: str, error: Exception) -> None:
        if self._experiment.settings.app and isinstance(error, ClusterNotSteadyError):
            self._impossible(f"the temporary cluster did not recover, perhaps because this host is busy: {error}")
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
            await self._steady_state.wait()
        except _EXPECTED as error:
            self._failed("back in the steady state", error)
            return False
        except FaultError as error:
            self._deviate("undone", str(error))
            return False
        if trial.last_heal_s:
            trial.observed["converged_s"] = round(trial.now_s() - trial.last_heal_s, 4)
        trial.mark("recovered")
        self._log.recovered = True
        if trial.first_fault_s is not None:
            trial.observed["recovered_s"] = round(trial.now_s() - trial.first_fault_s, 4)
        return True

    async def _after(self) -> None:
        trial = self._trial
        await self._steady()
        known = len(self._log.deviations)
        if not await self._hypothesis(self._log.after):
            text = "; ".join(self._log.deviations[known:])
            trial.mark("deviated", what="steady state", when="after", text=text)
        if "term_after" in trial.observed and not trial.cluster.local.spec.store:
            trial.observed["elections_after"] = trial.lookout.leader()[1] - int(trial.observed["term_after"])
        if not trial.cluster.local.spec.store:
            trial.observed["states"] = await states_of(trial)
        trial.mark("observed", **trial.observed, **trial.pod_changes())
