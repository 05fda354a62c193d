"""The command ``qd chaos app``."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from chaos.app.cluster import ClusterSize
from chaos.app.confinement import UnconfinedError
from chaos.app.manifests import Application
from chaos.app.obstacles import NotWorkingError
from chaos.app.plan import SETTLE_S
from chaos.app.session import PATCH_FILE, AppRequest, run_session
from chaos.app.sources import ChartOptions, read_application
from chaos.cluster.machine_cluster import MACHINES_MAX
from chaos.history import load
from chaos.judge.dependencies import DEPENDENCY
from chaos.judge.findings import Verdict
from chaos.report import render_app
from chaos.run.display import timed_printer
from chaos.run.runner import RunResult
from chaos.verify import EXIT_CODES, no_verdict_on_error
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.rand import SystemRand
from controlplane.kube.quantity import QuantityError, to_milli
from controlplane.qd.cli_common.common import CommandError, coroutine, err, find_folder, settings_of
from controlplane.qd.cli_common.options import Seconds, confirm, output_option, wants_questions
from controlplane.qd.local_cluster.cluster import FOLDER

__all__ = ["app", "check_command"]

_SEED_MAX: Final = 2**31 - 1
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: Fewer machines would lose their majority with one plug.
_NODES_MIN: Final = 3


def _quantity(_context: click.Context, _parameter: click.Parameter, value: str) -> str:
    try:
        if to_milli(value) > 0:
            return value
    except QuantityError as error:
        raise click.BadParameter(str(error)) from error
    raise click.BadParameter(f"{value} is not more than 0")


@click.command()
@click.argument("paths", nargs=-1, required=True, metavar="MANIFESTS...", type=click.Path(allow_dash=True))
@click.option("--url", "urls", multiple=True, help="Judge this URL of an Ingress, HTTPRoute or Service; repeatable.")
@click.option("--check", default="", metavar="COMMAND", help="Run this before the faults and after each one.")
@click.option(
    "--prove", is_flag=True, help="Apply the advice, repeat the failed trials, and write what helped as a patch."
)
@click.option(
    "--dependencies", is_flag=True,
    help="Find which workload calls which Service, and interrupt these calls instead. Implies --no-machines.",
)  # fmt: skip
@click.option(
    "--install", multiple=True, metavar="MANIFESTS",
    help="Install this first, such as an operator, and do not judge it; repeatable.",
)  # fmt: skip
@click.option(
    "--values", "-f", multiple=True, type=click.Path(exists=True, dir_okay=False),
    help="Values of the Helm chart; repeatable.",
)  # fmt: skip
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="A value of the Helm chart; repeatable.")
@click.option("--release", default="", metavar="NAME", help="Name of the Helm release. Default: that of the chart.")
@click.option("--recursive", "-R", is_flag=True, hidden=True, expose_value=False, help="Subfolders are always read.")
@click.option("--namespace", "-n", help="Namespace, if not the one named default.")
@click.option(
    "--only", multiple=True, metavar="FAULT[:SUBJECT]",
    help="Play only these trials: kill, drain, unplug, rollout, restore or dependency; repeatable.",
)  # fmt: skip
@click.option("--budget", "budget_s", type=Seconds(), help="Time limit of the whole run, such as 90s or 5m.")
@click.option(
    "--wait", "wait_s", type=Seconds(), default="2m", show_default=True, help="Time in which the pods must be Ready."
)
@click.option(
    "--settle", "settle_s", type=Seconds(most="10m"), default=f"{SETTLE_S:g}s", show_default=True,
    help="Time after each recovery until --check runs again. The last trial waits up to three times as long.",
)  # fmt: skip
@click.option(
    "--nodes", default=ClusterSize().count, show_default=True, type=click.IntRange(_NODES_MIN, MACHINES_MAX),
    help="Number of nodes.",
)  # fmt: skip
@click.option("--node-cpu", default=ClusterSize().cpu, show_default=True, callback=_quantity, help="CPUs of each node.")
@click.option(
    "--node-memory", default=ClusterSize().memory, show_default=True, callback=_quantity, help="Memory of each node."
)
@click.option(
    "--images", type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Folder of image archives. Default: .quarterdeck/images.",
)  # fmt: skip
@click.option("--no-machines", is_flag=True, help="Use a local cluster, as without root.")
@click.option(
    "--allow-egress", is_flag=True,
    help="Let pods reach this host's servers and other real systems. Implies --no-machines.",
)  # fmt: skip
@click.option("--seed", type=click.IntRange(0, _SEED_MAX), help="Repeat the choices of an earlier run.")
@click.option(
    "--slack", default=1.0, show_default=True, type=click.FloatRange(min=1, max=100),
    help="Multiply budgets and client timeouts by this number, for a busy machine.",
)  # fmt: skip
@output_option
@click.pass_context
@no_verdict_on_error()
@coroutine
async def app(
    context: click.Context,
    paths: Sequence[str],
    urls: Sequence[str],
    check: str,
    prove: bool,
    install: Sequence[str],
    values: Sequence[str],
    settings: Sequence[str],
    release: str,
    namespace: str | None,
    only: Sequence[str],
    budget_s: float | None,
    wait_s: float,
    nodes: int,
    node_cpu: str,
    node_memory: str,
    images: Path | None,
    no_machines: bool,
    allow_egress: bool,
    seed: int | None,
    slack: float,
    output: str,
    dependencies: bool = False,
    settle_s: float = SETTLE_S,
) -> None:
    """Find out whether your application survives faults, on a temporary cluster.

    MANIFESTS are files, folders with their subfolders, kustomizations, Helm charts, the output of `kubectl get -o
    yaml`, or - for standard input. Under steady requests, the command kills a pod of each workload, drains and unplugs
    each node, rolls out each workload, and restores each namespace from a backup. Without --url, it requests the
    Ingresses, HTTPRoutes and Services. It never changes your files, and its pods reach no network outside the
    cluster. Run it as root to get test machines.
    """
    deadline_s, say = time.monotonic() + (math.inf if budget_s is None else budget_s), timed_printer(err)
    check, namespace = check_command(check), namespace or settings_of(context).namespace or "default"
    seed = SystemRand().randint(0, _SEED_MAX) if seed is None else seed
    installed: list[Application] = []
    for path in install:
        installed.append(read_application([path], namespace, installed=installed, needs_pods=False))
    request = AppRequest(
        read_application(paths, namespace, ChartOptions(values, settings, release), installed), _folder(context), seed,
        prerequisites=installed, proves=prove, allows_egress=allow_egress, settle_s=settle_s,
        urls=list(dict.fromkeys(urls)), check=check, only=only, nodes=ClusterSize(nodes, node_cpu, node_memory),
        images=images, wait_s=wait_s, deadline_s=deadline_s, slack=slack, may_use_machines=not no_machines,
    )  # fmt: skip
    if dependencies and not request.tries_dependencies:
        request = replace(request, only=(*only, DEPENDENCY))
    try:
        found = await _run_or_ask(request, say)
    except ConfigError:
        raise
    except QuarterdeckError as error:
        what = (
            "the application does not work without faults" if isinstance(error, NotWorkingError) else "the run failed"
        )
        if output == "json":
            reason = "application" if isinstance(error, NotWorkingError) else "cluster"
            result = {"verdict": Verdict.INCONCLUSIVE.value, "failed": reason, "error": f"{what}: {error}"}
            click.echo(json.dumps(result, indent=2))
        raise CommandError(f"No verdict, because {what}:\n{error}", EXIT_CODES[Verdict.INCONCLUSIVE]) from error

    click.echo((found.folder / "report.json").read_text().rstrip() if output == "json" else _rendered(found))
    if (found.folder / PATCH_FILE).exists():
        err.print(f"patch    {found.folder / PATCH_FILE}")
    err.print(f"report   {found.folder / 'report.html'}  (seed {found.seed})")
    err.print(f"junit    {found.folder / 'junit.xml'}")
    err.print(f"history  {found.folder / 'history.jsonl'}")
    context.exit(EXIT_CODES[found.verdict])


async def _run_or_ask(request: AppRequest, say: Callable[[str], None]) -> RunResult:
    """Run the session. If its pods cannot be confined, a user at a terminal may accept that."""
    try:
        return await _until_interrupted(run_session(request, say))
    except UnconfinedError as error:
        if not wants_questions():
            raise
        left_s = request.deadline_s - time.monotonic()
        say(str(error))
        confirm("Let the pods reach your real systems?")
    allowed = replace(request, allows_egress=True, deadline_s=time.monotonic() + left_s)
    return await _until_interrupted(run_session(allowed, say))


async def _until_interrupted(session: Coroutine[Any, Any, RunResult]) -> RunResult:
    """Run the session until it ends, or until a signal cancels it. Further signals do not interrupt the removal of the
    cluster. Raises KeyboardInterrupt."""
    loop, task = asyncio.get_running_loop(), asyncio.create_task(session)
    received: list[int] = []

    def interrupt(signum: int) -> None:
        if not received:
            task.cancel()
        received.append(signum)
        if signum == signal.SIGHUP:  # a write to the closed terminal would raise, and end the removal
            with open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), sys.stderr.fileno())
        err.print("stopping after the cluster is removed")

    handled = [one for one in _SIGNALS if one != signal.SIGHUP or signal.getsignal(one) != signal.SIG_IGN]  # nohup
    for signum in handled:
        loop.add_signal_handler(signum, interrupt, signum)
    try:
        return await task
    except asyncio.CancelledError, QuarterdeckError:
        if received:  # Ctrl-C also reaches the commands that set up the machines, which then fail
            raise KeyboardInterrupt from None
        raise
    finally:
        for signum in handled:
            loop.remove_signal_handler(signum)


def _rendered(found: RunResult) -> str:
    text, proof = render_app(found.report, load(found.folder / "history.jsonl")), found.folder / "proof.json"
    return f"{text}\n\n{json.loads(proof.read_text())['text']}" if proof.exists() else text


def _folder(context: click.Context) -> Path:
    return (settings_of(context).folder or find_folder() or Path(FOLDER)).resolve()


def check_command(check: str) -> str:
    """Return the shell command for ``--check``. The name of a file needs neither quotes nor ``./``.

    Raises:
        ConfigError: the command begins with the path of a file that cannot be run.
    """
    if os.path.isfile(check) and ("/" in check or not shutil.which(check)):
        check = shlex.quote(check if "/" in check else f"./{check}")
    try:
        program = next(iter(shlex.split(check)), "")
    except ValueError as error:
        raise ConfigError(f"--check {check}: {error}") from error
    if "/" in program and not set(program) & set("$=~(`;&|<>*?"):
        if not os.path.isfile(program):
            raise ConfigError(f"--check {program}: there is no such file")
        if not os.access(program, os.X_OK):
            raise ConfigError(f"--check {program}: make it executable with: chmod +x {shlex.quote(program)}")
    return check
