"""The answer of a forecast. ``qd forecast -o json`` prints these fields."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from controlplane.base.formats.wording import some_of

__all__ = ["Effect", "Forecast", "PlaceForecast", "Severity", "some"]

_NAMES_MAX: Final = 3


class Severity(StrEnum):
    """How long an effect lasts. The worst comes first."""

    #: Until the machine returns, or a user acts.
    LASTING = "lasting"
    #: The cluster repairs it.
    TEMPORARY = "temporary"
    #: The finding is only information.
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class Effect:
    """One finding about a fault.

    Attributes:
        kind: a fixed word for scripts, such as ``no-endpoint``.
        objects: the affected Services, pods, claims or budgets as ``namespace/name``, or webhooks or replicas.
    """

    kind: str
    severity: Severity
    objects: tuple[str, ...]
    message: str

    @property
    def identity(self) -> tuple[str, ...]:
        """Equal for the same finding of two faults. The scheduler's reason differs only in the state of lost nodes."""
        return self.objects if self.kind == "no-room" else (self.message,)


@dataclass(frozen=True, slots=True)
class PlaceForecast:
    """The findings for one machine or zone.

    Attributes:
        kind: ``node``, ``replica`` (a machine without a node) or ``zone``.
    """

    name: str
    kind: str
    nodes: tuple[str, ...]
    replicas: tuple[str, ...]
    failure: tuple[Effect, ...]
    drain: tuple[Effect, ...]

    def merged(self) -> list[tuple[str, Effect]]:
        """Each finding once, the worst first, with its fault: ``failure``, ``drain`` or ``both``."""
        failure, drain = ({one.identity: one for one in effects} for effects in (self.failure, self.drain))
        found = [("both", drain[key]) if key in drain else ("failure", one) for key, one in failure.items()]
        found += [("drain", one) for key, one in drain.items() if key not in failure]
        return sorted(found, key=lambda pair: list(Severity).index(pair[1].severity))


@dataclass(frozen=True, slots=True)
class Forecast:
    """The findings for machines and zones.

    Attributes:
        unread: what could not be read. If there is an entry, findings may be missing.
        notes: facts about the whole cluster, and what no permission would reveal.
    """

    places: tuple[PlaceForecast, ...]
    unread: tuple[str, ...]
    notes: tuple[str, ...]


def some(names: Sequence[str], most: int = _NAMES_MAX) -> str:
    """Call ``some_of`` with the usual limit of a forecast."""
    return some_of(names, most)
