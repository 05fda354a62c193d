"""The interface between the runner, which decides when to inject a fault, and each kind of fault.

A fault is first *planned*: its targets and parameters become an :class:`Injection`, a value that names the victims and
the steps that undo the fault. Planning has no effect on the cluster. The runner writes the injection to disk
(``chaos.cluster.undo``) and only then *injects* the fault. *Undoing* needs nothing but the :class:`Undo`, so another
process can do it after the runner was killed.

Invariants: ``plan`` is a pure function of the observed cluster, the parameters and the random source, so the same seed
gives the same choices. ``undo`` can be repeated and can find nothing to do. A fault that cannot be injected here raises
ImpossibleError or is reported by ``missing``; it is never skipped silently.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol

from chaos.cluster.cluster import TestCluster
from chaos.cluster.undo import JSON, Injection, Undo
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand

__all__ = ["Fault", "integer", "known", "nodes_only", "number", "word"]


class Fault(Protocol):
    """One kind of fault. Subclasses inherit defaults for a fault that is always possible and needs no separate
    proof."""

    #: The fault's name in experiments.
    name: str
    #: One sentence for ``qd chaos list --faults``.
    doc: str
    #: Selector of the targets when an experiment names none. It is empty if the fault has no targets.
    target: str
    #: Parameters of the fault, each with a description.
    params: Mapping[str, str]
    #: The fault kills containers of its victims. Their restarts are expected and counted.
    kills_containers: bool = False
    #: Pods that may disappear when the fault is undone: none, its victims, or some that cannot be named in advance.
    pods_leave: Literal["none", "victims", "some"] = "none"
    #: The fault only sets the scene for another one, so an incident does not begin with it.
    prepares: bool = False
    #: The fault takes whole machines away, so clients that depend on a victim do not count.
    takes_away: bool = False

    def missing(self, cluster: TestCluster) -> str | None:
        """Return the reason why the fault cannot be injected on this cluster (no root, no namespaces), or None if it
        can."""
        return None

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        """Choose the victims and the undo steps, without any effect on the cluster.

        Raises:
            ConfigError: a parameter or a target does not fit; the message names it.
        """
        ...

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Inject the fault and return facts about it.

        Raises:
            FaultError: the machine refused.
        """
        ...

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Return evidence that the fault had an effect; ``{"bit": False}`` means it had none. Called before the fault
        is undone."""
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """Undo one step of the fault. This can be repeated.

        Raises:
            FaultError: the step could not be undone; it stays on the undo list.
        """
        ...


# -- parameters --------------------------------------------------------------------------------------------------------
# These functions read a parameter and check its range. Their errors name the fault and the parameter.


def known(fault: str, params: Mapping[str, JSON], allowed: Iterable[str]) -> None:
    """Refuse parameters that the fault does not have. The message suggests the most similar name."""
    names = sorted(allowed)
    for name in params:
        if name not in names:
            near = difflib.get_close_matches(name, names, n=1)
            hint = f"; did you mean {near[0]!r}?" if near else f"; it has the parameters {', '.join(names) or 'none'}"
            raise ConfigError(f"{fault}: unknown parameter {name!r}{hint}")


def nodes_only(fault: str, targets: Iterable[str], nodes: Iterable[str]) -> None:
    """Refuse targets that are not nodes. The message lists the nodes."""
    there = list(nodes)
    for name in targets:
        if name not in there:
            raise ConfigError(f"{fault}: {name} is not a node; there are: {', '.join(there)}")


def number(fault: str, params: Mapping[str, JSON], name: str, default: float, low: float, high: float) -> float:
    """Read a number in [low, high]."""
    value = params.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int | float) or not low <= value <= high:
        raise ConfigError(f"{fault}: {name} is {value!r}: must be a number from {low:g} to {high:g}")
    return float(value)


def integer(fault: str, params: Mapping[str, JSON], name: str, default: int, low: int, high: int) -> int:
    """Read a whole number in [low, high]."""
    value = params.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise ConfigError(f"{fault}: {name} is {value!r}: must be a whole number from {low} to {high}")
    return value


def word(fault: str, params: Mapping[str, JSON], name: str, default: str, among: Iterable[str]) -> str:
    """Read a parameter that must be one of the given words."""
    value, words = params.get(name, default), list(among)
    if value not in words:
        raise ConfigError(f"{fault}: {name} is {value!r}: must be one of {', '.join(words)}")
    return str(value)
