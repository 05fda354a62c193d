"""The command ``qd operator test``."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.live import Live
from rich.text import Text

from controlplane.base.clock import SystemClock
from controlplane.base.errors import QuarterdeckError
from controlplane.qd.cli_common.common import EXIT_INTERRUPTED, EXIT_USAGE, fail
from controlplane.qd.cli_common.example_files import ExampleFile
from controlplane.qd.cli_common.options import (
    Seconds,
    output_option,
    print_report,
    text_as_progress,
)
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.options import BUDGET_S, PATIENCE_S, QUIET_S, sweep_options
from controlplane.testing.operators.report import Replay, finding_text, replay_command, summary_text
from controlplane.testing.operators.report_files import html_report, json_report, junit_report
from controlplane.testing.operators.results import OperatorFinding, SweepResult, TrialStatus
from controlplane.testing.operators.role import roles_yaml
from controlplane.testing.operators.sweep import OperatorSweep

__all__ = ["operator"]

_Command = Callable[..., None]

_INPUT: Final = ExampleFile(exists=True, path_type=Path)
_OUTPUT: Final = click.Path(dir_okay=False, writable=True, path_type=Path)
#: Without a terminal, progress is a line at this interval.
_LINE_S: Final = 15.0
#: The options that decide the outcome of a trial.
_REPLAYED: Final = ("apply", "scenarios", "samples", "ignore", "checks", "patience_s", "jobs", "deployment")


def _duration(flag: str, name: str, default_s: float, text: str) -> Callable[[_Command], _Command]:
    default = f"{default_s:g}s" if default_s % 60 else f"{default_s / 60:g}m"
    kind = Seconds(most="1d", ignores_case=True)
    return click.option(flag, name, type=kind, default=default, show_default=True, help=text)


@click.group()
def operator() -> None:
    """Test Kubernetes operators."""


@operator.command(no_args_is_help=True)
@click.option("--apply", type=_INPUT, multiple=True, help="A file, folder or kustomization to apply first.")
@click.option("--scenario", "scenarios", type=_INPUT, multiple=True, help="A file with steps. Repeatable.")
@click.option("--sample", "samples", type=_INPUT, multiple=True, help="A resource to make up scenarios for.")
@click.option(
    "--deployment", default="", metavar="NAME", help="The operator's own Deployment, or none. Default: guess."
)
@click.option("--faults", multiple=True, metavar="NAME,...", help=f"Try only some of: {', '.join(OperatorFault)}.")
@click.option("--ignore", multiple=True, metavar="[KIND/NAME:]FIELD", help="Do not compare this. * matches any text.")
@click.option("--check", "checks", multiple=True, metavar="COMMAND", help="Must succeed at the end of each scenario.")
@_duration("--budget", "budget_s", BUDGET_S, "Stop after this time. The likeliest trials run first.")
@_duration("--quiet", "quiet_s", QUIET_S, "The operator has finished a step after this time without a change.")
@_duration("--patience", "patience_s", PATIENCE_S, "How long the operator may pause before it repairs a wrong state.")
@click.option(
    "--jobs", "-j", type=click.IntRange(1, 256), help="Trials at once. Default: as many as the machine bears."
)
@click.option("--fail-fast", is_flag=True, help="Stop at the first finding.")
@click.option("--seed", type=int, default=0, help="Draw another order of the trials, so that short runs differ.")
@click.option("--replay", default="", metavar="TRIAL", help="Run only this trial of an earlier report.")
@click.option("--html", type=_OUTPUT, help="Also write the report as a web page.")
@click.option("--junit", type=_OUTPUT, help="Also write the report as JUnit XML.")
@click.option("--role", type=_OUTPUT, help="Also write the permissions that the operator used.")
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
@output_option
@click.pass_context
def test(
    context: click.Context,
    /,
    command: tuple[str, ...],
    html: Path | None,
    junit: Path | None,
    role: Path | None,
    output: str,
    **given: Any,
) -> None:
    """Find bugs of an unchanged operator, in any language, by injecting faults.

    Each trial starts COMMAND with KUBECONFIG naming a new cluster, performs a scenario with one fault, and compares the
    outcome with runs without faults. Exits with 0 if nothing is found, 1 for findings, and 2 without a verdict.

    COMMAND gets the variables, files and webhooks of the operator's Deployment among the applied objects, and also its
    arguments if COMMAND has none. --apply and --sample may be repeated.

    \b
    qd operator test --apply config/default --sample config/samples/page.yaml -- ./bin/manager
    """

    def replay(point: FaultPoint | None) -> str:
        quiet = [] if sweep.result.quiet_s == QUIET_S else ["--quiet", f"{sweep.result.quiet_s:g}s"]
        return replay_command([*_words(context), *quiet], command)(point)

    def show(finding: OperatorFinding) -> None:
        # By default, click would write past the redirection that keeps the line of progress apart.
        click.echo(finding_text(len(sweep.result.findings), finding, replay), file=sys.stdout)

    try:
        for file in filter(None, (html, junit, role)):  # fail before the trials, not after them
            file.parent.mkdir(parents=True, exist_ok=True)
        sweep = OperatorSweep(sweep_options(command, tell=partial(click.echo, err=True), **given), show)
        with text_as_progress(output):
            was_interrupted = asyncio.run(_run(sweep, given["budget_s"]))
        if sweep.result.scenarios or not was_interrupted:
            print_report(output, json_report(sweep.result, replay), summary_text(sweep.result, replay))
        _write(sweep.result, replay, html, junit, role)
    except QuarterdeckError as error:
        fail(str(error), EXIT_USAGE)
    except OSError as error:
        fail(f"{error.filename or 'cannot run trials'}: {error.strerror or error}", EXIT_USAGE)
    if was_interrupted:
        fail("interrupted; all operators have ended", EXIT_INTERRUPTED)
    context.exit(sweep.result.exit_code)


def _words(context: click.Context) -> list[str]:
    """Return the command line of a replay, up to its own options."""
    words = ["qd", "operator", "test"]
    for option in context.command.params:
        name = option.name or ""
        if name in _REPLAYED and context.get_parameter_source(name) != click.core.ParameterSource.DEFAULT:
            given = context.params[name]
            for value in given if option.multiple else [f"{given:g}s" if name.endswith("_s") else given]:
                words += [option.opts[0], str(value)]
    return words


async def _run(sweep: OperatorSweep, budget_s: float) -> bool:
    """Run the sweep and show its progress. Return whether a signal has interrupted it."""
    running = asyncio.create_task(sweep.run())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, lambda: running.cancelling() or running.cancel())
    console, clock = Console(stderr=True, highlight=False, soft_wrap=True), SystemClock()
    began_s = clock.monotonic()
    status = Live(console=console, transient=True, auto_refresh=False, redirect_stdout=sys.stdout.isatty())
    with status if console.is_terminal else nullcontext() as live:
        while not running.done():
            line = Text(f"[{clock.monotonic() - began_s:.0f} s of {budget_s:g}] {_progress(sweep.result)}")
            if live:
                live.update(line, refresh=True)
            else:
                console.print(line)
            await asyncio.wait({running}, timeout=0.5 if live else _LINE_S)
    if not running.cancelled():
        running.result()
    return running.cancelled()


def _progress(result: SweepResult) -> str:
    if not result.trials:
        return "learning the right outcome from runs without faults"
    counts = result.counts()
    done = len(result.trials) - counts[TrialStatus.NOT_TRIED] - counts[TrialStatus.UNDECIDED]
    suspicious = counts[TrialStatus.UNDECIDED]
    planned = f"{len(result.trials)}{'' if result.has_learned else ' so far'}"
    return f"trials: {done} of {planned}, suspicious: {suspicious}, findings: {len(result.findings)}"


def _write(result: SweepResult, replay: Replay, html: Path | None, junit: Path | None, role: Path | None) -> None:
    if html:
        html.write_text(html_report(result, replay), encoding="utf-8", errors="backslashreplace")
    if junit:
        junit.write_text(junit_report(result, replay), encoding="utf-8", errors="backslashreplace")
    if role:
        role.write_text(roles_yaml(result.permissions), encoding="utf-8")
