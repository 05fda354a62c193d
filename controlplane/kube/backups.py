"""The objects in which a cluster stores the settings, the progress and the results of its backups.

- The Secret ``kube-system/quarterdeck-backup`` has the :class:`BackupSettings`.
- The ConfigMap with the same name has the :class:`BackupStatus`. Each of its keys has one writer: ``qd backup``, the
  backup controller, or the leading replica. Only ``storage`` is written by all replicas.
- A VolumeBackup stands for one volume in a snapshot of restic, and an ObjectBackup for a snapshot of the store.
- Annotations of a PersistentVolume have its :class:`RestoreOrder`, and its history (``kube.volume_history``).

All of them are JSON with Kubernetes' spelling of names. Readers ignore unknown fields.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from functools import cache, lru_cache
from itertools import product
from typing import Any, Final, Self

from controlplane.base.formats.json_limits import parse_json
from controlplane.base.timing import default_timeouts
from controlplane.base.timing.witnessed_time import is_future, known_ms
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim

GROUP: Final = "backup.quarterdeck.dev"
NAMESPACE: Final = "kube-system"
NAME: Final = "quarterdeck-backup"
#: Annotations or labels of a claim.
EXCLUDE: Final = f"{GROUP}/exclude"
FAILOVER: Final = f"{GROUP}/failover"
#: Annotations of a PersistentVolume: the order in progress, an order that supersedes it, and the last order that has
#: ended.
RESTORE: Final = f"{GROUP}/restore"
NEXT_RESTORE: Final = f"{GROUP}/next-restore"
RESTORED: Final = f"{GROUP}/restored"
#: An agent pauses the pods of claims with :data:`FAILOVER` after this time without a session.
FENCE_S: Final = default_timeouts.VOLUME_FENCE_S
#: The volumes of such claims move when their node has not been ready for this time. It must exceed :data:`FENCE_S`.
FAILOVER_S: Final = 60.0
#: The progress of an order whose claim has no pod. The pod will choose the node.
WAITS_FOR_POD: Final = "is restored when a pod uses it"
#: The progress of a job that waits for other jobs of its agent.
JOB_WAITS: Final = "waiting"
#: Part of the failure of a volume whose node is ready, but has lost the files.
DIRECTORY_MISSING: Final = "its directory is missing"
#: The subject of the failure of a restored cluster that has not taken over the place.
SUSPENDED: Final = "backups"
#: The files that a restore or a fail-over has replaced are kept for at least this time.
UNDO_MS: Final = 7 * 86_400_000
#: Work is overdue after one and a half intervals, plus this time.
_GRACE_S: Final = 120
_VELERO_EXCLUDE: Final = "velero.io/exclude-from-backup"


@cache
def _camel(name: str) -> str:
    return re.sub(r"_([a-z])", lambda found: found[1].upper(), name)


@dataclass(frozen=True, slots=True)
class JsonRecord:
    """A dataclass that is stored as a JSON object. Every field has a default."""

    def to_json(self) -> dict[str, Any]:
        return {_camel(one.name): getattr(self, one.name) for one in fields(self)}

    def encode(self) -> str:
        return json.dumps(self.to_json(), sort_keys=True)

    @classmethod
    def from_json(cls, values: object) -> Self:
        """Raises ValueError if a value has the wrong type."""
        if not isinstance(values, dict):
            raise ValueError("must be a JSON object")
        defaults, found = cls(), {}
        for one in fields(cls):
            default = getattr(defaults, one.name)
            value = values.get(_camel(one.name), default)
            inner = value.values() if isinstance(value, dict) else ()
            if type(value) is not type(default) or not all(isinstance(text, str) for text in inner):
                raise ValueError(f"{_camel(one.name)} has the wrong type")
            found[one.name] = value
        return cls(**found)

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Return None if the text is empty or invalid."""
        try:
            return cls.from_json(parse_json(text)) if text else None
        except ValueError:
            return None


@dataclass(frozen=True, slots=True)
class BackupPlan(JsonRecord):
    """The settings that are no secret.

    Attributes:
        place: a directory that all replicas share, or the URL of a bucket.
        place_id: a random name in the place's marker file. It stays the same if the place is copied or moved.
        enabled: whether new backups are made. Restores work in both cases.
        every_s, trial_every_s: the time between two backups of a volume, and between two trials.
        keep_last, keep_hourly, keep_daily: the backups to keep, as in ``recovery.config.KeepRules``.
        since_ms: the time of ``qd backup enable``.
        spared_ms: the rules delete no backup from before this time. A restore sets it when it returns to an earlier
            location, because the rules that last applied there are unknown.
    """

    place: str = ""
    place_id: str = ""
    enabled: bool = True
    every_s: int = 3_600
    trial_every_s: int = 86_400
    keep_last: int = 8
    keep_hourly: int = 24
    keep_daily: int = 7
    since_ms: int = 0
    spared_ms: int = 0

    @property
    def is_bucket(self) -> bool:
        return "://" in self.place

    @property
    def schedule(self) -> str:
        return f"every {span_text(1000 * self.every_s)}, a trial every {span_text(1000 * self.trial_every_s)}"

    @property
    def retention(self) -> str:
        """The rules as ``--keep`` takes them."""
        return f"last={self.keep_last},hourly={self.keep_hourly},daily={self.keep_daily}"


@dataclass(frozen=True, slots=True)
class BackupSettings(BackupPlan):
    """The backup plan with its keys and credentials.

    Attributes:
        key: the user's secret. It is the age identity of the objects' backups, and a password of restic's repository.
        node_key_id: the id of restic's key for :attr:`node_password`. Empty: the repository does not exist, because
            restic was missing.
        environment: the variables with the credentials of a bucket.
        cluster_id: the cluster that may write to the place. Empty: the controller has not filled it in yet. A copy
            of the cluster that was restored from a snapshot has another id, and so leaves the place alone.
        predecessor: the cluster from which this one was restored. The catalog starts with its backups.
    """

    key: str = field(default="", repr=False)
    node_key_id: str = ""
    environment: dict[str, str] = field(default_factory=dict, repr=False)
    cluster_id: str = ""
    predecessor: str = ""

    @property
    def plan(self) -> BackupPlan:
        return BackupPlan.from_json(self.to_json())

    @property
    def node_password(self) -> str:
        """The cluster's own password of restic's repository. Up to release 0.9.0, agents got it."""
        return hashlib.sha256(b"volumes\0" + self.key.encode()).hexdigest()

    def is_active_in(self, cluster_id: str) -> bool:
        """Whether this cluster makes new backups and deletes old ones."""
        return self.enabled and self.cluster_id in ("", cluster_id)


@dataclass(frozen=True, slots=True)
class VolumeBackup(JsonRecord):
    """One complete and consistent backup of a volume.

    Attributes:
        claim: ``namespace/name``.
        handle: the name of the volume's directory, on the node and in the snapshot.
        time_ms: the recovery point. The backup has every write that ended before it.
        method: why the backup is consistent: ``unchanged``, ``paused`` or ``hooks``.
        added_bytes: the new data in the snapshot, which all volumes of a pod share.
        draft: the snapshot of the first pass, which the next cleanup deletes.
        capacity, storage_class, reclaim_policy: for creating the volume again.
        parts: the number of volumes in the snapshot. The backup counts only when all of them are recorded.
        tried_ms: when a trial has read the backup.
        replaced_ms: when the files were saved because a restore had replaced them.
        orphaned_ms: when the controller noticed that the volume was deleted. Only the newest backup has it.
        source_volume: the other volume from whose backup a user has restored these files, or an empty string.
        order_ms: like ``time_ms``, but it rises with each backup even if the clock goes back. See :attr:`rank`.
        misdated: ``time_ms`` once lay in the future, so the recovery point stays unknown.
        damaged: the last trial has found that the location lacks a part of its data.
    """

    volume: str = ""
    claim: str = ""
    node: str = ""
    handle: str = ""
    place_id: str = ""
    snapshot: str = ""
    time_ms: int = 0
    size_bytes: int = 0
    files: int = 0
    sparse: bool = False
    method: str = ""
    pause_ms: int = 0
    added_bytes: int = 0
    draft: str = ""
    capacity: str = ""
    storage_class: str = ""
    reclaim_policy: str = "Retain"
    parts: int = 1
    tried_ms: int = 0
    replaced_ms: int = 0
    orphaned_ms: int = 0
    source_volume: str = ""
    order_ms: int = 0
    misdated: bool = False
    damaged: bool = False

    @property
    def rank(self) -> tuple[int, int]:
        """Sorts backups, the oldest first. Never compare their times for that. Release 0.10.0 stored no order."""
        return self.order_ms or self.time_ms, self.replaced_ms

    def point_ms(self, now_ms: int) -> int:
        """Return the recovery point, or 0 if it is unknown."""
        return 0 if self.misdated else known_ms(self.time_ms, now_ms)

    @property
    def name(self) -> str:
        """The name of its object."""
        return f"{self.volume[:200].rstrip('.-')}-{self.snapshot[:8]}"


class OrderCause:
    """The values of ``RestoreOrder.cause``. It is empty for a restore or a move that a user has ordered."""

    #: The controller has given up the node. The order is cancelled if the node returns.
    FAILOVER: Final = "failover"
    #: A user has given up the node. The order is cancelled if the node returns with the directories.
    LOST_NODE: Final = "lost-node"
    #: All machines were lost. The order waits for a pod, because the other machines may not have joined yet.
    NEW_CLUSTER: Final = "new-cluster"
    UNDO: Final = "undo"
    #: The objects were rewound, and the volume must get its present directory again.
    REWIND: Final = "rewind"


@dataclass(frozen=True, slots=True)
class RestoreOrder(JsonRecord):
    """The order to give a PersistentVolume a new directory, with the files of a backup.

    Attributes:
        backup: the name of the VolumeBackup. Empty: move the volume, by a last backup after its pods have stopped.
        lost: the order does not need the old directory, which stays on its node. Otherwise that directory is backed up
            first, and removed at the end.
        node: the node of the new directory. Empty: the node that the scheduler chooses for the claim's pod.
        step: see ``controllers.backups.restores``.
        old_node, old_hostname, old_handle: the old directory.
        error: why the order has failed and was undone.
        group: all volumes that change together, each with the name of its backup. Empty: the controller adds the
            other volumes of the pod.
        cause: see :class:`OrderCause`.
        undoes: the id of the order whose replaced files come back.
        new_handle: the new directory. The volume gets it when the directories of the whole group are complete.
        failed_ms, switched_ms: when the old node has failed, if it has, and when the group got its new directories.
        revision: the revision of the store when the order began.
    """

    id: str = ""
    backup: str = ""
    lost: bool = False
    node: str = ""
    step: str = ""
    old_node: str = ""
    old_hostname: str = ""
    old_handle: str = ""
    error: str = ""
    group: dict[str, str] = field(default_factory=dict)
    cause: str = ""
    undoes: str = ""
    new_handle: str = ""
    failed_ms: int = 0
    switched_ms: int = 0
    revision: int = 0


@dataclass(frozen=True, slots=True)
class BackupReport(JsonRecord):
    """The state of the backups of the objects, or of the volumes.

    Attributes:
        checked_ms: when the leader wrote this report about the objects.
        point_ms: the recovery point; for volumes, that of the volume with the oldest backup. 0: there is none.
        waiting_since_ms: the same, but a volume without a backup counts with the time of its creation.
        overdue: the claims whose backups were overdue at the time of this report, each with a message.
        request: the number of the last request that has been carried out.
        progress, failures, notes: messages by claim, or by another subject. A note needs no action.
        losses: the writes that restores and fail-overs have lost or endangered, by claim. Each message stays until a
            user accepts or undoes its cause.
        settled_ms: the last change of any volume's history, if the objects can be rewound safely. Otherwise 0.
        warnings: other problems that no backup solves, each with its remedy.
        has_unknown_point: the recovery point of a volume is unknown, and the times of this report leave it out.
        silences: for how many seconds managers have seen each node with a pending fail-over silent.
    """

    checked_ms: int = 0
    point_ms: int = 0
    waiting_since_ms: int = 0
    revision: int = 0
    pause_ms: int = 0
    request: int = 0
    progress: dict[str, str] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    losses: dict[str, str] = field(default_factory=dict)
    settled_ms: int = 0
    warnings: dict[str, str] = field(default_factory=dict)
    overdue: dict[str, str] = field(default_factory=dict)
    has_unknown_point: bool = False
    silences: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RestoreTrial(JsonRecord):
    """The result of the last trial of the objects, or of the volumes.

    Attributes:
        result: what was read, or what has failed.
        skipped: there is nothing to try.
        intact: the trial has failed, but has found no damage in the repository as a whole.
        unreadable: why the backup of a volume cannot be read, by the name of the volume.
    """

    ended_ms: int = 0
    took_ms: int = 0
    passed: bool = False
    result: str = ""
    request: int = 0
    skipped: bool = False
    intact: bool = False
    unreadable: dict[str, str] = field(default_factory=dict)

    @property
    def found_damage(self) -> bool:
        return bool(self.ended_ms) and not (self.passed or self.intact)

    @property
    def outcome(self) -> str:
        return "skipped" if self.skipped else "passed" if self.passed else "FAILED"


class PlaceStorage:
    """The storage that holds the place. An empty string means that it is unknown."""

    #: A bucket, or a file system on a server.
    REMOTE: Final = "remote"
    #: A further disk of a machine, or an unknown file system. It may or may not outlive the machine.
    ATTACHED: Final = "attached"
    #: The memory of a machine with a replica, or the disk with its system or its data.
    OWN: Final = "own"


@dataclass(frozen=True, slots=True)
class StorageReport(JsonRecord):
    """The least safe :class:`PlaceStorage` that a replica has found for a directory.

    Attributes:
        since_ms: that of the plan with this directory.
        is_local_cluster: the cluster is a folder, whose backups only need to outlive that folder.
    """

    storage: str = ""
    replica: str = ""
    since_ms: int = 0
    is_local_cluster: bool = False


@dataclass(frozen=True, slots=True)
class BackupRequests(JsonRecord):
    """Counters that ``qd backup`` raises to ask for work. The restore of a snapshot can also lower them."""

    volumes: int = 0
    objects: int = 0
    trial: int = 0


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The keys of the ConfigMap. ``plan`` is a copy for display; a change tells readers to read the Secret again."""

    plan: BackupPlan
    requests: BackupRequests
    objects: BackupReport
    volumes: BackupReport
    objects_trial: RestoreTrial
    volumes_trial: RestoreTrial
    storage: StorageReport = StorageReport()

    @classmethod
    def of(cls, data: Mapping[str, str]) -> Self:
        """Parse the data of the ConfigMap. Invalid values count as absent."""
        return cls(
            BackupPlan.decode(data.get("plan", "")) or BackupPlan(enabled=False),
            BackupRequests.decode(data.get("requests", "")) or BackupRequests(),
            BackupReport.decode(data.get("objects", "")) or BackupReport(),
            BackupReport.decode(data.get("volumes", "")) or BackupReport(),
            RestoreTrial.decode(data.get("objects-trial", "")) or RestoreTrial(),
            RestoreTrial.decode(data.get("volumes-trial", "")) or RestoreTrial(),
            StorageReport.decode(data.get("storage", "")) or StorageReport(),
        )

    @property
    def place_storage(self) -> str:
        """The :class:`PlaceStorage` of the present place."""
        if self.plan.is_bucket:
            return PlaceStorage.REMOTE
        return self.storage.storage if self.storage.since_ms == self.plan.since_ms else ""

    @property
    def trials(self) -> dict[str, RestoreTrial]:
        return {"objects": self.objects_trial, "volumes": self.volumes_trial}


def is_overdue(last_ms: int, every_s: int, now_ms: int) -> bool:
    return now_ms > last_ms + 1000 * (1.5 * every_s + _GRACE_S)


def complete_backups(backups: Iterable[VolumeBackup]) -> list[VolumeBackup]:
    """Leave out the snapshots of which only some volumes are recorded, because a manager has ended in between."""
    known = list(backups)
    counts = Counter(one.snapshot for one in known)
    return [one for one in known if counts[one.snapshot] >= one.parts]


def is_trial_due(plan: BackupPlan, last: RestoreTrial, requests: BackupRequests, now_ms: int) -> bool:
    """Whether a trial must start. The first one starts after ten minutes, and a failed one is repeated every hour."""
    if requests.trial != last.request or is_future(last.ended_ms, now_ms):
        return True
    if last.ended_ms < (since_ms := known_ms(plan.since_ms, now_ms)):
        return now_ms >= since_ms + 1000 * min(plan.trial_every_s, 600)
    return now_ms >= last.ended_ms + 1000 * (plan.trial_every_s if last.passed else min(plan.trial_every_s, 3_600))


# -- volumes and claims ----------------------------------------------------------------------------------------------


def is_local(volume: PersistentVolume) -> bool:
    """Whether the volume is a directory that an agent manages. Only such volumes are backed up."""
    return volume.spec.persistentVolumeSource.csi.driver == LOCAL_PROVISIONER


def node_of(volume: PersistentVolume) -> str:
    """The node of a local volume. Empty while a restore waits for the scheduler."""
    return volume.spec.persistentVolumeSource.csi.volumeAttributes.get("node", "")


def handle_of(volume: PersistentVolume) -> str:
    return volume.spec.persistentVolumeSource.csi.volumeHandle


def claim_of(volume: PersistentVolume) -> str:
    """``namespace/name`` of the volume's claim, or an empty string."""
    reference = volume.spec.claimRef
    return f"{reference.namespace}/{reference.name}" if reference.name else ""


def order_of(volume: PersistentVolume, annotation: str = RESTORE) -> RestoreOrder | None:
    return _decoded_order(volume.metadata.annotations.get(annotation, ""))


_decoded_order = lru_cache(maxsize=1_024)(RestoreOrder.decode)


def open_orders(volumes: Iterable[PersistentVolume]) -> dict[str, RestoreOrder]:
    """The last order for each volume that has one. At first, only one volume of a group stores it."""
    orders: dict[str, RestoreOrder] = {}
    for volume, annotation in sorted(product(volumes, (RESTORE, NEXT_RESTORE)), key=lambda pair: pair[1] != RESTORE):
        if (order := order_of(volume, annotation)) is not None:
            for name in (volume.metadata.name, *order.group):
                if name not in orders or not order.step:
                    orders[name] = order
    return orders


def _is_marked(claim: PersistentVolumeClaim, key: str) -> bool:
    meta = claim.metadata
    return "true" in (meta.annotations.get(key, "").lower(), meta.labels.get(key, "").lower())


def is_ephemeral(claim: PersistentVolumeClaim) -> bool:
    return any(owner.controller and owner.kind == "Pod" for owner in claim.metadata.ownerReferences)


def is_excluded(claim: PersistentVolumeClaim) -> bool:
    """Whether a claim has opted out of backups. The claim of an ephemeral volume always has."""
    return is_ephemeral(claim) or _is_marked(claim, EXCLUDE) or _is_marked(claim, _VELERO_EXCLUDE)


def wants_failover(claim: PersistentVolumeClaim) -> bool:
    return _is_marked(claim, FAILOVER)


def current_backup(volume: PersistentVolume, backups: Iterable[VolumeBackup]) -> VolumeBackup | None:
    """The backup that replaces the volume's directory if that is lost.

    This is not always the newest backup. After a restore to an earlier time, the newest backup has the files that the
    user has discarded. And a damaged backup counts only if an order names it.
    """
    order = order_of(volume)
    if order is not None and order.backup and not order.error:
        return next((one for one in backups if one.name == order.backup), None)
    handle = order.old_handle if order and order.old_handle else handle_of(volume)
    return last_backup(volume, handle, (one for one in backups if not one.damaged))


def last_backup(volume: PersistentVolume, handle: str, backups: Iterable[VolumeBackup]) -> VolumeBackup | None:
    """The newest backup of a directory of a volume, or else the backup from which the volume was last restored."""
    name, known = volume.metadata.name, list(backups)
    if own := [one for one in known if one.handle == handle and one.volume == name]:
        return max(own, key=lambda one: one.rank)
    restored = order_of(volume, RESTORED)
    return next((one for one in known if one.name == restored.backup), None) if restored else None


# -- words -----------------------------------------------------------------------------------------------------------


def repeated_failure(order: RestoreOrder) -> str:
    """The start of the message about a failed order that has no old directory to go back to."""
    return f"the restore failed, and is repeated (order {order.id})"


def moment_text(time_ms: int) -> str:
    """Format a time in UTC with milliseconds, which ``--to-time`` accepts."""
    return f"{time_text(time_ms // 1000).removesuffix('Z')}.{time_ms % 1000:03}Z"


def span_text(span_ms: int) -> str:
    """Format a duration, such as ``0.8 s`` or ``3 h``."""
    seconds = max(0, span_ms) / 1000
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * unit_s or (seconds and seconds == unit_s != 86_400):
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"


def age_text(time_ms: int, now_ms: int) -> str:
    """Format the age of a stored time, such as ``3 h``. The time 0 and a time in the future have no known age."""
    return span_text(now_ms - time_ms) if known_ms(time_ms, now_ms) else "an unknown time"


def size_text(size_bytes: int) -> str:
    for unit_bytes, unit in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:.1f} {unit}"
    return f"{size_bytes} B"
