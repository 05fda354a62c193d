"""The one figure for the writes that a disaster would lose now. Replicas measure it, and this module describes it."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse

__all__ = ["BEHIND_S", "DATA_DIRECTORIES", "MACHINES", "NOTHING", "DataAtRisk"]

#: The losses that a copy survives: that of ``qd backup enable``, that of ``--archive``, and no copy.
MACHINES: Final = "machines"
DATA_DIRECTORIES: Final = "data_directories"
NOTHING: Final = "nothing"
#: A copy of the objects that is further behind is a problem.
BEHIND_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class DataAtRisk:
    """Upper bounds for the age of the oldest write that the safest copy lacks.

    Attributes:
        survives: the loss that the copy survives.
        objects_seconds: None if there is no copy, or its end is unknown.
        volumes_seconds: None if no volume is backed up.
    """

    survives: str
    objects_seconds: float | None
    volumes_seconds: float | None

    @classmethod
    def of(cls, statuses: Iterable[StatusResponse], leader: str | None) -> Self | None:
        """Return the leader's figure, or without a leader the lowest bound. None: no such status has the figure."""
        risks = [one.data_at_risk for one in statuses if one.HasField("data_at_risk") and leader in (one.name, None)]
        if not risks:
            return None
        risk = min(risks, key=lambda one: one.objects_seconds)
        return cls(
            risk.survives,
            risk.objects_seconds if math.isfinite(risk.objects_seconds) else None,
            risk.volumes_seconds if risk.HasField("volumes_seconds") else None,
        )

    def __str__(self) -> str:
        if self.survives == NOTHING:
            return "nothing copies new writes, so losing the store would lose all changes since your last snapshot"
        period = "an unknown period" if self.objects_seconds is None else f"the last {_at_most(self.objects_seconds)}"
        loss = f"{period} of changes to objects"
        if self.volumes_seconds is not None:
            loss += f", and {_at_most(self.volumes_seconds)} of changes to volumes"
        if self.survives == MACHINES:
            return f"losing all machines now would lose {loss}"
        return f"losing the data of all replicas now would lose {loss}, if the archive survives"


def _at_most(seconds: float) -> str:
    """Format a duration, rounded up."""
    for unit_s, unit in ((3_600, "h"), (60, "min"), (1, "s")):
        if seconds >= 10 * unit_s:
            return f"{math.ceil(seconds / unit_s)} {unit}"
    return f"{math.ceil(10 * seconds) / 10} s"
