"""`make bench`: compare Quarterdeck with etcd 3.7 and with Kubernetes' control plane on this machine.

Without options, this measures the benchmark page, except `overload`, `scale` and `etcd-*`, in about 45 minutes. Each
case starts its own clusters, and has a time limit. With --out, a finished case replaces its own section of that page,
and the other sections stay. The cases from `steady` on are for developers: they run only with --only, and are only
printed.

With --release, an earlier release of Quarterdeck is the competitor. Both sides run compiled modules, or both run
interpreted ones. That comparison is only printed.

etcd and KWOK are built with Go at the first run. Ctrl-C keeps the finished cases, and stops all clusters.

Exit code: 0 measured, 1 a case has failed, 2 the run could not start, 130 interrupted.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click
import psutil
import uvloop

from controlplane.base.errors import ConfigError
from controlplane.local.environment import compiled
from tools.bench import report
from tools.bench.address import find_keepalived
from tools.bench.apiserver import find_program
from tools.bench.budget import NAMES, BenchProgress, BenchSettings, affordable, expected
from tools.bench.cases import CASES, WITH_KUBERNETES, WITH_KWOK, WITH_RELEASE, WITHOUT_ETCD
from tools.bench.context import BenchContext
from tools.bench.figures import table
from tools.bench.go_programs import (
    CONTROL_PLANE,
    KUBERNETES_RELEASE,
    NODE_PROGRAMS,
    current_apiserver,
    current_etcd,
    current_kwok,
    put_on_path,
    version_of,
)
from tools.bench.kwok import find_kwok
from tools.bench.page import BY_DEFAULT, SECTIONS
from tools.bench.peers import OURS, PEER, RELEASE, cancel_at_signals
from tools.bench.release import prepare_release

_NAMES: Final = click.Choice(list(NAMES))
_FULL: Final = BenchSettings()
_QUICK: Final = BenchSettings(
    rounds=1,
    trials=1,
    seconds=2.0,
    sizes=(1_000,),
    pods=200,
    pod_nodes=20,
    node_steps=(10, 20),
    kubelets=50,
    idle_observed_s=10.0,
    disk_observed_s=10.0,
    overload_nodes=10,
    overload_s=60.0,
    growth=0.05,
    database_gb=(0.05,),
)
#: A machine counts as busy if other programs use this share of its processors before a case.
_BUSY: Final = 0.25
_FAILED, _NOT_STARTED, _INTERRUPTED = 1, 2, 130


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--only", multiple=True, type=_NAMES, help="Run only this case; repeatable.")
@click.option("--without", multiple=True, type=_NAMES, metavar="CASE", help="Skip this case; repeatable.")
@click.option(
    "--rounds", type=click.IntRange(1), help=f"Runs of each system, which take turns. Default: {_FULL.rounds}."
)
@click.option("--trials", type=click.IntRange(1), help=f"Faults of each kind on each system. Default: {_FULL.trials}.")
@click.option("--seconds", type=click.FloatRange(1.0), help=f"Duration of each load. Default: {_FULL.seconds:g}.")
@click.option("--keys", multiple=True, type=click.IntRange(1),
              help=f"Keys of the case sizes; repeatable. Default: {' and '.join(map(str, _FULL.sizes))}.")  # fmt: skip
@click.option("--kubelets", type=click.IntRange(1, 10_000),
              help=f"Nodes of the cases kubelets and scale. Default: {_FULL.kubelets}.")  # fmt: skip
@click.option("--overload-timeout", type=click.FloatRange(1.0), metavar="SECONDS",
              help=f"Time limit of a trial of the case overload. Default: {_FULL.overload_s:g}.")  # fmt: skip
@click.option("--database-gb", multiple=True, type=click.FloatRange(0.02),
              help="A size for the case database-pause; repeatable. Default: 1 and 10.")  # fmt: skip
@click.option("--file-system", multiple=True, type=click.Choice(_FULL.file_systems),
              help="A file system for the case database-pause; repeatable. Default: all.")  # fmt: skip
@click.option(
    "--budget", type=click.FloatRange(1.0), metavar="MINUTES", help="Skip the cases that do not fit this time."
)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Update this page with the results.")
@click.option("--port-base", type=click.IntRange(1_024, 31_700), default=29_000, show_default=True,
              help="First of 1,000 ports for the clusters.")  # fmt: skip
@click.option("--etcd", metavar="PATH", help="The etcd program to compare with. Default: etcd 3.7 on PATH, or built.")
@click.option("--kube-apiserver", metavar="PATH",
              help="That program, in one folder with the other stock programs. "
                   f"Default: Kubernetes {KUBERNETES_RELEASE} on PATH, or built.")  # fmt: skip
@click.option("--kwok", metavar="PATH", help="KWOK, with stage-fast.yaml in its folder. Default: on PATH, or built.")
@click.option("--release", metavar="REF|FOLDER",
              help="Compare with this release instead: a git ref, or a source folder that is set up.")  # fmt: skip
@click.option("--all-sides", is_flag=True, help="With --release: also run etcd or Kubernetes, in the same rounds.")
@click.option("--quick", is_flag=True, help="One run at small sizes, to test the benchmark. Does not update the page.")
def main(
    only: Sequence[str],
    without: Sequence[str],
    rounds: int | None,
    trials: int | None,
    seconds: float | None,
    keys: tuple[int, ...],
    kubelets: int | None,
    overload_timeout: float | None,
    database_gb: tuple[float, ...],
    file_system: tuple[str, ...],
    budget: float | None,
    out: Path | None,
    port_base: int,
    etcd: str | None,
    kube_apiserver: str | None,
    kwok: str | None,
    release: str | None,
    all_sides: bool,
    quick: bool,
) -> None:
    base = _QUICK if quick else _FULL
    sides = base.sides if release is None else (OURS, RELEASE, PEER) if all_sides else (OURS, RELEASE)
    settings = replace(
        base, rounds=rounds or base.rounds, trials=trials or base.trials, seconds=seconds or base.seconds,
        sizes=keys or base.sizes, database_gb=database_gb or base.database_gb,
        file_systems=file_system or base.file_systems, kubelets=kubelets or base.kubelets, sides=sides,
        overload_s=overload_timeout or base.overload_s,
    )  # fmt: skip
    out = None if quick or PEER not in sides else out
    try:
        names = _choose(only, without, settings, budget)
        if out is not None:
            report.load(out)  # a damaged file must be noticed before the first case
        if "check-perf" in names and shutil.which("etcdctl") is None:
            raise ConfigError("etcdctl is not on PATH: install Debian's etcd-client, or add --without check-perf")
        if kube_apiserver or (PEER in sides and WITH_KUBERNETES.intersection(names)):
            kube_apiserver = _kube_apiserver(kube_apiserver, NODE_PROGRAMS if "idle" in names else ())
        etcd = None if PEER not in sides or WITHOUT_ETCD.issuperset(names) else current_etcd(etcd, _say)
        kwok = _kwok(kwok) if WITH_KWOK.intersection(names) else None
        earlier = None if release is None else prepare_release(release, _say, compiled=compiled())
        minutes = sum(sum(expected(name, settings)) for name in names) / 60
        _say(f"{', '.join(names)}: about {minutes:.0f} minutes on a quiet machine")
        _say(f"our replicas {f'and those of {release} ' if release else ''}run {_modules()} modules")
        progress = BenchProgress(names, settings, time.monotonic, None if budget is None else budget * 60)
        with tempfile.TemporaryDirectory(prefix="quarterdeck-bench-", ignore_cleanup_errors=True) as folder:
            if etcd is not None:
                put_on_path(etcd, Path(folder) / "bin")
            context = BenchContext(Path(folder), settings, progress, _say, port_base, kube_apiserver, kwok, earlier)
            failures = uvloop.run(_measure(names, context, lambda name, done: _publish(name, done, etcd, out)))
    except ConfigError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(_NOT_STARTED)
    except KeyboardInterrupt, asyncio.CancelledError:
        click.echo("interrupted; the clusters were removed", err=True)
        sys.exit(_INTERRUPTED)
    for name, why in failures.items():
        click.echo(f"{name} has failed: {why}", err=True)
    sys.exit(_FAILED if failures else 0)


def _choose(only: Sequence[str], without: Sequence[str], settings: BenchSettings, budget: float | None) -> list[str]:
    wanted = set(only or BY_DEFAULT) - set(without)
    if PEER not in settings.sides:
        if only and (others := sorted(wanted - WITH_RELEASE)):
            raise ConfigError(f"--release cannot run {', '.join(others)}; it runs {', '.join(sorted(WITH_RELEASE))}")
        wanted &= WITH_RELEASE
    names = [name for name in NAMES if name in wanted]
    if not names:
        raise ConfigError("--without leaves no case to run")
    chosen = names if budget is None else affordable(names, settings, budget * 60)
    if chosen != names:
        _say(f"the budget is too short for: {', '.join(name for name in names if name not in chosen)}")
    return chosen


def _kube_apiserver(asked: str | None, more: Sequence[str] = ()) -> str | None:
    """Return the path of kube-apiserver. Only a missing program that the user has named is an error."""
    if asked:
        return find_program(asked)
    try:
        return str(current_apiserver((*CONTROL_PLANE, *more), _say))
    except ConfigError as error:
        _say(str(error))
        return find_program(None)  # any release will do then, because the results name it


def _kwok(asked: str | None) -> str | None:
    """Return the path of KWOK. Only a missing program that the user has named is an error."""
    if asked:
        return find_kwok(asked)
    try:
        return find_kwok(current_kwok(_say))
    except ConfigError as error:
        _say(str(error))
        return None


async def _measure(
    names: Sequence[str], first: BenchContext, publish: Callable[[str, BenchContext], None]
) -> dict[str, str]:
    """Run each case with a new context, and publish it at once. Return the reason for each case that has failed."""
    cancel_at_signals()
    failures = {}
    for name in names:
        context = replace(first)
        if why := await _run_case(name, context):
            failures[name] = why
        else:
            publish(name, context)
    return failures


async def _run_case(name: str, context: BenchContext) -> str:
    """Run a case. Return the reason if it has failed, because the other cases can still be measured."""
    context.progress.begin(name)
    if (busy := await asyncio.to_thread(_busy_share)) >= _BUSY:
        context.cautions[f"Other programs used {busy:.0%} of the processors at the start."] = None
    limit_s = context.progress.limit_s()
    limit = asyncio.timeout(limit_s)
    try:
        async with limit:
            await CASES[name](context)
    except Exception as error:  # noqa: BLE001 - the output and the exit code report it
        traceback.print_exc()
        return f"its time limit of {limit_s:.0f} s was over" if limit.expired() else f"{type(error).__name__}: {error}"
    return ""


def _busy_share() -> float:
    return psutil.cpu_percent(interval=1.0) / 100


def _publish(name: str, context: BenchContext, etcd: str | None, out: Path | None) -> None:
    """Print the figures of a case. If it is complete, also replace its section of the page ``out``."""
    comparisons = []
    if PEER in context.settings.sides:
        columns = SECTIONS[name].columns if name in SECTIONS else ("Quarterdeck", "competitor")
        comparisons.append((context.figures, columns))
    if context.release is not None:
        columns = (f"Quarterdeck ({_modules()})", f"{context.release.name} ({_modules()})")
        comparisons.append((context.release_figures, columns))
    for figures, columns in comparisons:
        if results := figures.results():
            click.echo("\n".join([table(results, columns), *context.cautions, ""]))
    if context.skipped:
        _say(f"{name} is incomplete, so the page keeps its earlier results: {context.skipped}")
    elif out is not None and name in SECTIONS:
        programs = {
            "etcd": None if name in WITHOUT_ETCD else etcd,
            "Kubernetes": context.kube_apiserver if name in WITH_KUBERNETES else None,
            "KWOK": context.kwok if name in WITH_KWOK else None,
            "keepalived": find_keepalived() if name == "address" else None,
        }
        competitors = [f"{title} {version_of(path)}" for title, path in programs.items() if path]
        report.write({**report.load(out), name: report.record_of(context, competitors)}, out)
        _say(f"updated {name} in {out}")


def _modules() -> str:
    return "compiled" if compiled() else "interpreted"


def _say(text: str) -> None:
    click.echo(f"{datetime.now(UTC):%H:%M:%S} {text}", err=True)


if __name__ == "__main__":
    main()
