"""Records where the files of a volume are, and which files its restores and fail-overs have replaced.

The history is an annotation of the PersistentVolume. The place has a copy in the cluster's :class:`VolumeCatalog`,
because the restore of a snapshot rewinds the objects, but neither the directories nor the backups.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Final, Self

from controlplane.kube.backups import GROUP, JsonRecord, OrderCause, VolumeBackup, moment_text, span_text
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["HISTORY", "ReplacedFiles", "VolumeCatalog", "VolumeHistory", "history_of", "retired_handle"]

HISTORY: Final = f"{GROUP}/history"
#: The clocks of two machines may differ by this much.
_SKEW_MS: Final = 2_000


@dataclass(frozen=True, slots=True)
class ReplacedFiles(JsonRecord):
    """The files that a volume had before an order.

    Attributes:
        id, cause: those of the order.
        group: the first volume of the order's group.
        time_ms: when the volume got its new directory.
        restored_ms: the recovery point of the new directory.
        written_ms: the last write to the replaced files. Until their node has returned, the time of its failure.
        node, handle: their directory. ``handle`` is empty if only the backup is kept.
        backup: the name of their last backup. ``saved``: that backup has all their writes.
        mixed_with: other claims of the pod whose files are of another time than the new directory.
        accepted: a user has seen the losses, and keeps the new directory.
        suffix: see :func:`retired_handle`. The default is for the records of release 0.6.0.
    """

    id: str = ""
    cause: str = ""
    group: str = ""
    time_ms: int = 0
    restored_ms: int = 0
    written_ms: int = 0
    node: str = ""
    handle: str = ""
    backup: str = ""
    saved: bool = False
    mixed_with: str = ""
    accepted: bool = False
    suffix: str = "replaced"

    @property
    def title(self) -> str:
        words = {OrderCause.FAILOVER: "fail-over", OrderCause.LOST_NODE: "move", OrderCause.UNDO: "undo"}
        return f"{words.get(self.cause, 'restore')} {self.id} of {moment_text(self.time_ms)}"

    @property
    def can_use_backup(self) -> bool:
        """Whether an undo may restore ``backup``. After the loss of a node, the order itself has restored it."""
        return self.saved or (bool(self.backup) and self.cause not in (OrderCause.FAILOVER, OrderCause.LOST_NODE))

    @property
    def had_two_writers(self) -> bool:
        return self.written_ms > self.time_ms + _SKEW_MS

    def losses(self) -> Iterator[str]:
        """Describe the losses that no user has accepted yet. Each text continues the name of the claim."""
        if self.accepted:
            return
        if self.cause == OrderCause.FAILOVER:
            end_ms = max(self.written_ms, self.restored_ms)
            yield (
                f"went back in time in the {self.title}: it lacks the writes on {self.node} from "
                f"{moment_text(self.restored_ms)} to {moment_text(end_ms)} ({span_text(end_ms - self.restored_ms)})"
            )
        if self.had_two_writers:
            yield (
                f"had two writers after the {self.title}: a pod on {self.node} changed the replaced files until "
                f"{moment_text(self.written_ms)}"
            )
        if self.mixed_with:
            yield f"has had files of another time than {self.mixed_with} of the same pod since the {self.title}"


@dataclass(frozen=True, slots=True)
class VolumeHistory(JsonRecord):
    """The state of a volume after its last order.

    Attributes:
        uid: that of the PersistentVolume.
        changed_ms: rises with each change, so that the newer of two copies is known.
        node, handle: the directory in use. ``backup`` is the backup from which it was restored.
        replaced: the oldest first.
        unused: the nodes of directories to remove, by handle. Each has a complete backup, was never used, or has
            expired.
    """

    uid: str = ""
    changed_ms: int = 0
    node: str = ""
    handle: str = ""
    backup: str = ""
    replaced: tuple[ReplacedFiles, ...] = ()
    unused: dict[str, str] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        return JsonRecord.to_json(self) | {"replaced": [one.to_json() for one in self.replaced]}

    @classmethod
    def from_json(cls, values: object) -> Self:
        if isinstance(values, dict) and isinstance(listed := values.get("replaced"), list):
            values = values | {"replaced": tuple(map(ReplacedFiles.from_json, listed))}
        return super(VolumeHistory, cls).from_json(values)  # a dataclass with slots needs the arguments

    def changed(self, now_ms: int, **changes: Any) -> Self:
        return replace(self, changed_ms=max(now_ms, self.changed_ms + 1), **changes)

    def find(self, order_id: str) -> ReplacedFiles | None:
        return next((one for one in self.replaced if one.id == order_id), None)


@dataclass(frozen=True, slots=True)
class VolumeCatalog:
    """The backups that one cluster keeps in a place, and the histories of its volumes. Both are by name."""

    backups: Mapping[str, VolumeBackup] = field(default_factory=dict)
    histories: Mapping[str, VolumeHistory] = field(default_factory=dict)


def history_of(volume: PersistentVolume) -> VolumeHistory:
    """The history of a volume. A copy of a PersistentVolume does not inherit the history of its original."""
    return _decoded(volume.metadata.uid, volume.metadata.annotations.get(HISTORY, ""))


@lru_cache(maxsize=1_024)
def _decoded(uid: str, text: str) -> VolumeHistory:
    history = VolumeHistory.decode(text)
    return history if history is not None and history.uid == uid else VolumeHistory(uid)


def retired_handle(volume: str, files: ReplacedFiles) -> str:
    """The name that a replaced directory gets when its node can be reached. An undo uses the directory under this
    name, so the suffix must not suggest that the files can be deleted."""
    return f"{volume[:200]}.{files.suffix}-{files.time_ms}"
