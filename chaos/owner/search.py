"""Lets the search for faults play an owner's histories."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from textwrap import indent

from chaos.experiment.generated import DrawnStep
from chaos.judge.findings import worst
from chaos.owner.play import Owner
from chaos.owner.rules import OwnerRecord, operations_finding, owner_findings
from chaos.owner.site import Site
from chaos.owner.steps import MACHINES, draw_history
from chaos.run.display import timed_printer
from chaos.run.machines import empty_machines
from chaos.run.search import DrawnTrial, FaultSearch, JudgedRun, JudgedTrial
from controlplane.base.clock import SystemClock
from controlplane.cli.common import err

__all__ = ["OwnerSearch"]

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
        report = self.root / "chaos" / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-owner" / "transcript.txt"

        def note(text: str) -> None:
            heading, _, rest = text.partition("\n")
            if not rest:
                say(heading)
            with report.open("a") as transcript:
                print(f"{datetime.now(UTC):%T} {heading}\n{indent(rest, '    ')}".rstrip(), file=transcript)

        async with empty_machines(
            self.root, len(MACHINES) + 1, release=self.release, say=say, store=self.store
        ) as made:
            report.parent.mkdir(mode=0o700, parents=True)
            site = Site(made, SystemClock(), note)
            async with site.running():
                for seed, steps in trials:
                    store, actions = site.store, [str(step) for step in steps]
                    note(f"seed {seed}, store {store}: {'; '.join(actions)}")
                    records.append(record := await Owner(site, seed, steps).play())
                    judged.append(JudgedTrial(seed, actions, owner_findings(record), store))
                    for violation in (text for finding in judged[-1].findings for text in finding.violations):
                        note(f"violation: {violation}")
                    note(f"seed {seed}: {judged[-1].verdict.value}")
                    if record.defects or record.between_cas or any(record.lost_rows.values()):
                        break
            for name in MACHINES:
                report.with_name(f"{name}.log").write_text(made.processes.log_tail(name, _LOG_LINES, _LOG_BYTES))
        counts = Counter(f"successes of {one.operation}" for each in records for one in each.commands if one.code == 0)
        counts.update(f"trials that began on {one.store}" for one in judged)
        finding = operations_finding(records)
        verdict = worst([finding.verdict, *(one.verdict for one in judged)])
        return JudgedRun(verdict, judged, report, [finding], counts=counts)
