"""Checks the options before the sub-command, such as ``qd -n shop``, before a command runs.

A command honours such a global option or refuses it, unless the option cannot matter to it. ``global_rules`` has the
rules of each command. Without a rule, a command refuses the option, so a new command cannot ignore one by accident.

An environment variable is set for many commands, so a command that would refuse the option ignores its variable.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import wraps
from os import environ
from typing import Any, Final

import click

from controlplane.cli.common import EXIT_USAGE, err, fail, settings_of
from controlplane.cli.global_options import HONOURED, Refusal, Rule, Use, decide, is_typed
from controlplane.cli.global_rules import RULES, names_other_cluster

__all__ = ["checked", "command_name", "decision_for"]

_UNDECLARED: Final = Refusal("it has no rule for this option")
#: These options are valid only together with --cert.
_WITH_CERT: Final = ("ca", "key")


def checked(command: click.Command) -> click.Command:
    """Return a copy of a command that checks the global options before it runs. The same holds for its sub-commands."""
    result = copy.copy(command)
    if isinstance(result, click.Group):
        result.commands = {name: checked(inner) for name, inner in result.commands.items()}
    if (callback := command.callback) is not None:

        @wraps(callback)
        def run(*args: Any, **kwargs: Any) -> Any:
            context = click.get_current_context()
            if context.invoked_subcommand is None:
                _check(context)
            return callback(*args, **kwargs)

        result.callback = run
    return result


def command_name(context: click.Context) -> str:
    """Return the words of a command after ``qd``, such as ``snapshot restore``."""
    return "" if context.parent is None else f"{command_name(context.parent)} {context.info_name}".lstrip()


def decision_for(context: click.Context, option: str) -> Use | Refusal:
    """Decide what the command of a context does with a global option."""
    rule: Rule = getattr(RULES.get(command_name(context)), "cert" if option in _WITH_CERT else option, _UNDECLARED)
    return decide(rule, context)


def _check(context: click.Context) -> None:
    """End the command with the usage exit code if it cannot honour a global option."""
    root, command = context.find_root(), f"`qd {command_name(context)}`"
    for option in root.command.params:
        name = option.name or ""
        if not root.params.get(name) or not isinstance(refusal := decision_for(context, name), Refusal):
            continue
        if is_typed(context, name):
            shown = "--ca, --cert and --key" if name in (*_WITH_CERT, "cert") else option.opts[0]
            fail(f"{command} cannot honour {shown}: {refusal.reason}. {refusal.advice}", EXIT_USAGE)
        if refusal.variable == "refuse":
            fail(f"{command} cannot honour {_variable(option)}: {refusal.reason}. {refusal.advice}", EXIT_USAGE)
        if refusal.variable == "warn":
            err.print(f"warning: {command} ignores {_variable(option)}: {refusal.reason}")
    if is_typed(context, "folder") and root.params["endpoints"] and not is_typed(context, "endpoints"):
        _prefer_folder(context)


def _variable(option: click.Parameter) -> str:
    """Return the name of the variable from which an option has its value."""
    names = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
    return next((name for name in names if environ.get(name)), option.opts[0])


def _prefer_folder(context: click.Context) -> None:
    """Let ``--folder`` choose the cluster if ``QD_ENDPOINTS`` names another one."""
    settings = settings_of(context)
    if decision_for(context, "endpoints") is HONOURED and names_other_cluster(settings):
        err.print(f"warning: QD_ENDPOINTS is ignored, because --folder names the cluster in {settings.folder}")
        context.obj = replace(settings, endpoints=(), tls=settings.tls if is_typed(context, "cert") else None)
