"""Searches for faults that break a fleet: plays generated experiments on test machines, and shrinks one that fails."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, count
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
from chaos.run.play import TrialLog
from chaos.run.runner import RunResult, run
from chaos.run.soak import keep_newest
from chaos.run.steady_state import NotSteadyError, SteadyState
from chaos.workload.load import Rates
from controlplane.base.clock import SystemClock
from controlplane.cli.common import err
from controlplane.local.spec import STORE_VARIABLE

__all__ = ["FaultSearch", "shrink"]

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
class FaultSearch:
    """A search on test machines in the folder ``root``. They run ``release``, or this program if that is empty."""

    root: Path
    release: str
    catalogue: Catalogue
    store: str = ""

    async def run(self, first_seed: int, *, hours: float, minutes: float, keep_going: bool) -> Verdict:
        """Play one trial for each seed, with new machines and a verdict after every ``minutes``. Save each failed
        trial as an experiment file. Without ``keep_going``, shrink the first one, and end."""
        clock, seeds = SystemClock(), count(first_seed)
        ends_s = clock.monotonic() + 3600 * hours
        verdicts: list[Verdict] = []
        passed: list[Path] = []
        totals, broken = Counter[str](), Counter[str]()

        def experiments() -> Iterator[Experiment]:
            until_s = min(ends_s, clock.monotonic() + 60 * minutes)
            for seed in seeds:
                yield self._experiment(draw_steps(seed), seed)
                if clock.monotonic() >= until_s:
                    return

        try:
            while not verdicts or (clock.monotonic() < ends_s and (keep_going or Verdict.FAIL not in verdicts)):
                found = await self._play(experiments(), first_seed)
                verdicts.append(found.verdict)
                failures = self._report(found)
                for trial in found.report.trials:
                    totals.update({"faults and actions": len(trial.faults), f"trials with {trial.verdict.value}": 1})
                broken.update(rule for rules in (*failures.values(), _broken(found.report.findings)) for rule in rules)
                if failures and not keep_going:
                    await self._shrink(*next(iter(failures.items())), first_seed)
                passed += [] if found.verdict is Verdict.FAIL else [found.folder]
                keep_newest(passed, _RUNS_KEPT)
        finally:
            click.echo(", ".join(f"{what}: {number}" for what, number in sorted(totals.items())))
            for rule, number in broken.most_common():
                click.echo(f"{number:4} x FAIL  {rule}")
        return worst(verdicts)

    def _report(self, found: RunResult) -> dict[int, set[str]]:
        """Print the verdicts of a run, and save its failed trials. Return their broken rules by seed."""
        failures = {}
        for trial in found.report.trials:
            seed = int(trial.experiment.removeprefix("seed-"))
            click.echo(f"seed {seed}  {trial.verdict.value}  {'; '.join(str(one['says']) for one in trial.faults)}")
            _print_unless_passed(trial.findings)
            if trial.verdict is Verdict.FAIL:
                failures[seed] = _broken(trial.findings)
                self._save(draw_steps(seed), seed, found.seed)
        _print_unless_passed(found.report.findings)
        if found.cut_short:
            click.echo(f"ended early: {found.cut_short}")
        click.echo(f"report: {found.folder / 'report.html'}")
        return failures

    async def _shrink(self, seed: int, rules: set[str], run_seed: int) -> None:
        async def fails(steps: Sequence[DrawnStep]) -> bool:
            click.echo(f"shrinking seed {seed}: {'; '.join(map(str, steps))}")
            found = await self._play(iter([self._experiment(steps, seed)]), run_seed)
            return any(rules & _broken(trial.findings) for trial in found.report.trials)

        fewest = await shrink(draw_steps(seed), fails)
        click.echo(f"the fewest steps that have failed: {'; '.join(map(str, fewest))}")
        self._save(fewest, seed, run_seed)

    def _save(self, steps: Sequence[DrawnStep], seed: int, run_seed: int) -> None:
        path = self.root / f"seed-{seed}.yaml"
        path.write_text(yaml.safe_dump(experiment_of(steps, seed), sort_keys=False))
        release = f" --release {self.release}" if self.release else ""
        store = f"{STORE_VARIABLE}=etcd " if self.store == "etcd" else ""
        click.echo(f"  replay: {store}qd chaos run {path} --seed {run_seed}{release}")

    def _experiment(self, steps: Sequence[DrawnStep], seed: int) -> Experiment:
        return parse(experiment_of(steps, seed), f"seed-{seed}", f"seed {seed}", self.catalogue)

    async def _play(self, experiments: Iterator[Experiment], seed: int) -> RunResult:
        """Play experiments on new machines, until the cluster does not recover from one."""
        say, first = timed_printer(err), next(experiments)

        async def conduct(
            _cluster: TestCluster, steady: SteadyState, _recorder: Recorder,
            play: Callable[[Experiment], Awaitable[TrialLog]],
        ) -> str:  # fmt: skip
            experiment: Experiment | None = first
            while experiment is not None:
                say(f"experiment: {experiment.name}")
                if (await play(experiment)).deviations:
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
            return await run(cluster, [first], name="soak", seed=seed, rates=_RATES, say=say, conductor=conduct)


def _broken(findings: Sequence[Finding]) -> set[str]:
    return {finding.rule for finding in findings if finding.verdict is Verdict.FAIL}


def _print_unless_passed(findings: Sequence[Finding]) -> None:
    for finding in findings:
        if finding.verdict is not Verdict.PASS:
            click.echo(line(finding))
