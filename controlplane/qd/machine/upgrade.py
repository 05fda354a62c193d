"""Plans the upgrade of a cluster, one machine after another: what to do on this machine, and whether it is safe now.

This module only makes decisions, from the status of the replicas and nodes. ``upgrade_steps`` reads the
status and carries out the plan. A build is the result of ``process.version``: the release, and an id
of its code.

The next step depends on what is running, not on a record of earlier steps. So if a command or its machine fails, run
the command again, and it continues where it stopped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from controlplane.base.formats.wording import some_of
from controlplane.base.releases import why_too_old

__all__ = ["MachineState", "UpgradePlan", "UpgradeStep", "describe_missing", "plan", "successor", "to_do", "too_old"]

#: With fewer voting replicas than this, no replica may be unavailable.
_SPARE_FROM: Final = 3
_NAMES_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class MachineState:
    """The state of one machine, as the cluster sees it.

    Attributes:
        replica: the build of its replica. Empty if the replica does not answer, and None if there is no replica.
        agent: the build of its agent, as last reported. None if there is no such node.
        serves: whether the replica is ready. True if there is no replica.
        ready: whether the node is ready. True if there is no node.
        votes: whether the replica votes, and is not a learner.
        applied: index of the last log entry that the replica has applied.
    """

    name: str
    replica: str | None = None
    agent: str | None = None
    serves: bool = True
    ready: bool = True
    leads: bool = False
    votes: bool = True
    applied: int = 0

    def is_new(self, build: str) -> bool:
        """Whether the replica and the agent both run this build."""
        return {self.replica, self.agent} <= {None, build}


class UpgradeStep(Enum):
    """The steps of an upgrade on one machine, in this order. The values are shown to users."""

    TRY = "check that the programs of the new release start"
    SNAPSHOT = "save a snapshot of the state before the upgrade"
    HAND_OVER = "move leadership to another replica"
    REPLACE = "replace the old replica, then the old agent; the pods continue to run"
    WAIT = "wait until the replica has caught up, and the node and its pods are Ready again"


@dataclass(frozen=True, slots=True)
class UpgradePlan:
    """The steps to carry out, unless there are refusals. ``warnings`` describe the effects of the steps."""

    steps: tuple[UpgradeStep, ...] = ()
    refusals: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def plan(
    here: str, build: str, parts: Sequence[MachineState], problems: Sequence[str], unready: Sequence[str] = ()
) -> UpgradePlan:
    """Plan how this machine, which has a replica, gets the build.

    Args:
        problems: the problems of ``qd status`` that make the restart of a replica unsafe.
        unready: see :func:`describe_missing`. Needed if an earlier run has started to replace the replica.
    """
    own = next((part for part in parts if part.name == here), None)
    if own is None:
        return UpgradePlan(refusals=(f"no control-plane replica at {here} answers: see `qd status`",))
    if own.replica == build:
        # This replica has been replaced already. The state of the other machines does not matter for the remaining
        # steps.
        return UpgradePlan((UpgradeStep.WAIT,) if describe_missing(own, build, problems, unready) else ())
    voters = [part for part in parts if part.replica is not None and part.votes]
    steps = [UpgradeStep.TRY, UpgradeStep.SNAPSHOT, *([UpgradeStep.HAND_OVER] if own.leads and len(voters) > 1 else [])]
    warnings = []
    if own.votes and len(voters) < _SPARE_FROM:
        warnings.append(
            f"the cluster has only {'one voting replica' if len(voters) == 1 else 'two voting replicas'}, so there "
            "is no majority without this one: writes wait until it is back"
        )
    return UpgradePlan(
        (*steps, UpgradeStep.REPLACE, UpgradeStep.WAIT), tuple(_refusals(own, build, parts, problems)), tuple(warnings)
    )


def _refusals(own: MachineState, build: str, parts: Sequence[MachineState], problems: Sequence[str]) -> Iterable[str]:
    yield from too_old(parts)
    if _release(own.replica or "") > _release(build):
        yield (
            f"{own.name} runs {own.replica}. The older {build} cannot read its files in every case. To go back, "
            "follow the steps of a downgrade in docs/operating/upgrading.md"
        )
    for part in parts:
        if part.replica == "":
            yield f"replica {part.name} does not answer: start it first"
        elif not part.serves:
            yield f"replica {part.name} does not serve yet: wait for it, or see its log"
        elif part is not own and build in (part.replica, part.agent) and not part.ready:
            yield (
                f"node {part.name} runs {build}, but is not Ready: find the reason first (qd describe node {part.name})"
            )
    yield from problems


def too_old(parts: Sequence[MachineState]) -> list[str]:
    """Return a refusal if any replica or agent must not run beside this release. Waiting does not lift it."""
    old: dict[str, str] = {}
    for part in parts:
        if why := why_too_old(part.name, part.replica or "") or why_too_old(part.name, part.agent or ""):
            old[part.name] = why
    if not old:
        return []
    first, *others = old
    if not others:
        return [old[first]]
    return [old[first], f"also too old: {some_of(others, _NAMES_MAX)}"]


def _release(build: str) -> tuple[int, ...]:
    """Convert ``0.10.1+3f2a…`` to (0, 10, 1), for comparisons. Builds on the way to a release count as that release."""
    found = re.match(r"\d+(\.\d+)*", build)
    return tuple(map(int, found[0].split("."))) if found else ()


def describe_missing(own: MachineState, build: str, problems: Sequence[str], unready: Sequence[str]) -> str:
    """Describe what is still missing after a machine has been upgraded. Empty if the upgrade is complete.

    Args:
        unready: pods on the machine that were Ready before the upgrade, and are not Ready now.
    """
    if own.replica is not None and own.replica != build:
        return f"its replica runs {own.replica}" if own.replica else "its replica does not answer yet"
    if not own.serves:
        return "its replica does not serve yet"
    if own.agent is not None and own.agent != build:
        return f"its agent runs {own.agent}"
    if not own.ready:
        return "its node is not Ready"
    if unready:
        return f"not Ready again: {some_of(unready, 5)}"
    return problems[0] if problems else ""


def successor(here: str, build: str, parts: Sequence[MachineState]) -> str | None:
    """Choose the replica that leads while this machine's replica is replaced. Return None if no replica can lead.
    Replicas with the old build are preferred, because an old follower cannot read the snapshots of a new leader."""
    others = [part for part in parts if part.name != here and part.replica and part.serves and part.votes]
    old = [part for part in others if part.replica != build]
    chosen = max(old or others, key=lambda part: (part.applied, part.name), default=None)
    return chosen.name if chosen is not None else None


def to_do(build: str, parts: Sequence[MachineState]) -> list[str]:
    """Return the machines without the build, in the order in which to upgrade them. The leader comes after the other
    replicas, and machines without a replica come last."""
    left = [part for part in parts if not part.is_new(build)]
    return [part.name for part in sorted(left, key=lambda part: (part.replica is None, part.leads))]
