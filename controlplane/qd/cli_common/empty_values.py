"""Refuses empty arguments, which usually come from a shell variable that is not set.

A command would take an empty name, namespace or selector for "all", and an empty path for the current folder.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import click

__all__ = ["is_empty", "refuse_empty"]

#: The command line of another program may have empty words, and an empty credential of etcd removes the saved one.
_MAY_BE_EMPTY: Final = frozenset({"command", "store_user", "store_ca", "store_cert", "store_key"})


def is_empty(value: str) -> bool:
    """Whether a value has only blanks and commas, as ``"$A,$B"`` has without these variables."""
    return not value.replace(",", "").strip()


def refuse_empty(command: click.Command, context: click.Context, words: Sequence[str]) -> None:
    """Raise a usage error if an argument or option of a command is empty. This reads the words before click converts
    them, because an empty path becomes ``.``."""
    if context.resilient_parsing:
        return
    values = command.make_parser(context).parse_args(list(words))[0]
    for parameter in command.params:
        value = values.get(parameter.name or "")
        texts = value if isinstance(value, list | tuple) else [value]
        if parameter.name not in _MAY_BE_EMPTY and any(isinstance(text, str) and is_empty(text) for text in texts):
            raise click.BadParameter("it is empty. Give a value, or leave it out", context, parameter)
