"""The commands in the README, the changelog and the pages under docs/ exist, and so do their options."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import click
import pytest

from chaos.experiment.file import names as experiments
from controlplane.qd.cli.main import cli
from tests.manual import commands
from tests.manual.pages import CODE, PAGES, name_of

#: The programs, by the words that start them.
PROGRAMS: dict[str, click.Command] = {
    "qd": cli,
    **{f"python -m {name}": import_module(module).main for name, module in commands.PROGRAMS.items()},
}
HELP = {"-h", "--help"}


def shown(page: Path) -> Iterator[tuple[str, str]]:
    """The commands in code blocks and code spans of a page, as the program and its arguments."""
    text = page.read_text()
    spans = (span.replace("\n", " ") for span in re.findall(r"`([^`]+)`", CODE.sub("", text)))
    blocks = (line for block in CODE.findall(text) for line in re.sub(r"\\?\n +--", " --", block).splitlines())
    for part in (part for line in (*spans, *blocks) for part in re.split(r"\s{3,}|[#$] | \| ssh \S+ |[#;&<>()]", line)):
        if found := re.match(rf"({'|'.join(PROGRAMS)}) (.+)", part.strip()):
            yield found[1], found[2]


def unknown(command: click.Command, arguments: str) -> Iterator[str]:
    """The options and sub-commands that do not exist."""
    options: dict[str, click.Option] = {}
    is_value = False
    for word in arguments.partition(" -- ")[0].split():  # the rest belongs to another program
        for option in (each for each in command.params if isinstance(each, click.Option)):
            options |= dict.fromkeys((*option.opts, *option.secondary_opts), option)
        name, has_value, _ = word.strip("[]|,.:").partition("=")
        if re.match(r"--?[a-z]", name):
            if name not in options and name not in HELP:
                yield name
            is_value = name in options and not has_value and not options[name].is_flag
        elif is_value:
            is_value = False
        elif isinstance(command, click.Group) and re.fullmatch(r"[a-z][a-z-]*", name):
            context = click.Context(command)
            inner = command.get_command(context, name) if name in command.list_commands(context) else None
            if inner is None:
                yield name
                return
            command = inner


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_the_commands_on_a_page_exist_with_their_options(page: Path) -> None:
    wrong = {
        f"{program} {arguments}": names
        for program, arguments in shown(page)
        if (names := list(unknown(PROGRAMS[program], arguments)))
    }
    assert wrong == {}


def test_commands_are_found_in_the_manual() -> None:
    assert sum(1 for page in PAGES for _ in shown(page)) > 100


def test_a_wrong_option_and_a_wrong_command_are_found() -> None:
    assert list(unknown(cli, "--folder X snapshot save --recipient age1 --receiver age1")) == ["--receiver"]
    assert list(unknown(cli, "snapshot safe --to x")) == ["safe"]


def test_the_experiments_that_the_pages_run_exist() -> None:
    text = "\n".join(page.read_text() for page in PAGES)
    named = set(re.findall(r"qd chaos (?:run|dry-run|describe) ([a-z][a-z-]*)(?=[`\s])", text))
    assert {"leader-kill", "plug-holder", "autoscaling", "disaster"} <= named <= set(experiments())
