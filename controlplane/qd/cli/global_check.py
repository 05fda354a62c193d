"""Checks the options before the sub-command, such as ``qd -n shop``, before a command runs.

A command honours such a global option or refuses it, unless the option cannot matter to it. ``global_rules`` has the
rules of each command. Without a rule, a command refuses the option, so a new command cannot ignore one by accident.

A variable is set for many commands, so a command that only reads goes on without it. A command that could do harm in
the wrong place refuses the variable too, and also an empty one.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import wraps
from os import environ, pathsep
from typing import Any, Final

import click

from controlplane.qd.cli.global_options import (
    HONOURED,
    IRRELEVANT,
    Refusal,
    Rule,
    Use,
    command_name,
    decide,
    has_own_namespace,
    is_typed,
)
from controlplane.qd.cli.global_rules import RULES, is_reading
from controlplane.qd.cli_common.common import EXIT_USAGE, err, fail, settings_of
from controlplane.qd.cli_common.empty_values import is_empty, refuse_empty
from controlplane.qd.cli_common.folder_endpoints import names_other_cluster

__all__ = ["checked", "decision_for"]

_UNDECLARED: Final = Refusal("it has no rule for this option")
#: These options are valid only together with --cert.
_WITH_CERT: Final = ("ca", "key")


def checked(command: click.Command) -> click.Command:
    """Return a copy of a command that checks its arguments and the global options before it runs. The same holds for
    its sub-commands."""
    result = copy.copy(command)

    def parse_args(ctx: click.Context, args: list[str]) -> list[str]:
        refuse_empty(result, ctx, args)
        return type(result).parse_args(result, ctx, args)

    result.parse_args = parse_args  # type: ignore[method-assign]
    if isinstance(result, click.Group):
        result.commands = {name: checked(inner) for name, inner in result.commands.items()}
    if (callback := command.callback) is not None:

        @wraps(callback)
        def run(*args: Any, **kwargs: Any) -> Any:
            context = click.get_current_context()
            if context.invoked_subcommand is None:
                _check(context)
                kwargs |= context.params
            return callback(*args, **kwargs)

        result.callback = run
    return result


def decision_for(context: click.Context, option: str) -> Use | Refusal:
    """Decide what the command of a context does with a global option."""
    rule: Rule = getattr(RULES.get(command_name(context)), "cert" if option in _WITH_CERT else option, _UNDECLARED)
    return decide(rule, context)


def _check(context: click.Context) -> None:
    """End the command with the usage exit code if it might act in another place than the user means."""
    _check_options(context)
    if not is_reading(context):
        _check_empty_variables(context)
        if context.params.get("all_namespaces") and (is_typed(context, "namespace") or has_own_namespace(context)):
            fail("--all-namespaces cannot be combined with --namespace", EXIT_USAGE)
    _check_endpoints_against_folder(context)
    _check_kubeconfig(context)


def _check_options(context: click.Context) -> None:
    root, command = context.find_root(), f"`qd {command_name(context)}`"
    for option in root.command.params:
        name = option.name or ""
        if not root.params.get(name) or not isinstance(refusal := decision_for(context, name), Refusal):
            continue
        if is_typed(context, name):
            shown = "--ca, --cert and --key" if name in (*_WITH_CERT, "cert") else option.opts[0]
            fail(f"{command} cannot honour {shown}: {refusal.reason}. {refusal.advice}", EXIT_USAGE)
        if refusal.variable == "ignore":
            continue
        variable = next(filter(environ.get, _variables(option)))
        is_overridden = name != "namespace" and (is_typed(context, "folder") or context.params.get("data_dir"))
        if refusal.variable == "refuse" and not (is_reading(context) or is_overridden):
            fail(f"{command} cannot honour {variable}: {refusal.reason}. If you mean that, unset it", EXIT_USAGE)
        err.print(f"warning: {command} ignores {variable}: {refusal.reason}")


def _variables(option: click.Parameter) -> list[str]:
    """Return the names of an option's environment variables."""
    return [option.envvar] if isinstance(option.envvar, str) else list(option.envvar or ())


def _check_empty_variables(context: click.Context) -> None:
    """Refuse a variable that is set but empty, unless something else makes its choice."""
    settings = settings_of(context)
    has_cluster = bool(settings.endpoints or settings.folder or context.params.get("data_dir"))
    has_namespace = is_typed(context, "namespace") or has_own_namespace(context)
    is_chosen = {"endpoints": has_cluster, "folder": has_cluster, "namespace": has_namespace}
    for option in context.find_root().command.params:
        name = option.name or ""
        empty = [variable for variable in _variables(option) if is_empty(environ.get(variable, "unset"))]
        if not empty or is_chosen.get(name, settings.tls is not None):
            continue
        # The rule of an option that chooses a cluster compares its value, which is missing.
        decision = decision_for(context, "namespace" if name == "namespace" else "folder")
        if decision is HONOURED or (isinstance(decision, Refusal) and decision.variable == "refuse"):
            fail(f"{empty[0]} is set, but empty. Give it a value, or unset it", EXIT_USAGE)


def _check_endpoints_against_folder(context: click.Context) -> None:
    """If the endpoints and the folder name different clusters, let the command line win over a variable."""
    settings = settings_of(context)
    if not context.find_root().params["endpoints"] or decision_for(context, "endpoints") is not HONOURED:
        return
    if not names_other_cluster(settings):
        return
    if is_typed(context, "folder") and not is_typed(context, "endpoints"):
        err.print(f"warning: QD_ENDPOINTS is ignored, because --folder names the cluster in {settings.folder}")
        context.obj = replace(settings, endpoints=(), tls=settings.tls if is_typed(context, "cert") else None)
    elif is_typed(context, "folder") == is_typed(context, "endpoints") and context.params.get("kubeconfig") is None:
        both = "--endpoints and --folder" if is_typed(context, "folder") else "QD_ENDPOINTS and QD_FOLDER"
        if not is_reading(context):
            fail(f"{both} name different clusters. Leave out one of them", EXIT_USAGE)
        err.print(f"using the cluster at {','.join(settings.endpoints)}: {both} name different clusters")


def _check_kubeconfig(context: click.Context) -> None:
    """Compare ``KUBECONFIG`` with the cluster of the command, unless the command line chooses that."""
    if not environ.get("KUBECONFIG", "").strip(pathsep) or decision_for(context, "kubeconfig") is IRRELEVANT:
        return
    if is_typed(context, "endpoints") or is_typed(context, "folder") or not settings_of(context).has_own_cluster():
        return
    from controlplane.qd.cli.kubeconfig_check import with_kubeconfig  # a slow import: YAML

    context.obj = with_kubeconfig(context)
    if context.params.get("namespace") and not has_own_namespace(context):  # click has chosen the default already
        context.params["namespace"] = context.obj.default_namespace()
