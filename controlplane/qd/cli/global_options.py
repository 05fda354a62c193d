"""How commands read the options before the sub-command, such as ``qd -n shop``, and the types of their rules."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Literal

import click
from click.core import ParameterSource

from controlplane.qd.cli_common.common import settings_of

__all__ = [
    "HONOURED",
    "IRRELEVANT",
    "CommandRules",
    "Refusal",
    "Rule",
    "Use",
    "command_name",
    "decide",
    "given_namespace",
    "has_own_namespace",
    "is_typed",
]


class Use(Enum):
    """Why a command accepts a global option."""

    HONOURED = auto()
    #: The command does the right thing without reading the option.
    IRRELEVANT = auto()


HONOURED: Final = Use.HONOURED
IRRELEVANT: Final = Use.IRRELEVANT


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a command cannot honour a global option.

    Attributes:
        reason: what the command does, in the form "it saves the whole cluster".
        advice: what the user can do instead.
        variable: what happens if the value comes from an environment variable. A command that only reads warns
            instead of refusing.
    """

    reason: str
    advice: str = "Leave out the option"
    variable: Literal["ignore", "warn", "refuse"] = "refuse"


#: A decision, or a function that decides from the context of the command.
type Rule = Use | Refusal | Callable[[click.Context], Use | Refusal]


@dataclass(frozen=True, slots=True)
class CommandRules:
    """The rules of a command. Each attribute is named after a global option. ``cert`` also covers --ca and --key.

    ``kubeconfig`` is IRRELEVANT if the command can only mean this folder, this machine or its own arguments.
    """

    endpoints: Rule
    folder: Rule
    cert: Rule
    namespace: Rule
    kubeconfig: Rule = HONOURED


def command_name(context: click.Context) -> str:
    """Return the words of a command after ``qd``, such as ``snapshot restore``."""
    return "" if context.parent is None else f"{command_name(context.parent)} {context.info_name}".lstrip()


def is_typed(context: click.Context, option: str) -> bool:
    """Whether a global option is on the command line, and does not come from a variable."""
    return context.find_root().get_parameter_source(option) is ParameterSource.COMMANDLINE


def has_own_namespace(context: click.Context) -> bool:
    """Whether ``--namespace`` is on the command line after the sub-command."""
    return context.get_parameter_source("namespace") is ParameterSource.COMMANDLINE


def given_namespace(context: click.Context) -> str:
    """Return the namespace on the command line, before or after the sub-command, or an empty string.

    This is for commands that otherwise cover all namespaces. ``QD_NAMESPACE`` does not narrow them, so those that
    change anything refuse it.
    """
    before = settings_of(context).namespace if is_typed(context, "namespace") else ""
    return context.params.get("namespace") or before


def decide(rule: Rule, context: click.Context) -> Use | Refusal:
    """Apply a rule to the command of a context."""
    return rule(context) if callable(rule) else rule
