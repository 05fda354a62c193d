"""Shell completion: suggests files, and names from the cluster, its folder or this program.

Completion cannot show errors and must be fast. Without an answer in time, it suggests nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem

from controlplane.base.errors import QuarterdeckError
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node
from controlplane.qd.cli_common.common import CliSettings

__all__ = ["SuggestedText", "add_completion", "namespaces", "object_names"]

_WAIT_S = 2.0
_NAMES_MAX = 500

#: Returns names, given a click context whose callbacks have not run.
_Finder = Callable[[click.Context], Iterable[str]]


def settings_at(context: click.Context) -> CliSettings:
    """Return the settings from the options before the sub-command."""
    root = context.find_root()
    return CliSettings.said(root.obj, **root.params)


def object_names(context: click.Context, info: KindInfo) -> list[str]:
    """Return the names of a kind's objects, in the namespace that the command line specifies so far."""

    async def ask() -> list[str]:
        settings = settings_at(context)
        # The default of the sub-command's own option does not yet include a namespace that was given before the
        # sub-command.
        is_said = context.get_parameter_source("namespace") is ParameterSource.COMMANDLINE
        namespace = (context.params.get("namespace") if is_said else settings.default_namespace()) or "default"
        async with settings.connected() as client:
            found = await client.list(info.message, namespace=namespace if info.namespaced else "", limit=_NAMES_MAX)
            return [item.metadata.name for item in found.items]

    return _quickly(ask())


def namespaces(context: click.Context) -> list[str]:
    """Return the names of all namespaces."""
    return object_names(context, info_of(Namespace))


def _nodes(context: click.Context) -> Iterable[str]:
    return object_names(context, info_of(Node))


def _replicas(context: click.Context) -> Iterable[str]:
    async def ask() -> list[str]:
        from controlplane.qd.cli_common.cluster_status import gather

        return [replica.name for replica in (await gather(settings_at(context))).replicas]

    return _quickly(ask())


def _processes(context: click.Context) -> Iterable[str]:
    async def ask() -> list[str]:
        return settings_at(context).local().names

    return _quickly(ask())


def _quickly(work: Coroutine[Any, Any, list[str]]) -> list[str]:
    async def ask() -> list[str]:
        async with asyncio.timeout(_WAIT_S):
            return await work

    try:
        return asyncio.run(ask())
    except QuarterdeckError, click.UsageError, TimeoutError:
        return []


#: The suggestions for an argument, by its name in the help text. None suggests files.
_OFFERS: dict[str, _Finder | None] = {
    "NAME|ID": _replicas,
    "REPLICA": _replicas,
    "NODE": _nodes,
    "PROCESS": _processes,
    "SOURCE": None,
    "OTHER": None,
    "PATH|URL": None,
}


def add_completion(command: click.Command) -> None:
    """Add completion to the plain arguments of a command and its sub-commands, according to their names in the help
    text."""
    for param in command.params:
        if isinstance(param, click.Argument) and param.type is click.STRING:
            called = (param.metavar or param.name or "").upper().strip("[].")
            if called in _OFFERS:
                param.type = SuggestedText(_OFFERS[called], files=_OFFERS[called] is None)
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            add_completion(inner)


class SuggestedText(click.ParamType[str]):
    """The type of an argument that accepts any text, and for which the shell suggests names, files or both."""

    name = "text"

    def __init__(self, finder: _Finder | None, *, files: bool) -> None:
        self._finder = finder
        self._files = files

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Return the suggestions. A file entry comes first, so that the shell suggests files if no name matches."""
        found = [CompletionItem(incomplete, type="file")] if self._files else []
        names = self._finder(ctx) if self._finder is not None else ()
        return found + [CompletionItem(name) for name in names if name.startswith(incomplete)]
