"""Plays random faults for hours, in consecutive runs with a verdict for each.

Disk use is limited: only the newest passed runs and the newest inconclusive runs are kept, and large process logs are
emptied. The memory use of each process is printed with every verdict, because it should not grow forever.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click
import psutil

from chaos.cluster.local import LocalDriver
from chaos.experiment.file import Experiment
from chaos.judge.findings import Verdict, worst
from chaos.judge.verdict import Report
from chaos.report import line, matrix
from chaos.run.display import Display, timed_printer
from chaos.run.runner import RunResult, run
from chaos.workload.load import Rates
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["MemoryUse", "counted", "cut_logs", "describe_memory", "keep_newest", "memory", "soak", "stretch_s", "why"]

_RUNS_KEPT: Final = 12
#: In a shorter run, random faults may not overlap. `everything-at-once` claims that they do, and is itself this long.
_SHORTEST_S: Final = 45.0
_LOG_BYTES_MAX: Final = 64 * 1024 * 1024


async def soak(
    cluster: LocalCluster, experiment: Experiment, *, seed: int, hours: float, minutes: float, rates: Rates
) -> Verdict:
    """Play runs until the time is up, a run fails, or a run is cut short. Then, or when cancelled, print a table of all
    runs and the number of runs with each verdict. Each run uses the seed of the previous run plus one. Return the worst
    verdict.

    Raises:
        ConfigError: the experiment has no random faults.
    """
    if experiment.schedule is None:
        raise ConfigError(f"{experiment.name} has no schedule")
    clock = SystemClock()
    ends_s = clock.monotonic() + hours * 3600
    reports: list[Report] = []
    verdicts: list[Verdict] = []
    kept: dict[Verdict, list[Path]] = {Verdict.PASS: [], Verdict.INCONCLUSIVE: []}
    first = memory(cluster, clock.wall_ms() / 1000)
    click.echo(f"memory at the beginning: {describe_memory(first)}")
    try:
        while duration_s := stretch_s(ends_s - clock.monotonic(), minutes * 60, first=not reports):
            left_h = max(0.0, ends_s - clock.monotonic()) / 3600
            click.echo(
                f"part {len(reports) + 1}: {duration_s:.0f} s of random faults, seed {seed}, {left_h:.2f} h left"
            )
            schedule = replace(experiment.schedule, duration_s=duration_s)
            found = await run(
                LocalDriver(cluster), [replace(experiment, schedule=schedule)], name="soak", seed=seed, rates=rates,
                say=timed_printer(err), display=Display(err),
            )  # fmt: skip
            now = memory(cluster, clock.wall_ms() / 1000)
            reports.append(found.report)
            verdicts.append(verdict := found.verdict)
            click.echo(f"{found.folder.name}  seed {seed}  {verdict.value}  memory: {describe_memory(now)}")
            if verdict is not Verdict.PASS:
                click.echo("\n".join(why(found)))
            if verdict is Verdict.FAIL or found.cut_short:
                break
            kept[verdict].append(found.folder)
            keep_newest(kept[verdict], _RUNS_KEPT)
            cut_logs([cluster.processes.log_path(name) for name in cluster.names], _LOG_BYTES_MAX)
            seed += 1
    finally:
        if reports:
            click.echo()
            click.echo(matrix(reports))
            click.echo(counted(verdicts))
    return worst(verdicts)


def counted(verdicts: Sequence[Verdict]) -> str:
    """Return a line with the number of runs for each verdict."""
    return f"runs: {', '.join(f'{verdicts.count(each)} {each.value}' for each in Verdict if each in verdicts)}"


def stretch_s(left_s: float, wanted_s: float, *, first: bool) -> float:
    """Return the duration of the next run in seconds, or 0 if there is no further run. The last run also gets the
    remaining time. A run that would be too short to prove anything is not started, unless it is the only one."""
    shortest_s = min(_SHORTEST_S, wanted_s)
    if first:
        return min(wanted_s, max(shortest_s, left_s))
    if left_s < max(shortest_s, wanted_s / 2):
        return 0.0
    return left_s if left_s < 1.5 * wanted_s else wanted_s


def why(found: RunResult) -> list[str]:
    """List the reasons why a run did not pass, and the path of its report."""
    report = found.report
    findings = [*(finding for trial in report.trials for finding in trial.findings), *report.findings]
    return [
        *(line(finding) for finding in findings if finding.verdict is not Verdict.PASS),
        *([f"ended early: {found.cut_short}"] if found.cut_short else []),
        f"report: {found.folder / 'report.html'}",
    ]


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """Memory use of one process: its resident set size, and how long it has been running. A process that was restarted
    recently shows no growth."""

    mib: int
    runs_s: float


def memory(cluster: LocalCluster, now_s: float) -> dict[str, MemoryUse]:
    """Return the memory use of all running processes of the cluster and of this program."""
    pids = {name: cluster.processes.pid(name) for name in cluster.names} | {"load": os.getpid()}
    found: dict[str, MemoryUse] = {}
    for name, pid in pids.items():
        if pid is not None:
            with suppress(psutil.NoSuchProcess):  # it ended after its pid was read
                process = psutil.Process(pid)
                found[name] = MemoryUse(process.memory_info().rss >> 20, max(0.0, now_s - process.create_time()))
    return found


def describe_memory(found: Mapping[str, MemoryUse]) -> str:
    """Describe the memory use in one line: MiB and running time of each process."""
    return ", ".join(f"{name} {m.mib} MiB ({m.runs_s / 60:.0f} min)" for name, m in found.items())


def keep_newest(folders: list[Path], count: int) -> None:
    """Delete all but the newest folders from the disk and from the list. The newest are at the end of the list."""
    while len(folders) > count:
        shutil.rmtree(folders.pop(0))


def cut_logs(paths: Sequence[Path], size_max: int) -> None:
    """Empty logs that are larger than ``size_max``. The processes keep writing to them, because they open their logs in
    append mode."""
    for path in paths:
        if path.is_file() and path.stat().st_size > size_max:
            os.truncate(path, 0)
