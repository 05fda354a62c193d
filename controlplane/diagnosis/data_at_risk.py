"""The one figure for the writes that a disaster would lose now. Replicas measure it, and this module describes it."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from controlplane.base.timing.witnessed_time import is_future, known_ms
from controlplane.kube.backups import BackupStatus, PlaceStorage
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse

__all__ = ["BEHIND_S", "DATA_DIRECTORIES", "MACHINES", "NOTHING", "DataAtRisk", "risk_of"]

#: The losses that a copy survives: a remote location of ``qd backup enable``, any other copy, and no copy.
MACHINES: Final = "machines"
DATA_DIRECTORIES: Final = "data_directories"
NOTHING: Final = "nothing"
#: A copy of the objects that is further behind is a problem.
BEHIND_S: Final = 60.0


def risk_of(status: BackupStatus, lag_s: float, now_ms: int) -> operator_pb2.DataAtRisk:
    """Return what the location of ``qd backup enable`` lacks. A copy that has failed its trial proves no bound.

    Args:
        lag_s: the lag of this replica's archive. If it is infinite, the last report applies. So a failing location
            stays visible after an election or a restart.
    """
    survives = MACHINES if status.place_storage == PlaceStorage.REMOTE else DATA_DIRECTORIES
    risk = operator_pb2.DataAtRisk(
        survives=survives, objects_seconds=lag_s, backup_storage=status.place_storage or "unknown"
    )
    # Older reports and trials may describe another location.
    enabled_ms = known_ms(status.plan.since_ms, now_ms)
    damaged = {part for part, trial in status.trials.items() if trial.found_damage and trial.ended_ms >= enabled_ms}
    if "objects" in damaged:
        risk.objects_seconds = math.inf
    elif math.isinf(lag_s) and known_ms(status.objects.point_ms, now_ms) > status.plan.since_ms:
        risk.objects_seconds = max(0, now_ms - status.objects.point_ms) / 1000
    since_ms = status.volumes.waiting_since_ms
    if status.volumes.has_unknown_point or is_future(since_ms, now_ms) or (since_ms and "volumes" in damaged):
        risk.volumes_unknown = True
    elif since_ms:
        risk.volumes_seconds = max(0, now_ms - since_ms) / 1000
    return risk


@dataclass(frozen=True, slots=True)
class DataAtRisk:
    """Upper bounds for the age of the oldest write that the safest copy lacks.

    Attributes:
        survives: the loss that the copy survives.
        objects_seconds: None if there is no copy, or its end is unknown.
        volumes_seconds: None if no volume is backed up, or if ``volumes_unknown`` is set.
        backup_storage: what holds the location of ``qd backup enable``. Empty for other copies.
    """

    survives: str
    objects_seconds: float | None
    volumes_seconds: float | None
    volumes_unknown: bool = False
    backup_storage: str = ""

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
            risk.volumes_unknown,
            risk.backup_storage,
        )

    def __str__(self) -> str:
        if self.survives == NOTHING:
            return "nothing copies new writes, so losing the store would lose all changes since your last snapshot"
        period = "an unknown period" if self.objects_seconds is None else f"the last {_at_most(self.objects_seconds)}"
        loss = f"{period} of changes to objects"
        if self.volumes_unknown:
            loss += ", and an unknown period of changes to volumes"
        elif self.volumes_seconds is not None:
            loss += f", and {_at_most(self.volumes_seconds)} of changes to volumes"
        if self.survives == MACHINES:
            return f"losing all machines now would lose {loss}"
        if self.backup_storage == PlaceStorage.OWN:
            return (
                "the backups are on a replica's own disk, so losing the machines would lose everything; losing only "
                f"the cluster's data would lose {loss}"
            )
        if self.backup_storage:
            return f"if the backup location outlives the machines, losing them all would lose {loss}"
        return f"losing the data of all replicas now would lose {loss}, if the archive survives"


def _at_most(seconds: float) -> str:
    """Format a duration, rounded up."""
    for unit_s, unit in ((3_600, "h"), (60, "min"), (1, "s")):
        if seconds >= 10 * unit_s:
            return f"{math.ceil(seconds / unit_s)} {unit}"
    return f"{math.ceil(10 * seconds) / 10} s"
