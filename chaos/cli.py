"""``qd chaos``: injects faults into the local cluster and judges the result.

Exit codes: 0 all invariants held, 1 an invariant was violated, 2 the command cannot run like this, 4 there was too
little evidence for a verdict (also if a fault is impossible here, or an error ended the run), 130 interrupted.
"""

from __future__ import annotations

import json
import os
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from chaos import releases
from chaos.agent.cli import agent
from chaos.app import cluster as app_cluster
from chaos.app.cli import app
from chaos.cluster import machine_cluster
from chaos.cluster.choice import TargetChoice
from chaos.cluster.cluster import NAMESPACE, WORKLOAD
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.local import LocalDriver
from chaos.cluster.remote import RemoteCluster
from chaos.cluster.target import DEFAULT_TARGET, Target
from chaos.cluster.undo import only_one
from chaos.demo import BriefProgress, demo_experiments
from chaos.experiment import file as experiments
from chaos.experiment.file import Experiment
from chaos.experiment.needs import needed_machine, titled, too_few_cores
from chaos.experiment.slack import eased
from chaos.history import History, load
from chaos.judge.findings import Verdict, worst
from chaos.judge.verdict import Report, judge_history
from chaos.owner.search import OwnerSearch
from chaos.report import as_dict, matrix, render, render_repeats, targets_met, write_all
from chaos.report.story import render_story
from chaos.report.text import COLUMNS, render_brief, render_checks, slack_advice
from chaos.run.actions import catalogue
from chaos.run.describe import describe_experiment, faults_as_table, faults_here
from chaos.run.display import Display, timed_printer
from chaos.run.dry_run import dry_run
from chaos.run.interruption import interruptible
from chaos.run.machines import temporary_machines
from chaos.run.monitoring import Monitoring
from chaos.run.prometheus import hurried
from chaos.run.retarget import check_budgets, retargeted, unused_budgets
from chaos.run.runner import RunResult, heal_cluster
from chaos.run.runner import run as run_experiments
from chaos.run.search import FaultSearch
from chaos.run.soak import soak
from chaos.verify import EXIT_CODES, ended_by_ctrl_c, judging, no_verdict_on_error, reading
from chaos.workload.load import Rates
from controlplane.base.errors import ConfigError
from controlplane.base.formats.wording import counted
from controlplane.base.host.capacity import usable_cores
from controlplane.base.rand import SystemRand
from controlplane.client import GrpcClient
from controlplane.client.endpoints import parse_endpoints
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.qd.cli_common.candidates import SuggestedText
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, find_folder, settings_of
from controlplane.qd.cli_common.example_files import ExampleFile
from controlplane.qd.cli_common.options import (
    Seconds,
    offer_namespaces,
    output_option,
    print_json,
    print_report,
    text_as_progress,
)
from controlplane.qd.cli_common.tables import table
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.prometheus import find_program
from controlplane.qd.local_cluster.spec import HOSTS, STORE_VARIABLE, STORES
from controlplane.qd.procedures.bring_up import bring_up

__all__ = ["chaos", "reached", "running"]

_EXPERIMENT = SuggestedText(lambda _: experiments.names(), files=True)

_EXAMPLE: Final = Path("examples/web.yaml")
_DEMO_PODS: Final = 6
#: Tag of the experiments that `make chaos` runs.
_SET: Final = "set"
_SEED_MAX: Final = 2**31 - 1


@click.group()
def chaos() -> None:
    """Inject faults into the local cluster under load, and check the recorded history."""


def _rate(function: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--rate",
        default=Rates().writes,
        show_default=True,
        type=click.FloatRange(min=1, max=500),
        help="Writes per second of each writer. Every control-plane replica has one writer.",
    )(function)


def _slack(function: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--slack",
        default=1.0,
        show_default=True,
        type=click.FloatRange(min=1, max=100),
        help="Multiply budgets and client timeouts by this number, and divide floods by it, for a busy machine.",
    )(function)


def _seed(function: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--seed", type=click.IntRange(0, _SEED_MAX), help="Repeat the choices of an earlier run: victims and times."
    )(function)


def _prometheus(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that :func:`_monitoring` reads."""
    for option in (
        click.option(
            "--rules", multiple=True, type=click.Path(exists=True, dir_okay=False, path_type=Path),
            help="Like --prometheus, but with this file of rules instead of Quarterdeck's; repeatable.",
        ),
        click.option("--prometheus", is_flag=True, help="Run Prometheus, and also judge its alerts and metrics."),
    ):  # fmt: skip
        function = option(function)
    return function


def _monitoring(prometheus: bool, rules: Sequence[Path], slack: float) -> Monitoring | None:
    """Return the options for Prometheus, if it is wanted. Raises ConfigError before a cluster is started."""
    if not (prometheus or rules):
        return None
    find_program()
    for path in rules:
        hurried(path)
    return Monitoring(tuple(rules), slack)


def _agents(function: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--agents", default="", metavar="HOST:PORT,...",
        help="Addresses of chaos agents, for a cluster that --endpoints names. Default: the local cluster.",
    )(function)  # fmt: skip


def _target(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that name a user's application. :func:`_choice` reads them."""
    for option in (
        click.option(
            "--url", "urls", multiple=True, metavar="URL",
            help="URL of the application; repeatable. Default: the Service of each workload.",
        ),
        click.option(
            "--workload", "workloads", multiple=True, metavar="[KIND/]NAME",
            help="Workload of the application; repeatable. Default: default/web, or the namespace's only workload.",
        ),
        click.option(
            "--namespace", "-n", default="", shell_complete=offer_namespaces, help="Namespace of the application."
        ),
    ):  # fmt: skip
        function = option(function)
    return function


def _choice(context: click.Context, namespace: str, workloads: Sequence[str], urls: Sequence[str]) -> TargetChoice:
    return TargetChoice(namespace or settings_of(context).namespace, tuple(workloads), tuple(urls))


async def _found(choice: TargetChoice, driver: ClusterDriver | None) -> Target:
    """Find the target, and say what it is unless it is the default."""
    target = DEFAULT_TARGET if driver is None else await choice.on(driver)
    if not target.is_default:
        _note(f"target: {target}")
    return target


def _if_started(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for a cluster that is started if none runs here."""
    for option in (
        click.option("--replicas", default=3, show_default=True, help="Control-plane replicas of a new cluster."),
        click.option("--nodes", default=3, show_default=True, help="Number of nodes of a new cluster."),
        click.option("--port-base", default=7400, show_default=True, help="First port of a new cluster."),
        click.option(
            "--store", default="embedded", envvar=STORE_VARIABLE, type=click.Choice(STORES), show_default=True,
            help="Store of a new cluster.",
        ),
        click.option("--tls/--no-tls", default=True, show_default=True, help="Use TLS in a new cluster."),
        click.option(
            "--hosts", default="loopback", type=click.Choice(HOSTS), show_default=True,
            help="Network of a new cluster's processes.",
        ),
        click.option(
            "--apply", "manifest", type=ExampleFile(exists=True, dir_okay=False, path_type=Path), default=_EXAMPLE,
            show_default=True, help="Manifest of the workload: a Deployment and a Service, both named web.",
        ),
    ):  # fmt: skip
        function = option(function)
    return function


async def _started(settings: CliSettings, **wanted: Any) -> LocalCluster:
    """Return the cluster that runs here, or start a new one. Scale the workload to the size of the demo."""
    cluster = await bring_up(settings.folder or Path(FOLDER), **wanted)
    async with GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as client:
        await client.patch(Deployment, WORKLOAD, {"spec": {"replicas": _DEMO_PODS}}, namespace=NAMESPACE)
    return cluster


@chaos.command()
@_if_started
@_rate
@_slack
@_seed
@click.option("--verbose", "-v", is_flag=True, help="Also print every step and every check.")
@output_option
@click.pass_context
@no_verdict_on_error()
@coroutine
async def demo(
    context: click.Context, /, rate: float, slack: float, seed: int | None, output: str, verbose: bool = False,
    **wanted: Any,
) -> None:  # fmt: skip
    """Test the three promises under load: no downtime, scaling, and disaster recovery from a snapshot.

    Says for each what was done, what the application's users noticed, and the figures. A check that did not pass is
    always shown. Takes up to four minutes. Starts a cluster if none is running here, and leaves it running.
    """
    began = time.monotonic()
    cluster = await _started(settings_of(context), **wanted)
    planned, left_out = demo_experiments(cluster)
    brief = BriefProgress(planned, err.print)
    found = await interruptible(
        run_experiments(
            LocalDriver(cluster), _patient(planned, slack), name="demo", seed=_chosen(seed), rates=_rates(rate, slack),
            say=timed_printer(err) if verbose else brief, display=Display(err, lambda: brief.step),
        )
    )  # fmt: skip
    if output == "json":
        for name, why in left_out.items():
            err.print(f"Left out {name}: {why}.")
        _show(found.report, output)
    else:
        with ended_by_ctrl_c():
            history = load(found.folder / "history.jsonl")
        err.print()
        if verbose:
            click.echo(f"{render_checks(found.report)}\n")
        click.echo(render_story(found.report, history, [each.name for each in planned], left_out, verbose=verbose))
    _where(found)
    err.print(f"finished after {time.monotonic() - began:.0f} s; the cluster is still running")
    context.exit(EXIT_CODES[found.verdict])


def _patient(chosen: Iterable[Experiment], slack: float) -> list[Experiment]:
    """Adapt the experiments to a busy machine, and say so."""
    if slack == 1:
        return list(chosen)
    err.print(f"Used --slack {slack:g}: budgets and client timeouts were multiplied by this number.")
    return [eased(experiment, slack) for experiment in chosen]


def _rates(writes: float, slack: float) -> Rates:
    usual = Rates(writes=writes)
    return replace(
        usual,
        answer_s=slack * usual.answer_s,
        http_timeout_s=slack * usual.http_timeout_s,
        http_retry_after_s=slack * usual.http_retry_after_s,
        path_timeout_s=slack * usual.path_timeout_s,
        renewal_s=slack * usual.renewal_s,
    )


@chaos.command()
@click.argument("names", nargs=-1, metavar="NAME|FILE...", type=_EXPERIMENT)
@click.option("--all", "every", is_flag=True, help="Run every experiment that this cluster supports.")
@click.option("--standard", is_flag=True, help="Run the standard set of experiments.")
@click.option(
    "--dry-run",
    "is_dry",
    is_flag=True,
    help="Only show the victims and the undo steps; exit with 4 if a step is impossible.",
)
@click.option("--machines", is_flag=True, help="Run every experiment that creates its own machines. Needs root.")
@click.option(
    "--release",
    type=click.Choice([releases.newest()]),
    help="Install this earlier release on the machines that experiments create. Needs a git clone.",
)
@_target
@click.option("--allow-commands", is_flag=True, help="Let experiments run their own commands and Python functions.")
@_prometheus
@_agents
@click.option(
    "--repeat",
    default=1,
    show_default=True,
    type=click.IntRange(min=1, max=1000),
    help="Number of trials of each experiment.",
)
@_seed
@_rate
@_slack
@click.option("--verbose", "-v", is_flag=True, help="Print every step and every check.")
@output_option
@click.pass_context
@no_verdict_on_error()
@coroutine
async def run(
    context: click.Context,
    /,
    names: Sequence[str],
    every: bool,
    machines: bool,
    release: str | None,
    agents: str,
    repeat: int,
    seed: int | None,
    rate: float,
    slack: float,
    output: str,
    allow_commands: bool = False,
    standard: bool = False,
    is_dry: bool = False,
    verbose: bool = False,
    prometheus: bool = False,
    rules: Sequence[Path] = (),
    **application: Any,
) -> None:
    """Run experiments on the running cluster, by name or file. --repeat runs several trials under one load.

    -n, --workload and --url name your own application. Only faults of nodes touch pods outside it.

    An experiment with the tag `machines` needs root and no running cluster: it creates and removes its own machines.
    """
    known, settings, choice = catalogue(), settings_of(context), _choice(context, **application)
    if standard:
        names = [*names, *(name for name in experiments.names() if _SET in experiments.read(name, known).tags)]
    allow_commands |= is_dry  # a dry run starts none of them
    if (every or machines) == bool(names):
        raise ConfigError("give names or files of experiments, or --all, or --machines; `qd chaos list` shows them")
    found = (experiments.read(name, known, allow_commands=allow_commands) for name in names or experiments.names())
    chosen = [e for e in found if names or (machines if e.settings.machines else every)]
    on_machines = [e.name for e in chosen if e.settings.machines]
    if release and len(on_machines) < len(chosen):
        raise ConfigError("--release is only for experiments that create their own machines, as those of --machines")
    if (prometheus or rules) and (on_machines or agents):
        raise ConfigError("--prometheus and --rules need the local cluster, not test machines or --agents")
    monitoring = _monitoring(prometheus, rules, slack)
    if on_machines and agents:
        raise ConfigError(f"{on_machines[0]} creates its own machines, so it cannot run with --agents")
    if on_machines and choice.names_application:
        raise ConfigError(f"{on_machines[0]} brings its own application; to test yours on machines, use: qd chaos app")
    if on_machines and is_dry:
        name = on_machines[0]
        raise ConfigError(f"{name} changes no running cluster, but creates its own; see: qd chaos describe {name}")
    if on_machines:
        machine_cluster.check_possible(on_machines[0])
    with ExitStack() as stack:
        driver = stack.enter_context(reached(settings, agents)) if len(on_machines) < len(chosen) else None
        if every and driver is not None:
            chosen = [e for e in chosen if e.settings.store in ("", driver.spec.store_kind)]
        target = await _found(choice, driver)
        for each in chosen:
            check_budgets(each, target)
        _warn_of_ignored_keys(chosen, target)
        for each in chosen:
            if each.settings.alerts and monitoring is None and each.name not in experiments.names():
                _note(f"warning: {each.name}: its alerts are judged only with --prometheus")
        if is_dry and driver is not None:
            is_possible = await _show_plans(driver, chosen, _chosen(seed), target, output, slack)
            context.exit(0 if is_possible else EXIT_CODES[Verdict.INCONCLUSIVE])
        chosen = _patient((retargeted(each, target) for each in chosen), slack)

        def cluster_for(each: Experiment, say: Callable[[str], None]) -> AbstractAsyncContextManager[ClusterDriver]:
            if driver is not None and not each.settings.machines:
                return nullcontext(driver)
            root, is_fleet = _machines_root(settings), "fleet" in each.settings.workload
            return temporary_machines(root, each.settings.machines, release=release or "", say=say, is_fleet=is_fleet)

        rates, brief = _rates(rate, slack), output == "table" and not verbose
        verdict = await interruptible(
            _play(cluster_for, chosen, _chosen(seed), repeat, rates, output, monitoring, target, brief)
        )
    context.exit(EXIT_CODES[verdict])


async def _show_plans(
    driver: ClusterDriver, chosen: Sequence[Experiment], seed: int, target: Target, output: str, slack: float
) -> bool:
    """Print what the experiments would do. Return whether all of them are possible."""
    plans = []
    click.echo(f"seed {seed}", err=output == "json")
    for each in _patient(chosen, slack):
        _warn_of_few_cores(each)
        found = await dry_run(driver, each, seed, target)
        lines = [f"{each.name}: {each.title}", *found.steps, *(f"refused: {why}" for why in found.problems)]
        click.echo("\n  ".join(lines), err=output == "json")
        plans.append({"name": each.name, "steps": [line.strip() for line in found.steps], "problems": found.problems})
    if output == "json":
        print_json({"seed": seed, "experiments": plans})
    return not any(plan["problems"] for plan in plans)


async def _play(
    cluster_for: Callable[[Experiment, Callable[[str], None]], AbstractAsyncContextManager[ClusterDriver]],
    chosen: Sequence[Experiment],
    seed: int,
    repeat: int,
    rates: Rates,
    output: str,
    monitoring: Monitoring | None = None,
    target: Target = DEFAULT_TARGET,
    brief: bool = False,
) -> Verdict:
    """Play each experiment in its own run. If there are several, also print a table of all runs, or their reports as a
    JSON array. ``cluster_for`` provides the cluster of an experiment, and prints its progress. ``brief`` leaves out
    the steps, the passed checks and the tables."""
    reports: list[Report] = []
    verdicts: list[Verdict] = []
    err.print(f"seed {seed}  (to repeat the same choices: --seed {seed})")
    progress = BriefProgress((), cache(_note))  # each problem is printed once
    display = Display(err, lambda: progress.step)
    for each in chosen:
        times = repeat if each.settings.repeatable else 1
        _warn_of_few_cores(each)
        say = progress if brief else timed_printer(err)
        if brief and len(chosen) == 1:
            _note(f"{each.name}: {each.title}" + (f"; the worst times of {times} trials" if times > 1 else ""))
        async with cluster_for(each, say) as cluster:
            found = await run_experiments(
                cluster, [each], name=each.name, seed=seed, repeat=times, rates=rates, say=say, display=display,
                target=DEFAULT_TARGET if each.settings.machines else target, monitoring=monitoring,
            )  # fmt: skip
        reports.append(found.report)
        verdicts.append(found.verdict)
        if brief:
            _show_briefly(each, found, is_alone=len(chosen) == 1)
            continue
        if len(chosen) == 1 or (output == "table" and found.verdict is not Verdict.PASS):
            _show(found.report, output)
        elif output == "table":
            click.echo(f"{each.name}: {found.verdict.value}")
        _where(found)
    if len(chosen) > 1 and output == "json":
        click.echo(_json([as_dict(report) for report in reports]))
    elif len(chosen) > 1 and not brief:
        click.echo()
        click.echo(matrix(reports))
        err.print(targets_met(reports), markup=False, highlight=False)
    return worst(verdicts)


def _show_briefly(experiment: Experiment, found: RunResult, *, is_alone: bool) -> None:
    if not is_alone:
        click.echo(f"{experiment.name}: {found.verdict.value}")
    if is_alone or found.verdict is not Verdict.PASS:
        own = [probe.name for probe in experiment.hypothesis if probe.call or probe.func == "promql"]
        click.echo(render_brief(found.report, own))
        page = found.folder / "report.html"
        where = f"report: {min(str(page), os.path.relpath(page), key=len)}"
        err.print("for the whole report: qd chaos report" if is_alone and len(where) > COLUMNS else where)
        _say_why_unfinished(found)


def _note(text: str) -> None:
    err.print(textwrap.fill(text, COLUMNS, break_long_words=False, break_on_hyphens=False))


def _warn_of_ignored_keys(chosen: Iterable[Experiment], target: Target) -> None:
    for each in chosen:
        if ignored := [*each.ignored, *unused_budgets(each, target)]:
            _note(f"warning: {each.name}: these keys have no effect on the run: {', '.join(ignored)}")


def _warn_of_few_cores(experiment: Experiment) -> None:
    if warning := too_few_cores(experiment, usable_cores()):
        _note(warning)


@chaos.command("list")
@click.option("--faults", is_flag=True, help="List the faults, and whether they can be injected here.")
@_agents
@output_option
@click.pass_context
@coroutine
async def list_experiments(context: click.Context, faults: bool, agents: str, output: str) -> None:
    """List the included experiments, or the faults."""
    if faults:
        settings = settings_of(context)
        if agents:
            with reached(settings, agents, whole=False) as remote:
                found = await faults_here(remote)
        else:
            found = await faults_here(
                LocalDriver(settings.local()) if LocalCluster.exists(settings.folder or Path(FOLDER)) else None
            )
        click.echo(_json([asdict(each) for each in found]) if output == "json" else faults_as_table(found))
        return
    known = catalogue()
    all_of_them = [experiments.read(name, known) for name in experiments.names()]
    if output == "json":
        rows = [
            {
                "name": e.name, "title": e.title, "description": e.description, "tags": e.tags,
                "cores_min": e.settings.cores_min,
            }
            for e in all_of_them
        ]  # fmt: skip
        click.echo(_json(rows))
        return
    click.echo(table(["NAME", "DESCRIPTION", "TAGS"], [[e.name, titled(e), ", ".join(e.tags)] for e in all_of_them]))


@chaos.command()
@click.argument("name", metavar="NAME|FILE", type=_EXPERIMENT)
@_target
@output_option
@click.pass_context
@coroutine
async def describe(context: click.Context, /, name: str, output: str, **application: Any) -> None:
    """Show the steps of an experiment, and how it is judged. For your own application, the cluster must run."""
    experiment, choice = experiments.read(name, catalogue(), allow_commands=True), _choice(context, **application)
    target = DEFAULT_TARGET
    if choice.names_application and not experiment.settings.machines:
        target = await _found(choice, LocalDriver(settings_of(context).local()))
    _warn_of_ignored_keys([experiment], target)
    experiment = retargeted(experiment, target)
    needed = needed_machine(experiment)
    text = describe_experiment(experiment) + (f"\n{needed} to meet its budgets" if needed else "")
    parts = {"hypothesis": experiment.hypothesis, "method": experiment.method, "rollbacks": experiment.rollbacks}
    steps = {part: [{"kind": one.kind, "name": one.name} for one in found] for part, found in parts.items()}
    head = {"name": experiment.name, "title": experiment.title, "description": experiment.description}
    print_report(output, {**head, **steps, "budgets": dict(experiment.settings.budgets), "text": text}, text)


@chaos.command()
@_target
@_agents
@click.pass_context
@coroutine
async def heal(context: click.Context, /, agents: str, **application: Any) -> None:
    """Undo the faults that a killed run has left, and start stopped processes. Remove the machines of such a run.

    All faults are undone, whatever their target was. -n, --workload and --url name an application to wait for.
    """
    settings = settings_of(context)
    root = _machines_root(settings)
    if not agents and (root.exists() or _app_root(settings).exists()):
        had_machines = _remove_left_machines(root) | _remove_left_app(_app_root(settings))
        if not LocalCluster.exists(root.parent):
            if not had_machines:
                click.echo("nothing to undo")
            return
    with reached(settings, agents, whole=False) as cluster:
        stopped = sorted(set(cluster.names) - set(cluster.running()))
        count = await interruptible(heal_cluster(cluster, timed_printer(err), _choice(context, **application)))
    done = f"undid {counted(count, 'fault')}" if count else f"started {', '.join(stopped)}"
    click.echo(f"{done}; the control plane serves, every pod is Ready" if count or stopped else "nothing to undo")


def _remove_left_app(root: Path) -> bool:
    """Remove the cluster of a killed ``qd chaos app``, and say so. Return whether there was one."""
    if existed := app_cluster.is_left(root):
        with app_cluster.own_folder(root, click.echo):
            pass  # the folder is emptied on entry
    return existed


def _remove_left_machines(root: Path) -> bool:
    """Remove the machines of a killed run, and say so. Return whether there were any."""
    if not machine_cluster.has_machines(root):
        return False
    machine_cluster.check_possible("the killed run")
    with only_one(root):
        machine_cluster.remove_machines(root)
    click.echo("removed the machines that a killed run had left")
    return True


@chaos.command()
@click.argument("folder", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--agents",
    default="",
    metavar="HOST:PORT,...",
    help="Show the newest run at the cluster of these chaos agents, if FOLDER is not given. The agents are not "
    "contacted.",
)
@output_option
@click.pass_context
@no_verdict_on_error()
@coroutine
async def report(context: click.Context, folder: Path | None, agents: str, output: str) -> None:
    """Write the reports of a run again (HTML, JUnit, JSON), and show them. Default: the newest run at the local
    cluster, or at that of --agents."""
    if folder is None:
        folder = newest_run(settings_of(context), agents)
    elif not (folder / "history.jsonl").exists():
        raise ConfigError(
            f"{folder} is not the folder of a run: it has no history.jsonl. Runs are in .quarterdeck/chaos"
        )
    path = folder / "history.jsonl"
    with ended_by_ctrl_c():
        with reading(path) as lines:
            history = load(path, lines)
        with judging(len(history.ops)):
            judged = judge_history(history)
            written = write_all(folder, judged, history)
    _show(judged, output, history)
    err.print("\n".join(str(path) for path in written))
    context.exit(EXIT_CODES[judged.verdict])


@chaos.command("soak")
@_if_started
@_rate
@_seed
@click.option("--hours", required=True, type=Seconds("1ns", "1000h", unit_s=3_600), help="Duration, such as 2 or 90m.")
@click.option(
    "--minutes", default=5.0, show_default=True, type=Seconds("15s", "1h", unit_s=60), help="Time between verdicts."
)
@click.option("--machines", is_flag=True, help="Break links, disks and processes of three test machines. Needs root.")
@click.option("--owner", is_flag=True, help="With --machines: repeat, kill and overlap maintenance commands instead.")
@click.option("--trials", type=click.IntRange(1, _SEED_MAX), help="With --machines: end after this many seeds.")
@click.option("--keep-going", is_flag=True, help="With --machines: count failures instead of shrinking the first one.")
@click.option("--release", type=click.Choice([releases.newest()]), help="With --machines: test this earlier release.")
@output_option
@click.pass_context
@no_verdict_on_error()
@coroutine
async def soak_command(
    context: click.Context,
    /,
    rate: float,
    seed: int | None,
    hours: float,
    minutes: float,
    output: str,
    machines: bool = False,
    keep_going: bool = False,
    release: str | None = None,
    owner: bool = False,
    trials: int | None = None,
    **wanted: Any,
) -> None:
    """Inject random faults under load for hours, with a verdict every few minutes.

    Starts a cluster if none is running here. Stops at the first FAIL. Keeps only the newest runs.

    With --machines, it creates its own cluster and load, and prints the command that replays each failure.
    """
    seed = _chosen(seed)
    if machines:
        store = wanted.pop("store")
        if given := [
            name for name in ("rate", *wanted) if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        ]:
            raise click.UsageError(f"--machines has its own cluster and load: leave out --{given[0].replace('_', '-')}")
        machine_cluster.check_possible("--machines")
        kind = OwnerSearch if owner else FaultSearch
        search = kind(_machines_root(settings_of(context)), release or "", catalogue(), store=store)
        searching = search.run(seed, hours=hours, minutes=minutes, keep_going=keep_going, trials=trials)
    elif owner or trials:
        raise click.UsageError("--owner and --trials need --machines")
    elif keep_going or release:
        raise click.UsageError("--keep-going and --release need --machines")
    else:
        cluster = await _started(settings_of(context), **wanted)
        chosen = experiments.read("everything-at-once", catalogue())
        searching = soak(cluster, chosen, seed=seed, hours=hours, minutes=minutes, rates=Rates(writes=rate))
    with text_as_progress(output):
        verdict = await interruptible(searching)
    if output == "json":
        print_json({"verdict": verdict.value, "seed": seed})
    context.exit(EXIT_CODES[verdict])


chaos.add_command(agent)
chaos.add_command(app)


def _chosen(seed: int | None) -> int:
    return SystemRand().randint(0, _SEED_MAX) if seed is None else seed


def _where(found: RunResult) -> None:
    err.print(f"history  {found.folder / 'history.jsonl'}  (to check it again: qd verify FILE)")
    err.print(f"report   {found.folder / 'report.html'}  (seed {found.seed})")
    _say_why_unfinished(found)


def _say_why_unfinished(found: RunResult) -> None:
    if advice := slack_advice(found.report):
        err.print(advice)
    if found.cut_short:
        err.print(f"ended early: {found.cut_short}")


def _json(value: Any) -> str:
    return json.dumps(value, indent=2)


def _show(judged: Report, output: str, history: History | None = None) -> None:
    if output == "json":
        click.echo(_json(as_dict(judged, history)))
        return
    click.echo(render(judged, history))
    if any(trial.n > 1 for trial in judged.trials):
        click.echo()
        click.echo(render_repeats(judged.trials))


# -- selecting the cluster and the run ---------------------------------------------------------------------------------


#: Name of the subfolder that has one folder for each cluster that is reached through chaos agents.
_REMOTE: Final = "remote"

T = TypeVar("T")


def running(settings: CliSettings) -> LocalCluster:
    """Return the local cluster if all its processes run. Raises ConfigError otherwise."""
    cluster = settings.local()
    stopped = [name for name in cluster.names if name not in cluster.running()]
    if stopped:
        raise ConfigError(
            f"not running: {', '.join(stopped)}; a chaos run needs all processes of the cluster. Try: qd chaos "
            "heal, or qd local up"
        )
    return cluster


@contextmanager
def reached(settings: CliSettings, agents: str, *, whole: bool = True) -> Iterator[ClusterDriver]:
    """Open the local cluster, or the cluster of the given chaos agents. If ``whole``, all its processes must run.

    Raises:
        ConfigError: there is no cluster, or some of its processes do not run.
    """
    if not agents:
        yield LocalDriver(running(settings) if whole else settings.local())
        return
    credentials = settings.credentials()
    if credentials is None:
        raise ConfigError("chaos agents accept orders from administrators only: give --ca, --cert and --key")
    addresses = parse_endpoints(agents)
    cluster = RemoteCluster(_remote_root(settings, addresses), addresses, credentials)
    try:
        wanted = set(settings.resolve_endpoints()) if settings.endpoints else set()
        if wanted - set(cluster.spec.endpoints):
            raise ConfigError(f"no agent has the replicas at {', '.join(sorted(wanted - set(cluster.spec.endpoints)))}")
        if whole and (stopped := sorted(set(cluster.names) - set(cluster.running()))):
            raise ConfigError(f"not running: {', '.join(stopped)}; try: qd chaos heal --agents {agents}")
        yield cluster
    finally:
        cluster.close()


def newest_run(settings: CliSettings, agents: str) -> Path:
    """Return the folder of the newest recorded run. With ``agents``, only runs on the cluster of these agents count.
    Otherwise the runs on the local cluster and on all clusters reached through agents count. No agent is contacted.

    Raises:
        ConfigError: there is no recorded run.
    """
    if agents:
        roots = [_remote_root(settings, parse_endpoints(agents))]
    else:
        here = settings.folder or Path(FOLDER)
        roots = [settings.folder or find_folder() or here, _machines_root(settings), _app_root(settings)]
        roots += (here / _REMOTE).glob("*")
    found = [history.parent for root in roots for history in (root / "chaos").glob("*/history.jsonl")]
    if not found:
        raise ConfigError("no run has been recorded here; start one with: qd chaos run leader-kill")
    return max(found, key=lambda folder: folder.name)  # the names begin with the time of the run


def _machines_root(settings: CliSettings) -> Path:
    """Return the folder of the test machines and of the runs on them."""
    return (settings.folder or find_folder() or Path(FOLDER)) / machine_cluster.FOLDER


def _app_root(settings: CliSettings) -> Path:
    """Return the folder of the temporary cluster of ``qd chaos app``, and of its runs."""
    return _machines_root(settings).with_name(app_cluster.FOLDER).resolve()


def _remote_root(settings: CliSettings, agents: Sequence[str]) -> Path:
    """Return the local folder for the files of runs on the cluster of these agents."""
    return (settings.folder or Path(FOLDER)) / _REMOTE / agents[0].replace(":", "-")
