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

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol

from chaos.cluster.cluster import TestCluster
from chaos.cluster.undo import JSON, Injection, Undo
from chaos.parameters import Parameter
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand

__all__ = ["Fault", "nodes_only"]


class Fault(Protocol):
    """One kind of fault. Subclasses inherit defaults for a fault that is always possible and needs no separate
    proof."""

    #: The fault's name in experiments.
    name: str
    #: One sentence for ``qd chaos list --faults``.
    doc: str
    #: Selector of the targets when an experiment names none. It is empty if the fault has no targets.
    target: str
    #: Parameters of the fault. ``plan`` reads them with :func:`chaos.parameters.checked`.
    params: Mapping[str, Parameter]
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

    async def check(self, cluster: TestCluster, injection: Injection) -> None:
        """Raise ImpossibleError if the cluster's objects rule out a planned fault. This has no effect on the cluster,
        so a dry run calls it too."""
        return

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


def nodes_only(fault: str, targets: Iterable[str], nodes: Iterable[str]) -> None:
    """Refuse targets that are not nodes. The message lists the nodes."""
    there = list(nodes)
    for name in targets:
        if name not in there:
            raise ConfigError(f"{fault}: {name} is not a node; there are: {', '.join(there)}")
