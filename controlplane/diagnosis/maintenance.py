"""The records of running and unfinished maintenance, and their findings. ``maintenance_lock`` writes them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Self

from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.backups import JsonRecord, moment_text
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import RangeResponse

__all__ = ["LOCK_KEY", "LOCK_TTL_S", "MaintenanceKind", "MaintenanceRecord", "MaintenanceState"]

#: The key of the lock. It is also the prefix of the records of unfinished work.
LOCK_KEY: Final = b"/quarterdeck/upgrade"
#: Longer than the cluster is without a leader during an election.
LOCK_TTL_S: Final = 60


class MaintenanceKind(StrEnum):
    UPGRADE = "upgrade"
    ROTATION = "rotation"
    MOVE = "move"
    RESTORE = "restore"
    REMOVAL = "removal"
    RESTART = "restart"


@dataclass(frozen=True, slots=True)
class MaintenanceRecord(JsonRecord):
    """One run of a maintenance command.

    Attributes:
        subject: the machines that are upgraded, removed or restarted.
        command: the command line that continues the work, on ``continued_on`` or else on ``host``.
        options: the options that a later run takes over, as JSON.
        process: see ``local.procfs.own_process``.
        cluster: the cluster's id. A cluster that was created from a snapshot ignores the records in it.
    """

    id: str = ""
    kind: str = ""
    subject: str = ""
    command: str = ""
    options: dict[str, str] = field(default_factory=dict)
    user: str = ""
    host: str = ""
    continued_on: str = ""
    step: str = ""
    since_ms: int = 0
    process: str = ""
    cluster: int = 0

    @property
    def key(self) -> bytes:
        """The key of this record while its work is unfinished."""
        return LOCK_KEY + f"/unfinished/{self.kind}/{self.subject}".encode()

    @property
    def machines(self) -> list[str]:
        return self.subject.split(", ")

    @property
    def owner(self) -> str:
        return f"{self.user}@{self.host}"

    @property
    def title(self) -> str:
        return f"the {self.kind} of {self.subject}" if self.subject else f"the {self.kind}"

    @property
    def remedy(self) -> str:
        return f"on {self.continued_on or self.host}, run `{self.command}`"

    def __str__(self) -> str:
        if not self.id:
            return "an unknown program holds the lock for maintenance"
        return f"{self.owner} began {self.title} at {moment_text(self.since_ms)}, and reached the step: {self.step}"


@dataclass(frozen=True, slots=True)
class MaintenanceState:
    """The holder of the lock, and the work that has begun and not ended. ``stored`` is the lock's key."""

    holder: MaintenanceRecord | None = None
    unfinished: tuple[MaintenanceRecord, ...] = ()
    stored: KeyValue | None = None
    cluster: int = 0

    @classmethod
    def of(cls, answer: RangeResponse) -> Self:
        """Parse all keys with the prefix :data:`LOCK_KEY`. Any user of the etcd API can write invalid values."""
        cluster = answer.header.cluster_id
        found = {
            one.key: MaintenanceRecord.decode(one.value.decode(errors="replace")) or MaintenanceRecord()
            for one in answer.kvs
        }
        own = {key: record for key, record in found.items() if record.cluster in (0, cluster)}
        stored = next((one for one in answer.kvs if one.key == LOCK_KEY), None)
        return cls(own.get(LOCK_KEY), tuple(one for key, one in own.items() if key == one.key), stored, cluster)

    def unfinished_work(self, kind: str, subject: str = "") -> MaintenanceRecord | None:
        return next((one for one in self.unfinished if (one.kind, one.subject) == (kind, subject)), None)

    def findings(self, *, has_holder_ended: bool) -> Iterator[ClusterFinding]:
        """Yield one finding for each operation. Only the holder's own host can tell that its process has ended."""
        holder = self.holder
        if holder is not None and not has_holder_ended:
            remedy = "Wait for its end" + (f". If it was interrupted: {holder.remedy}" if holder.id else "")
            yield ClusterFinding("maintenance_running", str(holder), remedy, since_ms=holder.since_ms or None)
        left = [one for one in self.unfinished if holder is None or one.key != holder.key]
        for one in [*left, *([holder] if holder is not None and has_holder_ended else [])]:
            what = (
                f"{one.title} is unfinished. {one.owner} began it at {moment_text(one.since_ms)}; last step: {one.step}"
            )
            yield ClusterFinding("maintenance_unfinished", what, f"To continue it: {one.remedy}", since_ms=one.since_ms)
