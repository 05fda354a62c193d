"""Tests an operator: learns the right outcomes, tries the faults, and confirms each finding.

Trials begin as soon as one scenario is learned, and the plan grows with each further scenario.
A trial that goes wrong becomes a finding only if it goes wrong in the same way again, and if a run without the fault,
which waits just as long, does not. An operator that does no work in the runs without faults gets no trials.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation, shielded
from controlplane.testing.operators.alternatives import AlternativeSteps, alternative_to
from controlplane.testing.operators.compare import RightOutcome
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.health import health_of
from controlplane.testing.operators.output import explain_output
from controlplane.testing.operators.plan import Rated, in_order, points_of
from controlplane.testing.operators.records import Discrepancy, OperatorSetup, TrialOrder, TrialRecord
from controlplane.testing.operators.records import DiscrepancyRank as Rank
from controlplane.testing.operators.report import warning_lines
from controlplane.testing.operators.results import OperatorFinding, SweepResult, TrialStatus
from controlplane.testing.operators.role import permissions_in
from controlplane.testing.operators.samples import finishing_scenario
from controlplane.testing.operators.scenario import Manifest, Scenario
from controlplane.testing.operators.workers import TrialWorkers, trial_workers

__all__ = ["OperatorSweep", "SweepOptions"]

_REFERENCE_RUNS: Final = 3
_REPETITIONS_MAX: Final = 2
#: While scenarios are learned, this many trials start for each of them.
_TRIALS_PER_SCENARIO: Final = 2
#: This many steps are watched for an operator that works on after a pause. With a longer pause than the maximum, the
#: runs without faults would use up the budget.
_LOOKOUTS_MAX: Final = 3
_PAUSE_S_MAX: Final = 35.0
_PAUSE_MARGIN_S: Final = 3.0
#: A finding needs about this many times the patience: its repetition starts a little after the trial.
_PATIENCES_FOR_A_FINDING: Final = 1.5
#: Many operators wait a minute after an error and then recover, so only the first wrong state is repeated early.
_OFTEN_REPAIRED: Final = (OperatorFault.REFUSED, OperatorFault.LOST_ANSWER, OperatorFault.DEAD_LEADER)
_OBSTACLE_ADVICE: Final = "Fix that in the operator, its flags or the sample, or --apply the objects that it needs."
_IDLE: Final = (
    "the operator does no work even without faults: it writes at most a finalizer, or a status that reports a failure. "
    "Check that it watches the kind and the namespace of your resource, and --apply the objects that it waits for."
)


@dataclass(frozen=True, slots=True)
class SweepOptions:
    """The operator, scenarios and limits of a sweep.

    Attributes:
        made_up: the scenarios come from a sample, and the first is ``create``.
        replay: run only this trial.
        seed: changes the order of the trials, unless it is 0.
        check: gets the objects at the end of each scenario, and raises AssertionError if they are wrong.
    """

    setup: OperatorSetup
    scenarios: Sequence[Scenario]
    quiet_s: float
    made_up: bool = False
    faults: Collection[str] = tuple(OperatorFault)
    budget_s: float = 600.0
    jobs: int | None = None
    replay: FaultPoint | None = None
    fail_fast: bool = False
    seed: int = 0
    check: Callable[[list[Manifest]], object] | None = None


@dataclass(slots=True)
class _Learned:
    scenario: Scenario
    right: RightOutcome
    points: list[Rated]
    #: Runs without a fault, by the step at which they end and by whether they linger there.
    controls: dict[tuple[int, bool], asyncio.Task[TrialRecord]] = field(default_factory=dict)
    #: Runs of other steps without a fault, by the text of these steps.
    alternatives: dict[str, asyncio.Task[TrialRecord]] = field(default_factory=dict)


class OperatorSweep:
    """One test of an operator. ``result`` grows while it runs, and is valid also after a cancellation."""

    def __init__(self, options: SweepOptions, on_finding: Callable[[OperatorFinding], None] = lambda one: None) -> None:
        self._options = options
        self._on_finding = on_finding
        self.result = SweepResult(quiet_s=options.quiet_s, is_replay=options.replay is not None)
        self._warnings: dict[str, str] = {}
        self._has_worked = False
        self._isolated = False
        self._learned: dict[str, _Learned] = {}
        self._planned = asyncio.Event()
        self._repeated_early: set[str] = set()
        self._clock = SystemClock()
        self._began_s = self._clock.monotonic()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._workers: TrialWorkers
        self._budget: asyncio.Timeout

    async def run(self) -> SweepResult:
        """Run until all trials are done or the budget is used up.

        Raises:
            ConfigError: the operator or a scenario does not work even without faults.
        """
        try:
            async with trial_workers(self._options.setup, self._options.jobs) as self._workers:
                self._workers.on_note = self._note
                self._budget = asyncio.timeout(self._options.budget_s - self._elapsed_s())
                try:
                    async with self._budget:
                        await self._sweep()
                except TimeoutError:
                    if not self._budget.expired():
                        raise
                finally:
                    with keep_cancellation():
                        await self._cancel_all()
        finally:
            self.result.seconds = self._elapsed_s()
        return self.result

    def _elapsed_s(self) -> float:
        return self._clock.monotonic() - self._began_s

    async def _sweep(self) -> None:
        options, result = self._options, self.result
        scenarios = list(options.scenarios)
        if replay := options.replay:
            wanted = "create" if options.made_up and replay.scenario == "finish" else replay.scenario
            if not (scenarios := [one for one in scenarios if one.name == wanted]):
                names = ", ".join(one.name for one in options.scenarios)
                raise ConfigError(f"there is no scenario {replay.scenario!r} to replay; there are: {names}")
        await self._probe(scenarios[0])
        trials = await self._learn_and_begin_trials(scenarios)
        if replay is None:
            if (jobs := self._workers.jobs) is not None and jobs <= 2 * _LOOKOUTS_MAX:
                await trials  # otherwise the lookouts would keep them waiting for minutes
            if pause_s := await self._overlooked_pause_s():
                await self._cancel_all()
                result.quiet_s = math.ceil(pause_s + _PAUSE_MARGIN_S)
                self._note(f"The operator pauses for {pause_s:.0f} s; save time with --quiet {result.quiet_s}s.")
                trials = await self._learn_and_begin_trials(scenarios)
        await trials

    async def _learn_and_begin_trials(self, scenarios: list[Scenario]) -> asyncio.Task[None]:
        """Return when all scenarios are learned, with the task that runs the trials."""
        options, result = self._options, self.result
        self._learned, result.scenarios, result.trials, result.has_learned = {}, [], {}, False
        self._warnings, result.unconfirmed, result.invalid_write = {}, {}, ""
        trials = self._spawn(self._try_all())
        # Operators lose data mostly in the steps after a deletion, so such scenarios follow the first one.
        others = sorted(scenarios[1:], key=lambda one: all(step.action != "delete" for step in one.steps[:-1]))
        await asyncio.gather(*(self._spawn(self._learn(one, rank)) for rank, one in enumerate([scenarios[0], *others])))
        if not self._has_worked:
            result.trials = {}
        elif options.replay:
            self._check_replay(options.replay)
            result.trials = {options.replay: TrialStatus.NOT_TRIED}
        else:
            result.inapplicable = [name for name in options.faults if all(one.fault != name for one in result.trials)]
        result.is_hurried = options.budget_s - self._elapsed_s() < _PATIENCES_FOR_A_FINDING * options.setup.patience_s
        result.has_learned = True
        self._planned.set()
        return trials

    def _plan(self) -> None:
        """Order the points of all scenarios that are learned by now."""
        options, result = self._options, self.result
        # The plan must not depend on which scenario was learned first.
        self._learned = {one.name: self._learned[one.name] for one in result.scenarios if one.name in self._learned}
        if options.replay is None and self._has_worked:
            rated = [point for one in self._learned.values() for point in one.points]
            points = in_order(rated, options.faults, options.seed)
            result.trials = {point: result.trials.get(point, TrialStatus.NOT_TRIED) for point in points}
            self._planned.set()

    async def _try_all(self) -> None:
        trials: dict[FaultPoint, asyncio.Task[None]] = {}
        while True:
            self._planned.clear()
            # With few jobs, trials that wait for a repair could use up the budget before all scenarios are learned.
            may_begin = self.result.has_learned or self._workers.jobs is None
            if may_begin and (point := next((one for one in self.result.trials if one not in trials), None)):
                started = asyncio.Event()
                trials[point] = self._spawn(self._try(point, (len(trials) + 1) / _TRIALS_PER_SCENARIO, started))
                await started.wait()
            elif self.result.has_learned:
                break
            else:
                await self._planned.wait()
        await asyncio.gather(*trials.values())

    async def _overlooked_pause_s(self) -> float:
        """Wait long after some steps. If the operator goes on with its work, return the length of its pause, else 0."""
        steps = [
            (one, step)
            for one in self._learned.values()
            for step in range(max(1, one.scenario.first_new_step), len(one.scenario.steps) + 1)
            if one.scenario.steps[step - 1].action != "pods"
        ][:_LOOKOUTS_MAX]
        controls = [self._control(one, step, lingers=True) for one, step in steps]
        for (learned, step), control in zip(steps, controls, strict=True):
            run = await shielded(control)
            is_overlooked = self.result.quiet_s < run.longest_pause_s <= _PAUSE_S_MAX and run.last_step == step
            if is_overlooked and (state := run.states[step]) and learned.right.discrepancies(step, state, None, ()):
                return run.longest_pause_s
        return 0.0

    async def _cancel_all(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _check_replay(self, point: FaultPoint) -> None:
        learned = self._learned.get(point.scenario)
        if not self.result.findings and (learned is None or point.step > len(learned.scenario.steps)):
            raise ConfigError(f"the scenario {point.scenario} has no step {point.step} to replay")

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _run(self, scenario: Scenario, **fields: Any) -> TrialRecord:
        hooks = {name: fields.pop(name) for name in ("rank", "on_start", "on_idle") if name in fields}
        order = TrialOrder(scenario, self.result.quiet_s, isolated=self._isolated, **fields)
        record = await self._workers.run(order, **hooks)
        self.result.permissions |= permissions_in(record.calls)
        whole = self._learned[scenario.name].scenario if scenario.name in self._learned else scenario
        if (check := self._options.check) and record.last_step == len(whole.steps) > 0 and not record.discrepancies:
            try:
                check(record.objects)
            except AssertionError as error:
                text = f"the check fails: {str(error).partition(chr(10))[0]}"
                record.discrepancies = [Discrepancy(Rank.SYMPTOM, "check", text, is_final=True, is_relative=False)]
        return record

    # -- without faults ------------------------------------------------------------------------------------------------

    async def _probe(self, scenario: Scenario) -> None:
        """Start the operator once, and find out whether several copies can run side by side."""
        start = dataclasses.replace(scenario, steps=())
        first = await self._run(start)
        if first.discrepancies and first.discrepancies[0].key == "exits":
            first.error = first.discrepancies[0].text
        if not first.error and (not first.ports or self._workers.jobs == 1):
            return
        if "in use" not in first.log.lower():  # otherwise another program may have its port
            _usable(first, "")
        self._isolated = True
        if problem := (await self._run(start)).error:
            self._isolated, self._workers.jobs = False, 1
            self._note(
                f"Trials ran one at a time, because the operator listens on port {_usable(first, '').ports[0]} and "
                f"does not run in a network of its own ({problem}). Switch its ports off to test faster."
            )

    async def _learn(self, scenario: Scenario, rank: int) -> None:
        runs = await asyncio.gather(*(self._spawn(self._run(scenario, rank=rank)) for _ in range(_REFERENCE_RUNS)))
        if scenario.is_guess and (refused := next((run for run in runs if run.step_refused), None)):
            self._note(f"The made-up scenario {scenario.name} was left out: {refused.error}")
            return
        good = [run for run in runs if not _usable(run, f"scenario {scenario.name}: ").discrepancies]
        order = [one.name for one in self._options.scenarios]
        self.result.scenarios.append(scenario)
        self.result.scenarios.sort(key=lambda one: order.index(one.name) if one.name in order else len(order))
        self._check_health(scenario, good if len(good) > 1 else runs)
        if len(good) < 2:
            self._reject(scenario, [run for run in runs if run.discrepancies])
            return
        if len(good) < len(runs):
            wrong = next(run.discrepancies[0].text for run in runs if run.discrepancies)
            self._note(f"In one run of {scenario.name} without faults, {wrong}.")
        right = RightOutcome([dataclasses.replace(run, objects=[], log="", marks=[]) for run in good])
        self._learned[scenario.name] = _Learned(scenario, right, points_of(scenario, right))
        self._plan()
        is_create = self._options.made_up and scenario.name == "create"
        if is_create and (finishing := finishing_scenario(scenario, good[0].objects)):
            await self._learn(finishing, rank)

    def _check_health(self, scenario: Scenario, runs: list[TrialRecord]) -> None:
        """Report what is wrong in runs without faults. End the sweep if the operator cannot handle the sample."""
        health, result = health_of(scenario, runs), self.result
        self._warnings |= {key: text for key, text in health.warnings.items() if key not in self._warnings}
        result.warnings = list(self._warnings.values())
        result.invalid_write = result.invalid_write or health.invalid_write
        self._has_worked |= health.has_worked
        if self._has_worked:
            result.no_work = ""
        elif health.obstacle:
            result.no_work = f"the operator does no work even without faults: {health.obstacle}. {_OBSTACLE_ADVICE}"
            if self._options.made_up and scenario.name == "create":  # the other scenarios begin with it
                self._stop()
        elif not result.no_work:
            result.no_work = _IDLE

    def _reject(self, scenario: Scenario, runs: list[TrialRecord]) -> None:
        """Report a scenario that goes wrong without faults."""
        first = runs[0]
        if all(one.rank == Rank.WAIT for one in first.discrepancies):
            step = scenario.describe_step(first.last_step)
            problem = f"scenario {scenario.name}: the wait after {step} does not end, even without faults"
            error = "\n".join([first.discrepancies[0].text, *warning_lines(self.result)])
            _usable(dataclasses.replace(first, error=error), f"{problem}: ")
        self._note(f"No faults were tried in {scenario.name}, because it goes wrong without them.")
        self._report(OperatorFinding(scenario, None, first, first.discrepancies))

    # -- with faults ---------------------------------------------------------------------------------------------------

    async def _try(self, point: FaultPoint, rank: float, started: asyncio.Event) -> None:
        if (learned := self._learned.get(point.scenario)) is None:
            started.set()
            return
        early: list[asyncio.Task[TrialRecord]] = []
        others: list[TrialRecord] = []

        def attempt(**hooks: Any) -> Coroutine[Any, Any, TrialRecord]:
            return self._run(learned.scenario, point=point, references=(*learned.right.runs, *others), **hooks)

        def on_idle(step: int, wrong: list[Discrepancy]) -> None:
            """The trial will probably go wrong. Begin the runs that confirm it, which also take a minute."""
            self.result.trials[point], self.result.unconfirmed[point] = TrialStatus.UNDECIDED, wrong
            may_recover = point.fault in _OFTEN_REPAIRED and point.fault in self._repeated_early
            if not early and not may_recover and self._workers.jobs is None:
                self._repeated_early.add(point.fault)
                early.append(self._spawn(attempt()))
                self._control(learned, step, lingers=True)
                if alternative := alternative_to(learned.scenario, point, step):
                    self._begin_alternative(learned, alternative)

        try:
            if point.last_step > point.step:  # another outcome is likely, and the trial must not wait for its repair
                others += await self._alternatives(learned, point, point.last_step, rank=rank, on_start=started.set)
            first = await attempt(rank=rank, on_start=started.set, on_idle=on_idle)
            if first.error:
                status = TrialStatus.FAILED
                self._note(f"The trial {point} could not run: {_error_with_output(first)}")
            elif not first.injected:
                status = TrialStatus.NOT_REACHED
            elif not first.discrepancies:
                status = TrialStatus.PASSED
            else:
                self.result.trials[point], self.result.unconfirmed[point] = TrialStatus.UNDECIDED, first.discrepancies
                status = await self._confirm(learned, point, first, lambda: early.pop() if early else attempt())
            self.result.trials[point] = status
        finally:
            started.set()
            for task in early:
                task.cancel()

    async def _confirm(
        self, learned: _Learned, point: FaultPoint, first: TrialRecord, again: Callable[[], Any]
    ) -> TrialStatus:
        step = first.last_step
        lingers = not all(one.is_final for one in first.discrepancies)
        control = self._control(learned, step, lingers=lingers)
        others = await self._alternatives(learned, point, step)
        if not (suspects := _still_wrong(first, point, [*learned.right.runs, *others])):
            return TrialStatus.PASSED
        self.result.unconfirmed[point] = suspects
        for _ in range(_REPETITIONS_MAX):
            second: TrialRecord = await again()
            repeated = {_sign(learned, one) for one in second.discrepancies} if second.injected else set()
            if wrong := [one for one in suspects if _sign(learned, one) in repeated]:
                break
        else:
            return TrialStatus.NOT_REPEATED
        unfaulted = await shielded(control)
        if unfaulted.last_step < step:  # one bad run must not hide every finding at this step
            if learned.controls.get((step, lingers)) is control:
                del learned.controls[step, lingers]
            unfaulted = await shielded(self._control(learned, step, lingers=lingers))
        if unfaulted.last_step < step:
            why = unfaulted.error or "it has gone wrong in an earlier step"
            self._note(f"The trial {point} went wrong twice, but the run without its fault has failed: {why}")
            return TrialStatus.FAILED
        still = _still_wrong(first, point, [*learned.right.runs, unfaulted, *others])
        anyway = {_sign(learned, one) for one in unfaulted.discrepancies}
        wrong = [one for one in wrong if one in still and _sign(learned, one) not in anyway]
        if not wrong:
            self._note(
                f"Without faults, {learned.scenario.describe_step(step)} of {point.scenario} does not always end in "
                "the same state. If the operator pauses in its work, raise --quiet."
            )
            return TrialStatus.PASSED
        self._report(OperatorFinding(learned.scenario, point, first, wrong))
        return TrialStatus.FOUND

    def _control(self, learned: _Learned, step: int, *, lingers: bool) -> asyncio.Task[TrialRecord]:
        if (step, lingers) not in learned.controls:
            whole = learned.scenario
            checks = whole.checks if step == len(whole.steps) else ()
            part = dataclasses.replace(whole, steps=whole.steps[:step], checks=checks)
            references = tuple(learned.right.runs) if lingers else ()
            learned.controls[step, lingers] = self._spawn(self._run(part, references=references, lingers=lingers))
        return learned.controls[step, lingers]

    async def _alternatives(self, learned: _Learned, point: FaultPoint, step: int, **hooks: Any) -> list[TrialRecord]:
        """Run, without a fault, the other steps that the operator may have seen because of a fault."""
        if (alternative := alternative_to(learned.scenario, point, step)) is None:
            return []
        record = await shielded(self._begin_alternative(learned, alternative, **hooks))
        if record.error and not record.step_refused:  # a user cannot take steps that the API refuses
            self._note(f"The trial {point} was not compared with the steps that the operator saw: {record.error}")
        return [alternative.aligned(record)]

    def _begin_alternative(self, learned: _Learned, other: AlternativeSteps, **hooks: Any) -> asyncio.Task[TrialRecord]:
        if (key := repr(other.scenario.steps)) not in learned.alternatives:
            learned.alternatives[key] = self._spawn(self._run(other.scenario, **hooks))
        return learned.alternatives[key]

    def _stop(self) -> None:
        if not self._budget.expired():
            self._budget.reschedule(0)

    def _note(self, text: str) -> None:
        if text not in self.result.notes:
            self.result.notes.append(text)

    def _report(self, finding: OperatorFinding) -> None:
        same = next((one for one in self.result.findings if one.is_like(finding)), None)
        if same is None:
            finding.confirmed_s = self._elapsed_s()
            self.result.findings.append(finding)
            self._on_finding(finding)
            if self._options.fail_fast:
                self._stop()
        elif finding.point is not None and finding.point not in (same.point, *same.also):
            same.also.append(finding.point)


def _still_wrong(trial: TrialRecord, point: FaultPoint, runs: list[TrialRecord]) -> list[Discrepancy]:
    """Return the discrepancies of a trial that remain in a comparison with more runs without faults."""
    state = trial.states[trial.last_step]
    found = RightOutcome(runs).discrepancies(trial.last_step, state, point, trial.calls) if state else []
    keys = {one.key for one in found}
    return [one for one in trial.discrepancies if one.key in keys or not one.is_relative]


def _sign(learned: _Learned, wrong: Discrepancy) -> str:
    """Return what a discrepancy has in common with its repetition, in which random names differ."""
    return wrong.key if wrong.is_relative else learned.right.without_random_words(wrong.key)


def _usable(record: TrialRecord, prefix: str) -> TrialRecord:
    """Return the record of a run without faults. Raises ConfigError if that could not run."""
    if not record.error:
        return record
    raise ConfigError(prefix + _error_with_output(record))


def _error_with_output(record: TrialRecord) -> str:
    return record.error + ("" if record.step_refused else explain_output(record.log))
