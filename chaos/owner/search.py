"""Lets the search for faults play an owner's histories."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from textwrap import indent

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.machine_cluster import MachineCluster
from chaos.experiment.generated import DrawnStep
from chaos.judge.findings import Finding, worst
from chaos.owner.breakable import BreakableLocalCluster, BreakableMachines
from chaos.owner.installation import restore_findings
from chaos.owner.play import Owner
from chaos.owner.repair_rules import repair_findings
from chaos.owner.repairs import RepairPlayer
from chaos.owner.restores import RestorePlayer
from chaos.owner.rules import OwnerRecord, operations_finding, owner_findings
from chaos.owner.site import Site
from chaos.owner.steps import CLAIMS, MACHINES, RESTORES, draw_breakages, draw_history, draw_restores
from chaos.run.display import timed_printer
from chaos.run.machines import empty_machines
from chaos.run.search import DrawnTrial, FaultSearch, JudgedRun, JudgedTrial
from chaos.workload.fleet import rows_objects
from controlplane.base.clock import SystemClock
from controlplane.qd.cli_common.common import err

__all__ = ["OwnerSearch", "RepairSearch", "RestoreSearch"]

_LOG_LINES, _LOG_BYTES = 20_000, 4_000_000


class OwnerSearch(FaultSearch):
    """A search whose trials are an owner's histories. The report of a run is the transcript of its commands."""

    def draw(self, seed: int) -> Sequence[DrawnStep]:
        return draw_history(seed)

    def replay_command(self, steps: Sequence[DrawnStep], seed: int, run_seed: int) -> str:
        """Return the command that plays the whole seed."""
        return f"qd chaos soak --machines --owner --hours 1 --keep-going --trials 1 --seed {seed}"

    async def play(self, trials: Iterator[DrawnTrial], run_seed: int) -> JudgedRun:
        say, judged, records = timed_printer(err), list[JudgedTrial](), list[OwnerRecord]()
        report, note = _transcript(self.root, say)
        counts = Counter[str]()
        async with empty_machines(
            self.root, len(MACHINES) + 1, release=self.release, say=say, store=self.store
        ) as made:
            report.parent.mkdir(mode=0o700, parents=True)
            site = Site(made, SystemClock(), note)
            site.install_other_build()
            async with site.running():
                for seed, steps in trials:
                    store, actions = site.store, [str(step) for step in steps]
                    note(f"seed {seed}, store {store}: {'; '.join(actions)}")
                    findings, is_whole = list[Finding](), True
                    if maintenance := [step for step in steps if step.action != RESTORES]:
                        records.append(record := await Owner(site, seed, maintenance).play())
                        findings += owner_findings(record)
                        is_whole = not (record.defects or record.between_cas or any(record.lost_rows.values()))
                    if (has_restores := len(maintenance) < len(steps)) and is_whole:
                        player = RestorePlayer(made, SystemClock(), note)
                        findings += restore_findings(await player.play(draw_restores(seed, with_recoveries=False)))
                        counts.update(player.outcomes)
                    judged.append(JudgedTrial(seed, actions, findings, store))
                    _note_verdict(judged[-1], note)
                    if has_restores or not is_whole:  # the next seed needs the original settings
                        break
            _save_logs(made, MACHINES, report)
        counts.update(f"successes of {one.operation}" for each in records for one in each.commands if one.code == 0)
        counts.update(f"trials that began on {one.store}" for one in judged)
        finding = operations_finding(records)
        verdict = worst([finding.verdict, *(one.verdict for one in judged)])
        return JudgedRun(verdict, judged, report, [finding], counts=counts)


class RestoreSearch(FaultSearch):
    """A search whose trials only change settings and restore. Each trial gets one new machine with one volume."""

    def draw(self, seed: int) -> Sequence[DrawnStep]:
        return draw_restores(seed, with_recoveries=True)

    def replay_command(self, steps: Sequence[DrawnStep], seed: int, run_seed: int) -> str:
        return f"python -m chaos.owner --histories 1 --seed {seed}"

    async def play(self, trials: Iterator[DrawnTrial], run_seed: int) -> JudgedRun:
        (seed, steps), name = next(trials), MACHINES[0]
        report, note = _transcript(self.root, lambda _: None)
        async with empty_machines(self.root, 1, release=self.release, say=lambda _: None, store=self.store) as made:
            report.parent.mkdir(mode=0o700, parents=True)
            player = RestorePlayer(made, SystemClock(), note)
            await run_in_thread(made.machines.found, name)
            await run_in_thread(made.apply, rows_objects(CLAIMS[name], name))
            findings = restore_findings(await player.play(steps))
            _save_logs(made, [name], report)
        trial = JudgedTrial(seed, [str(step) for step in steps], findings, made.machines.store)
        _note_verdict(trial, note)
        return JudgedRun(trial.verdict, [trial], report, counts=player.outcomes)


@dataclass(frozen=True, slots=True)
class RepairSearch(FaultSearch):
    """A search whose trials break a new cluster, and follow the advice. The cluster is local, or has four machines."""

    is_local: bool = True

    def draw(self, seed: int) -> Sequence[DrawnStep]:
        return draw_breakages(seed, is_local=self.is_local)

    def replay_command(self, steps: Sequence[DrawnStep], seed: int, run_seed: int) -> str:
        return f"python -m chaos.owner --break {'local' if self.is_local else 'machines'} --histories 1 --seed {seed}"

    async def play(self, trials: Iterator[DrawnTrial], run_seed: int) -> JudgedRun:
        seed, steps = next(trials)
        report, note = _transcript(self.root, lambda _: None)
        number = 1 if self.is_local else len(MACHINES)
        async with empty_machines(
            self.root, number, release=self.release, say=lambda _: None, store="embedded"
        ) as made:
            report.parent.mkdir(mode=0o700, parents=True)
            site = Site(made, SystemClock(), note)
            cluster = BreakableLocalCluster(site) if self.is_local else BreakableMachines(site)
            async with cluster.running():
                player = RepairPlayer(cluster)
                findings = repair_findings(await player.play(steps))
            for log in filter(Path.exists, cluster.log_paths()):
                shutil.copy(log, report.with_name("-".join(log.relative_to(made.machines.folder).parts)))
        trial = JudgedTrial(seed, [str(step) for step in steps], findings, made.machines.store)
        _note_verdict(trial, note)
        return JudgedRun(trial.verdict, [trial], report, counts=player.followed)


def _transcript(root: Path, say: Callable[[str], None]) -> tuple[Path, Callable[[str], None]]:
    """Return the path of a new transcript, and a function that appends to it. Single lines also go to ``say``."""
    report = root / "chaos" / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-owner" / "transcript.txt"

    def note(text: str) -> None:
        heading, _, rest = text.partition("\n")
        if not rest:
            say(heading)
        with report.open("a") as transcript:
            print(f"{datetime.now(UTC):%T} {heading}\n{indent(rest, '    ')}".rstrip(), file=transcript)

    return report, note


def _note_verdict(trial: JudgedTrial, note: Callable[[str], None]) -> None:
    for violation in (text for finding in trial.findings for text in finding.violations):
        note(f"violation: {violation}")
    note(f"seed {trial.seed}: {trial.verdict.value}")


def _save_logs(cluster: MachineCluster, names: Sequence[str], report: Path) -> None:
    for name in names:
        report.with_name(f"{name}.log").write_text(cluster.log_tail(name, _LOG_LINES, _LOG_BYTES))
