"""All commands of ``qd``, by their words."""

from __future__ import annotations

from collections.abc import Iterator

import click

from controlplane.qd.cli.main import cli


def commands(command: click.Command = cli, name: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield every command that can run, also hidden ones and those of lazy groups."""
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield name, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for word in sorted({*command.list_commands(context), *command.commands}):
            inner = command.get_command(context, word)
            assert inner is not None
            yield from commands(inner, f"{name} {word}".strip())


COMMANDS = dict(commands())
