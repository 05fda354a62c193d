"""The options and conventions that all commands share.

A command that reports has ``output_option``. A command that destroys has ``destructive_options``, and calls
:func:`may_proceed` or :func:`confirm` before its first change. Every duration has the type :class:`Seconds`.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from controlplane.base.formats.text import printable
from controlplane.base.processes.options import parse_seconds

__all__ = [
    "Seconds", "all_namespaces_option", "command_line", "confirm", "context_note", "destructive_options",
    "has_terminal", "may_proceed", "namespace_option", "offer_namespaces", "output_option", "print_json",
    "print_report", "text_as_progress", "wants_questions",
]  # fmt: skip


def _namespace() -> str:
    """Return the namespace that was given before the sub-command, as kubectl also allows, or in the kubeconfig."""
    from controlplane.qd.cli_common.common import CliSettings

    settings = click.get_current_context().find_object(CliSettings)
    return settings.default_namespace() if settings is not None else "default"


def offer_namespaces(context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[str]:
    """Suggest namespaces for completion."""
    from controlplane.qd.cli_common.candidates import namespaces  # a slow import: grpc

    return [name for name in namespaces(context) if name.startswith(incomplete)]


namespace_option = click.option(
    "--namespace",
    "-n",
    default=_namespace,
    shell_complete=offer_namespaces,
    help="Namespace, if not the one named default.",
)
all_namespaces_option = click.option("--all-namespaces", "-A", is_flag=True, help="Every namespace.")
output_option = click.option(
    "--output", "-o", type=click.Choice(["table", "json"]), default="table", show_default=True, help="Output format."
)


def print_json(value: object) -> None:
    click.echo(json.dumps(value, indent=2))


def print_report(output: str, value: object, text: str) -> None:
    """Print the value for ``-o json``, and otherwise the text."""
    click.echo(json.dumps(value, indent=2) if output == "json" else text)


def text_as_progress(output: str) -> AbstractContextManager[object]:
    """For ``-o json``, send the text that a block prints to standard error."""
    return redirect_stdout(sys.stderr) if output == "json" else ExitStack()


def destructive_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--dry-run`` and ``--yes``."""
    dry_run = click.option("--dry-run", is_flag=True, help="Only show what would be done, and change nothing.")
    return dry_run(click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")(command))


def has_terminal() -> bool:
    """Whether a person can see a question and answer it. A script that captures the output may still pass on its
    terminal as standard input, and a background job would be stopped if it read from there."""
    if not all(stream and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # the terminal has no job control over this process
        return True


def wants_questions() -> bool:
    """Whether to ask the questions that a command without a terminal skips."""
    return os.environ.get("QD_YES") != "1" and has_terminal()


def context_note() -> str:
    """Return a suffix that names the context if the command's endpoints came from ``KUBECONFIG``."""
    from controlplane.qd.cli_common.common import USED_CONTEXT  # a slow import: grpc

    context = click.get_current_context(silent=True)
    name = context.meta.get(USED_CONTEXT) if context is not None else None
    return printable(f" (context {name} of KUBECONFIG)") if name else ""


def command_line(context: click.Context) -> str:
    """Return the typed command without ``--yes``, so that it can be repeated from any folder."""
    from controlplane.qd.cli_common.common import settings_of  # a slow import: grpc

    words = context.command_path.removeprefix(context.find_root().command_path).split()
    for one in context.command.params:
        if one.name not in (None, "yes") and context.get_parameter_source(one.name) is ParameterSource.COMMANDLINE:
            value = context.params[one.name]
            words += [one.opts[0]] * isinstance(one, click.Option)
            if isinstance(value, Path) or one.metavar == "FILE" or (one.name == "source" and os.path.exists(value)):
                value = os.path.abspath(value)
            words += [f"{value:g}" if isinstance(value, float) else str(value)] * (value is not True)
    return f"{settings_of(context).command_line()} {shlex.join(words)}"


def confirm(question: str, *, yes: bool = False, in_scripts: bool = False) -> None:
    """Ask on a terminal, unless ``yes``. End the command with exit code 1 if the user declines.

    Args:
        in_scripts: also ask without a terminal, so that a script needs ``--yes`` or an answer on standard input.
    """
    if yes or not (in_scripts or wants_questions()):
        return
    with ExitStack() as stack:
        # With asyncio's handler, Ctrl-C would not end the question. Only the main thread can replace it.
        with suppress(ValueError):
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        try:
            click.confirm(printable(question) + context_note(), abort=True, err=True)
        except click.Abort:
            if not has_terminal():
                click.echo("\nwithout a terminal, confirm with --yes", err=True)
            raise


def may_proceed(action: str, *, dry_run: bool, yes: bool, in_scripts: bool = False) -> bool:
    """Print an action such as "remove member r2" and return False in a dry run. Otherwise :func:`confirm` it."""
    if dry_run:
        click.echo(printable(f"would {action} (dry run){context_note()}"))
    else:
        confirm(f"{action[0].upper()}{action[1:]}?", yes=yes, in_scripts=in_scripts)
    return not dry_run


@dataclass(eq=False)
class Seconds(click.ParamType[float]):
    """A duration, such as ``90``, ``500ms``, ``1h30m`` or ``7d``.

    Attributes:
        least, most: the limits, as durations.
        unit_s: the unit of a plain number and of the result, for an option such as ``--days``.
        is_whole: round up to an integer.
        may_be_unset: accept a negative integer, with which kubectl asks for the default.
        ignores_case: accept ``5M``. Where a user may mean months, that would be dangerous.
        needs_unit: refuse a plain number, because a user may mean days, and seconds would delete too much.
    """

    name = "duration"
    least: str = "0"
    most: str = ""
    unit_s: int = 1
    is_whole: bool = False
    may_be_unset: bool = False
    ignores_case: bool = False
    needs_unit: bool = False

    def convert(self, value: str | float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the number of units. Fails with a usage error that shows the allowed formats."""
        text = str(value).lower() if self.ignores_case else str(value)
        if self.may_be_unset and re.fullmatch(r"-[0-9]{1,18}", text):
            return int(text)
        try:
            seconds = parse_seconds(text, self.unit_s)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if self.needs_unit and isinstance(value, str) and not text.strip()[-1].isalpha():
            self.fail(f"{text}: add a unit, as in 30d or 12h", param, ctx)
        if not parse_seconds(self.least) <= seconds <= parse_seconds(self.most or seconds):
            self.fail(f"{text}: must be between {self.least} and {self.most or '1000 years'}", param, ctx)
        return math.ceil(seconds / self.unit_s) if self.is_whole else seconds / self.unit_s
