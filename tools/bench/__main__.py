"""`make bench`: compare our store with a three-member etcd on this machine, and write docs/reference/benchmarks.md.

Without options, this takes about an hour and a half. ``--goals`` measures only the rows of the page, in at most 22
minutes. ``--budget 40`` reduces all measurements, so that they take 40 minutes. Every case has a time limit, and the
results are written to the file after it. Ctrl-C adds the results of the current case so far, and stops all clusters.
"""

from __future__ import annotations

import asyncio
import re
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import uvloop

from controlplane.base.errors import ConfigError
from controlplane.local.etcd import program
from controlplane.local.programs import compiled
from tools.bench.apiserver import find_program
from tools.bench.budget import GOAL_NAMES, NAMES, BenchProgress, BenchSettings, affordable, expected, fit
from tools.bench.cases import CASES, OWN_CLUSTERS
from tools.bench.context import BenchContext
from tools.bench.kwok import find_kwok
from tools.bench.peers import OURS, PEER, started
from tools.bench.report import page, raw_file, results, write

_NAMES = click.Choice(NAMES)
_ASKED = BenchSettings()
_QUICK = BenchSettings(
    rounds=1, trials=3, seconds=2.0, sizes=(1_000,), pods=200, pod_nodes=20, node_steps=(10, 20), growth=0.05
)
_GOALS = BenchSettings(seconds=2.0, sizes=(20_000, 1_000_000), goals=True)
_GOALS_MINUTES = 30
#: Distance between the first ports of the two clusters that run at the same time. All ports start at the base.
_PORTS_APART = 500
#: Exit codes for an incomplete measurement, and for an interrupted run as in shells.
_INCOMPLETE, _INTERRUPTED = 1, 130


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--only", multiple=True, type=_NAMES, help="Run only this case; repeatable.")
@click.option("--without", multiple=True, type=_NAMES, help="Skip this case; repeatable.")
@click.option(
    "--rounds",
    type=click.IntRange(1),
    help=f"Number of rounds, in which the two systems take turns; {_ASKED.rounds} by default.",
)
@click.option(
    "--trials",
    type=click.IntRange(1),
    help=f"Number of faults of each kind for each system; {_ASKED.trials} by default.",
)
@click.option(
    "--seconds", type=click.FloatRange(1.0), help=f"Duration of each load in seconds; {_ASKED.seconds:g} by default."
)
@click.option("--keys", multiple=True, type=click.IntRange(1), help="Number of keys for restart, restore and "
                                                                    "memory; "
                                                                    f"{', '.join(f'{n}' for n in _ASKED.sizes)} by "
                                                                    "default.")  # fmt: skip
@click.option(
    "--budget",
    type=click.FloatRange(1.0),
    metavar="MINUTES",
    help="Time limit. Rounds, trials and durations are reduced to fit.",
)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Write the report here, not to stdout.")
@click.option("--port-base", type=click.IntRange(1_024, 31_700), default=29_000, show_default=True,
              help="First of 1,000 ports for the clusters.")  # fmt: skip
@click.option("--kube-apiserver", metavar="PATH", help="kube-apiserver program for the comparison of Kubernetes' "
                                                       "API; default: the one on PATH. conda-forge's package "
                                                       "kubernetes-server contains it, and the other stock programs. "
                                                       "Without them, only our own figures are measured.")  # fmt: skip
@click.option("--kwok", metavar="PATH", help="KWOK program for the cases pods and nodes, with stage-fast.yaml in its "
                                             "folder; default: the one on PATH.")  # fmt: skip
@click.option(
    "--goals", is_flag=True, help=f"Measure only the rows of the page, in {_GOALS_MINUTES:g} minutes or --budget."
)
@click.option(
    "--quick", is_flag=True, help="One round, three trials, small sizes: only to test that the benchmark works."
)
def main(
    only: Sequence[str],
    without: Sequence[str],
    rounds: int | None,
    trials: int | None,
    seconds: float | None,
    keys: tuple[int, ...],
    budget: float | None,
    out: Path | None,
    port_base: int,
    kube_apiserver: str | None,
    kwok: str | None,
    goals: bool,
    quick: bool,
) -> None:
    names = [name for name in NAMES if name in (only or (GOAL_NAMES if goals else NAMES)) and name not in without]
    wanted = names
    base = _QUICK if quick else _GOALS if goals else _ASKED
    settings = replace(
        base, rounds=rounds or base.rounds, trials=trials or base.trials, seconds=seconds or base.seconds,
        sizes=keys or base.sizes, goals=goals,
    )  # fmt: skip
    try:
        program("etcd"), program("etcdctl")
        kube_apiserver = find_program(kube_apiserver)
        kwok = kwok and find_kwok(kwok)
        if goals:
            budget = budget or _GOALS_MINUTES
        elif budget is not None:
            names = names if only else affordable(names, settings, budget * 60)
            settings = fit(names, settings, budget * 60)
    except ConfigError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    minutes = sum(sum(expected(name, settings)) for name in names) / 60
    _say(f"{settings}: about {minutes:.0f} minutes on a quiet machine")
    _say(f"our replicas run {'compiled' if compiled() else 'interpreted'} modules")
    progress = BenchProgress(names, settings, time.monotonic, None if budget is None else budget * 60)
    began, failures = time.time(), dict[str, str]()
    interrupted = False
    with tempfile.TemporaryDirectory(prefix="quarterdeck-bench-", ignore_cleanup_errors=True) as folder:
        context = BenchContext(None, Path(folder), settings, progress, _say, port_base, kube_apiserver, kwok)
        context.skipped.update({name: "the budget is too short for it" for name in wanted if name not in names})

        def measured(left: Mapping[str, str]) -> dict[str, Any]:
            return results(context, {**failures, **left}, _command_line(), began, time.time())

        def save() -> None:
            if out is not None:
                write(measured({"the rest": "the run has not finished"}), out)

        try:
            uvloop.run(_measure(names, context, failures, save))
        except (KeyboardInterrupt, asyncio.CancelledError):
            interrupted = True
            failures["the rest"] = "the run was interrupted"
        except Exception as error:  # noqa: BLE001 - for example, a cluster does not start; the exit code reports it too
            traceback.print_exc()
            failures["the rest"] = f"{type(error).__name__}: {error}"
    if out is None:
        click.echo(page(measured({}), None))
    else:
        write(measured({}), out)
        _say(f"wrote {out} and {raw_file(out)}")
    sys.exit(_INTERRUPTED if interrupted else _INCOMPLETE if failures else 0)


async def _measure(
    names: Sequence[str], context: BenchContext, failures: dict[str, str], save: Callable[[], None]
) -> None:
    """Run the cases and start the clusters that they need. ``save`` is called after every case, so that the results are
    kept even if this process is killed."""
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
    left = list(names)
    while left:
        own = left[0] in OWN_CLUSTERS
        together = _while_same(left, own)
        del left[: len(together)]
        if own:
            await _run(together, context, failures, save)
            continue
        async with (
            started(OURS, context.folder, context.port_base) as ours,
            started(PEER, context.folder, context.port_base + _PORTS_APART) as peer,
        ):
            context.running = (ours, peer)
            await _run(together, context, failures, save)
        context.running = None


def _while_same(names: Sequence[str], own: bool) -> Sequence[str]:
    """Return the first cases that can run on the same clusters."""
    end = next((i for i, name in enumerate(names) if (name in OWN_CLUSTERS) is not own), len(names))
    return names[:end]


async def _run(names: Sequence[str], context: BenchContext, failures: dict[str, str], save: Callable[[], None]) -> None:
    for name in names:
        limit_s = await context.begin(name)
        limit = asyncio.timeout(limit_s)
        try:
            async with limit:
                await CASES[name](context)
        except Exception as error:  # noqa: BLE001 - the other cases can still be measured
            # The report and the exit code say that this case was not measured.
            traceback.print_exc()
            over = limit.expired()
            failures[name] = (
                f"its time limit of {limit_s:.0f} s was over" if over else f"{type(error).__name__}: {error}"
            )
            _say(f"{name} failed: {failures[name]}")
        save()
        if name in failures:
            for peer in context.running or ():
                await peer.start()  # the case may have left a member dead
                await peer.whole()


def _command_line() -> str:
    """Return the command line, without the folders of programs on this machine."""
    return re.sub(r"(--(?:kube-apiserver|kwok)[ =])\S+", r"\1PATH", " ".join(["python -m tools.bench", *sys.argv[1:]]))


def _say(text: str) -> None:
    click.echo(f"{datetime.now(UTC):%H:%M:%S} {text}", err=True)


if __name__ == "__main__":
    main()
