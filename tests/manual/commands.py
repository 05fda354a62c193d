"""The pages about the commands of ``qd`` and the flags of the other programs, from their help texts."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from importlib import import_module

import click

from controlplane.qd.cli.main import cli
from tests.manual.markdown import code, prose, table

#: The programs that users start with ``python -m``, and the modules of their commands.
PROGRAMS = {
    "controlplane": "controlplane.__main__",
    "node": "node.__main__",
    "controlplane.manager": "controlplane.manager.__main__",
    "controlplane.cloud": "controlplane.cloud.__main__",
    "node.edge": "node.edge",
    "node.kubelet_network": "node.kubelet_network",
}


def commands_page() -> Iterator[str]:
    yield "# Commands"
    yield "This page lists every command of `qd`. `qd COMMAND --help` prints the same text."
    # A command keeps the help option of its first context, so that context needs the real settings.
    context = click.Context(cli, info_name="qd", **cli.context_settings)
    yield table(
        ("command", "purpose"),
        ((f"[`qd {name}`](#qd-{name})", prose(one.get_short_help_str(200))) for name, one in _subcommands(context)),
    )
    yield from _sections(context)


def flags_page() -> Iterator[str]:
    yield "# Flags of control-plane replicas and agents"
    yield (
        "`qd server` and `qd join` start a replica (`python -m controlplane`) and an agent (`python -m node`). Pass "
        "flags to them with `--replica-arg=FLAG` and `--node-arg=FLAG`, or "
        "[start the programs yourself](../operating/manual-setup.md)."
    )
    for program, module in PROGRAMS.items():
        main = import_module(module).main
        yield from _sections(click.Context(main, info_name=f"python -m {program}", **main.context_settings))


def _subcommands(context: click.Context) -> Iterator[tuple[str, click.Command]]:
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None and not command.hidden:
                yield name, command


def _sections(context: click.Context) -> Iterator[str]:
    """Yield the section of a command, and the sections of its subcommands."""
    command = context.command
    is_nested = context.parent is not None and context.parent.parent is not None
    names = [context.info_name or ""]
    parent = context.parent
    while parent is not None:
        names.insert(0, parent.info_name or "")
        parent = parent.parent
    yield f"{'###' if is_nested else '##'} {' '.join(names)}"
    yield f"Usage: `{' '.join((*names, *command.collect_usage_pieces(context)))}`"
    for text in filter(None, (command.help, command.epilog)):
        for paragraph in inspect.cleandoc(text).partition("\f")[0].split("\n\n"):
            is_verbatim = paragraph.startswith("\b")
            yield "```" + paragraph.removeprefix("\b") + "\n```" if is_verbatim else prose(paragraph)
    options = [one for one in command.params if isinstance(one, click.Option) and not one.hidden]
    if options:
        yield table(("option", "default", "meaning"), (_option_row(one, context) for one in options))
    for name, subcommand in _subcommands(context):
        yield from _sections(click.Context(subcommand, parent=context, info_name=name, **subcommand.context_settings))


def _option_row(option: click.Option, context: click.Context) -> tuple[str, str, str]:
    value = "" if option.is_flag or option.count else f" {option.make_metavar(context)}"
    names = code(option.opts[0] + value, *option.opts[1:], *option.secondary_opts)
    variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
    meaning = prose(option.help or "") + (f" Variable: {code(*variables)}." if variables else "")
    return names, "required" if option.required else code(_default(option)), meaning.strip()


def _default(option: click.Option) -> str:
    """Return the default as users would type it. Defaults that are computed on the user's machine are left out."""
    default = option.default
    if isinstance(option.show_default, str):
        return option.show_default
    if option.is_flag:
        return option.opts[0] if option.secondary_opts and default is True else ""
    if isinstance(default, list | tuple):
        return ",".join(map(str, default))
    return str(default) if isinstance(default, str | int | float) else ""
