"""Searches for faults that break a fleet: plays generated experiments on test machines, and shrinks one that fails."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, combinations, count, islice
from pathlib import Path
from typing import Final

import click
import yaml

from chaos.cluster.cluster import TestCluster
from chaos.experiment.file import Catalogue, Experiment, parse
from chaos.experiment.generated import MACHINES, DrawnStep, draw_steps, experiment_of
from chaos.history import Recorder
from chaos.judge.findings import Finding, Verdict, worst
from chaos.report import line
from chaos.run.display import timed_printer
from chaos.run.machines import temporary_machines
from chaos.run.runner import PlayTrial, run
from chaos.run.soak import keep_newest
from chaos.run.steady_state import NotSteadyError, SteadyState
from chaos.workload.load import Rates
from controlplane.base.clock import SystemClock
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.spec import STORE_VARIABLE

__all__ = ["DrawnTrial", "FaultSearch", "JudgedRun", "JudgedTrial", "shrink"]

#: A seed, and all or some of its steps.
DrawnTrial = tuple[int, Sequence[DrawnStep]]

#: The load leaves the processors to the machines.
_RATES: Final = Rates(writes=8.0, reads=2.0)
_RUNS_KEPT: Final = 12


async def shrink(
    steps: Sequence[DrawnStep], fails: Callable[[Sequence[DrawnStep]], Awaitable[bool]]
) -> Sequence[DrawnStep]:
    """Return the fewest of the steps that still fail. There are so few steps that all choices can be tried."""
    for size in range(1, len(steps)):
        for fewer in combinations(steps, size):
            if await fails(fewer):
                return fewer
    return steps


@dataclass(frozen=True, slots=True)
class JudgedTrial:
    """The result of one seed. ``actions`` describes what was done, and ``store`` is the store at the beginning."""

    seed: int
    actions: Sequence[str]
    findings: Sequence[Finding]
    store: str

    @property
    def verdict(self) -> Verdict:
        return worst(finding.verdict for finding in self.findings)


@dataclass(frozen=True, slots=True)
class JudgedRun:
    """The trials of one set of machines. ``findings`` concern them all. ``report`` is a file in the run's folder."""

    verdict: Verdict
    trials: Sequence[JudgedTrial]
    report: Path
    findings: Sequence[Finding] = ()
    cut_short: str = ""
    #: Further numbers for the totals of the search.
    counts: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class FaultSearch:
    """A search on test machines in the folder ``root``. They run ``release``, or this program if that is empty.

    For another kind of trial, a subclass overrides :meth:`draw`, :meth:`play` and :meth:`replay_command`.
    """

    root: Path
    release: str
    catalogue: Catalogue
    store: str = ""

    async def run(
        self, first_seed: int, *, hours: float, minutes: float, keep_going: bool, trials: int | None = None
    ) -> Verdict:
        """Play one trial for each seed, but at most ``trials``, with new machines and a verdict after every
        ``minutes``. Print how to replay each failed trial. Without ``keep_going``, shrink the first one, and end."""
        clock, seeds = SystemClock(), islice(count(first_seed), trials)
        ends_s = clock.monotonic() + 3600 * hours
        verdicts: list[Verdict] = []
        passed: list[Path] = []
        totals, broken = Counter[str](), Counter[str]()

        def drawn(first: int) -> Iterator[DrawnTrial]:
            until_s = min(ends_s, clock.monotonic() + 60 * minutes)
            for seed in chain([first], seeds):
                yield seed, self.draw(seed)
                if clock.monotonic() >= until_s:
                    return

        try:
            for seed in seeds:
                found = await self.play(drawn(seed), first_seed)
                verdicts.append(found.verdict)
                self._report(found, first_seed)
                for trial in found.trials:
                    totals.update({"faults and actions": len(trial.actions), f"trials with {trial.verdict.value}": 1})
                    broken.update(_broken(trial.findings))
                broken.update(_broken(found.findings))
                totals.update(found.counts)
                if not keep_going and (failed := [one for one in found.trials if one.verdict is Verdict.FAIL]):
                    await self._shrink(failed[0], first_seed)
                passed += [] if found.verdict is Verdict.FAIL else [found.report.parent]
                keep_newest(passed, _RUNS_KEPT)
                if clock.monotonic() >= ends_s or (found.verdict is Verdict.FAIL and not keep_going):
                    break
        finally:
            click.echo(", ".join(f"{what}: {number}" for what, number in sorted(totals.items())))
            for rule, number in broken.most_common():
                click.echo(f"{number:4} x FAIL  {rule}")
        return worst(verdicts)

    def _report(self, found: JudgedRun, run_seed: int) -> None:
        for trial in found.trials:
            click.echo(f"seed {trial.seed}  {trial.verdict.value}  {'; '.join(trial.actions)}")
            _print_unless_passed(trial.findings)
            if trial.verdict is Verdict.FAIL:
                self._print_replay(self.draw(trial.seed), trial, run_seed)
        _print_unless_passed(found.findings)
        if found.cut_short:
            click.echo(f"ended early: {found.cut_short}")
        click.echo(f"report: {found.report}")

    async def _shrink(self, failed: JudgedTrial, run_seed: int) -> None:
        async def fails(steps: Sequence[DrawnStep]) -> bool:
            click.echo(f"shrinking seed {failed.seed}: {'; '.join(map(str, steps))}")
            found = await replace(self, store=failed.store).play(iter([(failed.seed, steps)]), run_seed)
            return any(_broken(failed.findings) & _broken(trial.findings) for trial in found.trials)

        fewest = await shrink(self.draw(failed.seed), fails)
        click.echo(f"the fewest steps that have failed: {'; '.join(map(str, fewest))}")
        self._print_replay(fewest, failed, run_seed)

    def _print_replay(self, steps: Sequence[DrawnStep], trial: JudgedTrial, run_seed: int) -> None:
        release = f" --release {self.release}" if self.release else ""
        store = f"{STORE_VARIABLE}=etcd " if trial.store == "etcd" else ""
        click.echo(f"  replay: {store}{self.replay_command(steps, trial.seed, run_seed)}{release}")

    def draw(self, seed: int) -> Sequence[DrawnStep]:
        """Return the steps of a seed."""
        return draw_steps(seed)

    def replay_command(self, steps: Sequence[DrawnStep], seed: int, run_seed: int) -> str:
        """Save the steps as an experiment file, and return the command that plays it."""
        path = self.root / f"seed-{seed}.yaml"
        path.write_text(yaml.safe_dump(experiment_of(steps, seed), sort_keys=False))
        return f"qd chaos run {path} --seed {run_seed}"

    async def play(self, trials: Iterator[DrawnTrial], run_seed: int) -> JudgedRun:
        """Play trials on new machines, until the cluster does not recover from one."""
        experiments = (
            parse(experiment_of(steps, seed), f"seed-{seed}", f"seed {seed}", self.catalogue) for seed, steps in trials
        )
        say, first = timed_printer(err), next(experiments)

        async def conduct(
            _cluster: TestCluster, steady: SteadyState, _recorder: Recorder,
            play: PlayTrial,
        ) -> str:  # fmt: skip
            experiment: Experiment | None = first
            while experiment is not None:
                say(f"experiment: {experiment.name}")
                if (await play(experiment, 1)).deviations:
                    break
                try:
                    await steady.prepare()
                except NotSteadyError as error:
                    return str(error)
                experiment = next(experiments, None)
            return ""

        async with temporary_machines(
            self.root, MACHINES, release=self.release, say=say, is_fleet=True, store=self.store
        ) as cluster:
            found = await run(cluster, [first], name="soak", seed=run_seed, rates=_RATES, say=say, conductor=conduct)
        judged = []
        for trial in found.report.trials:
            seed, actions = int(trial.experiment.removeprefix("seed-")), [str(one["says"]) for one in trial.faults]
            judged.append(JudgedTrial(seed, actions, trial.findings, self.store))
        return JudgedRun(found.verdict, judged, found.folder / "report.html", found.report.findings, found.cut_short)


def _broken(findings: Sequence[Finding]) -> set[str]:
    return {finding.rule for finding in findings if finding.verdict is Verdict.FAIL}


def _print_unless_passed(findings: Sequence[Finding]) -> None:
    for finding in findings:
        if finding.verdict is not Verdict.PASS:
            click.echo(line(finding))
