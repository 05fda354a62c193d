"""A click group that imports a sub-command only when it is used, because the imports are slow (grpc, protobuf, rich).

Unlike click, it also accepts switches with a value, such as ``--wait=false``, as kubectl does.
"""

from __future__ import annotations

import difflib
import importlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import click

from controlplane.base.host.system import exit_unless_linux, is_linux
from controlplane.qd.cli_common.empty_values import refuse_empty

__all__ = ["LazyGroup"]


class LazyGroup(click.Group):
    """A group of commands.

    Args:
        table: maps each command's name to its module, its attribute there, and one line of help.
        hints: maps names of missing commands to advice on what to use instead.
        linux_only: the commands that other systems refuse, and never import.
        sections: maps each heading of the help to the names of its commands. Other commands come last.
    """

    def __init__(
        self,
        *args: Any,
        table: Mapping[str, tuple[str, str, str]],
        hints: Mapping[str, str] | None = None,
        linux_only: Collection[str] = (),
        sections: Mapping[str, Collection[str]] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._table = table
        self._hints = hints or {}
        self._linux_only = linux_only
        self._sections = sections or {}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the global options, and refuse empty ones."""
        refuse_empty(self, ctx, args)
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names in the table's order."""
        return list(self._table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command. For an unknown name, fail with a usage error that suggests the most similar
        name."""
        if cmd_name not in self._table:
            near = difflib.get_close_matches(cmd_name, self._table, n=1)
            guess = f"Did you mean {near[0]!r}?" if near else f"`{ctx.command_path} --help` lists them."
            hint = self._hints.get(cmd_name, guess)
            ctx.fail(f"No such command {cmd_name!r}. {hint}")
        module, attribute, summary = self._table[cmd_name]
        if cmd_name in self._linux_only and not is_linux():
            return click.Command(cmd_name, help=summary)  # for shell completion; resolve_command refuses to run it
        command: click.Command = getattr(importlib.import_module(module), attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command with the check of the global options, and its arguments in the form that click accepts."""
        name, command, rest = super().resolve_command(ctx, args)
        if name in self._linux_only and not ctx.resilient_parsing:
            exit_unless_linux(f"{ctx.command_path} {name}")
        if ctx.resilient_parsing and command is not None:  # the shell is completing a word
            from controlplane.qd.cli_common.candidates import add_completion

            add_completion(command)
        elif command is not None:
            from controlplane.qd.cli.global_check import checked  # a slow import: grpc

            command = checked(command)
        return name, command, rest if command is None else _plain_switches(command, rest)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands before the options, which few users need."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help lines of the table, so that showing the help imports no command."""
        others = [name for name in self._table if all(name not in names for names in self._sections.values())]
        width = max(map(len, self._table))
        for heading, names in {**self._sections, "Other commands" if self._sections else "Commands": others}.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self._table[name][2]) for name in names])


def _plain_switches(command: click.Command, words: list[str]) -> list[str]:
    """Replace ``--wait=true`` by ``--wait``, and ``--wait=false`` by ``--no-wait``. If there is no ``--no-wait``,
    remove the option."""
    off = {name: option.secondary_opts for option in _switches(command) for name in option.opts}
    found: list[str] = []
    for number, word in enumerate(words):
        if word == "--":
            return found + words[number:]
        name, separator, value = word.partition("=")
        if name == "--dry-run":  # kubectl's values
            value = {"client": "true", "server": "true", "none": "false"}.get(value, value)
        if not separator or name not in off or value.lower() not in ("true", "false"):
            found.append(word)
        elif value.lower() == "true":
            found.append(name)
        else:
            found += off[name][:1]
    return found


def _switches(command: click.Command) -> Iterator[click.Option]:
    yield from (one for one in command.params if isinstance(one, click.Option) and one.is_flag)
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            yield from _switches(inner)
