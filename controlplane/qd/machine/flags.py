"""Reads and changes the lists of flags that a machine saves for its replica and its agent.

A flag is written as ``--name=value``, as ``--name`` followed by its value, or as ``--name`` alone. A new flag replaces
only the saved one that sets the same thing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from controlplane.base.errors import ConfigError

__all__ = ["REPEATABLE", "merge_flags", "names_of", "only_flags", "remove_flags"]

#: Each occurrence of these flags is a setting of its own, such as one label.
REPEATABLE: Final = frozenset({"--label", "--taint", "--dial"})
#: The pairs of opposite flags that are not spelled ``--name`` and ``--no-name``.
_OPPOSITES: Final = {"--stop-pods": "--leave-pods"}


def merge_flags(saved: Sequence[str], given: Sequence[str]) -> tuple[str, ...]:
    """Return the saved flags with the given ones. Raises ConfigError if a value has no flag before it."""
    new = _joined(given)
    if not all(flag.startswith("--") for flag in new):
        raise ConfigError("--replica-arg and --node-arg need a flag with its dashes, as in --node-arg=--label=a=b")
    before = {_setting(flag): flag for flag in _joined(saved)}
    after = before | {_setting(flag): flag for flag in new}
    return tuple(saved if after == before else after.values())


def remove_flags(saved: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    """Return the saved flags without the named ones. ``--label`` names all labels, and ``--label=rack`` names one."""
    named = [_setting(name) for name in _joined(names)]
    flags = _joined(saved)
    kept = [flag for flag in flags if not any(_setting(flag)[: len(name)] == name for name in named)]
    return tuple(saved if kept == flags else kept)


def names_of(arguments: Sequence[str]) -> list[str]:
    return [flag.partition("=")[0] for flag in _joined(arguments)]


def only_flags(arguments: Sequence[str], is_wanted: Callable[[str], bool]) -> tuple[str, ...]:
    """Return the last flag of each setting whose name is wanted."""
    wanted = (flag for flag in _joined(arguments) if is_wanted(flag.partition("=")[0]))
    return tuple({_setting(flag): flag for flag in wanted}.values())


def _joined(arguments: Sequence[str]) -> list[str]:
    """Return one argument for each flag, with its value after ``=``."""
    flags: list[str] = []
    for argument in arguments:
        if flags and flags[-1].startswith("--") and "=" not in flags[-1] and not argument.startswith("--"):
            flags[-1] += f"={argument}"
        else:
            flags.append(argument)
    return flags


def _setting(flag: str) -> tuple[str, ...]:
    """Return what a flag sets: its name, then the key of a label, peer or taint, then the effect of a taint."""
    name, _, value = flag.partition("=")
    name = "--" + name.removeprefix("--").removeprefix("no-")
    if name not in REPEATABLE or not value:
        return (_OPPOSITES.get(name, name),)
    if name != "--taint":
        return name, value.partition("=")[0]
    return name, re.split("[=:]", value)[0], *value.split(":")[1:]
