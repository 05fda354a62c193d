"""Describes the state of a cluster's backups for people: its recovery points, its trials and its problems."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.timing.witnessed_time import is_future, known_ms
from controlplane.kube.backups import (
    SUSPENDED,
    BackupStatus,
    PlaceStorage,
    RestoreTrial,
    age_text,
    is_excluded,
    is_overdue,
    moment_text,
    span_text,
)
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim

__all__ = [
    "OBJECTS_REPORT_S",
    "BackupProblem",
    "gaps_of",
    "problems_of",
    "storage_problems",
    "summary_of",
    "unknowns_of",
]

#: The leader repeats its report about the objects after this time.
OBJECTS_REPORT_S: Final = 30
_SEE_STATUS: Final = "See `qd backup status`"
#: The clock of a user's machine may be this much further behind than the clocks of the cluster may be.
_USER_SKEW_MS: Final = 55_000
_STORAGE_NOTES: Final = {
    PlaceStorage.OWN: "the own disk of a machine with a replica, which is lost with that machine",
    PlaceStorage.ATTACHED: "not known to outlive the machines",
}


class BackupProblem(NamedTuple):
    """Something that the operator must fix. ``cause`` and the fields that name the object are labels of metrics."""

    cause: str
    what: str
    remedy: str
    kind: str = ""
    namespace: str = ""
    name: str = ""


def _object(subject: str, part: str) -> tuple[str, str, str]:
    """Return the kind, namespace and name of the claim with which a subject ends, or else of that part's backup."""
    namespace, name = split_key(subject.rpartition(" ")[2])
    return ("PersistentVolumeClaim", namespace, name) if namespace else ("Backup", "", part)


def problems_of(status: BackupStatus, now_ms: int) -> Iterator[BackupProblem]:
    """Yield the problems. Overdue work is found by the clock, so it is found even if its process has died."""
    plan, objects, volumes = status.plan, status.objects, status.volumes
    # Only a running archive reports on the objects, so its last report stays when backups are disabled.
    failures = {"objects": objects.failures if plan.enabled else {}, "volumes": volumes.failures}
    for part, causes in failures.items():
        for subject, why in causes.items():
            remedy = "When that is fixed, run `qd backup now`"
            if subject == SUSPENDED:
                remedy = f"If it replaces the original, run {_enable(status)}; give a copy another location"
            yield BackupProblem("backup_failed", f"{subject}: {why}", remedy, *_object(subject, part))
    for claim, what in volumes.losses.items():
        which = "-n {} --claim {}".format(*split_key(claim))
        remedy = f"Run `qd backup undo {which}` for the replaced files, or `qd backup accept {which}`"
        yield BackupProblem("volume_lost_writes", f"{claim} {what}", remedy, *_object(claim, "volumes"))
    for subject, what in volumes.warnings.items():
        yield BackupProblem("volume_at_risk", f"{subject} {what}", _SEE_STATUS, *_object(subject, "volumes"))
    if not plan.enabled or SUSPENDED in volumes.failures:
        return
    yield from _future_times(status, now_ms + _USER_SKEW_MS)
    enabled_ms = known_ms(plan.since_ms, now_ms + _USER_SKEW_MS)
    if is_overdue(max(objects.checked_ms, enabled_ms), OBJECTS_REPORT_S, now_ms):
        what = "no control-plane replica reports that it archives the objects"
        yield BackupProblem("backup_overdue", what, "See the log of the leader", "Backup", name="objects")
    for claim, what in volumes.overdue.items():
        yield BackupProblem("backup_overdue", f"{claim} {what}", _SEE_STATUS, *_object(claim, "volumes"))
    is_late = is_overdue(max(volumes.waiting_since_ms, enabled_ms), plan.every_s, now_ms)
    if volumes.waiting_since_ms and is_late and not volumes.overdue:
        what = f"a volume has had no backup since {moment_text(volumes.waiting_since_ms)}"
        yield BackupProblem("backup_overdue", what, _SEE_STATUS, "Backup", name="volumes")
    for part, trial in status.trials.items():
        if trial.ended_ms and not trial.passed:
            what = f"the restore trial of the {part} failed: {trial.result}"
            yield BackupProblem("backup_trial_failed", what, _trial_remedy(part, trial), "Backup", name=part)
        elif is_overdue(trial.ended_ms or enabled_ms, plan.trial_every_s, now_ms):
            what = f"the restore trial of the {part} is overdue"
            yield BackupProblem("backup_trial_overdue", what, "Run `qd backup trial`", "Backup", name=part)


def _future_times(status: BackupStatus, now_ms: int) -> Iterator[BackupProblem]:
    """Yield the parts whose times can never be overdue. A process that works replaces such a time at once."""
    times_ms = {
        "objects": max(status.objects.checked_ms, status.objects_trial.ended_ms),
        "volumes": max(status.volumes.waiting_since_ms, status.volumes_trial.ended_ms),
    }
    for part, time_ms in times_ms.items():
        if is_future(time_ms, now_ms):
            what = f"the backups of the {part} have an unknown age, because {moment_text(time_ms)} lies in the future"
            remedy = "Correct the clocks of this machine and of the cluster; then run `qd backup now`"
            yield BackupProblem("backup_unknown", what, remedy, "Backup", name=part)


def _trial_remedy(part: str, trial: RestoreTrial) -> str:
    if part == "volumes" and trial.found_damage:
        return "Run `qd backup trial` again. If it still fails, see docs/reference/backups.md#damaged-backups"
    if trial.unreadable:
        return "The next backup sends the lost data again; run `qd backup now`"
    return "When that is fixed, run `qd backup now` and `qd backup trial`"


def storage_problems(status: BackupStatus) -> Iterator[BackupProblem]:
    """Yield a problem if the backups would be lost with a machine. A local cluster has no other machine."""
    found = status.storage
    if status.place_storage == PlaceStorage.OWN and not found.is_local_cluster:
        what = f"{status.plan.place} is on the own disk of {found.replica}, so the backups are lost with that machine"
        remedy = "Mount a share or another disk there, or choose a bucket; then run `qd backup enable LOCATION`"
        yield BackupProblem("backup_missing", what, remedy)


def unknowns_of(status: BackupStatus, revision: int) -> Iterator[BackupProblem]:
    """Yield a problem if the archive has not reported yet, or only before a restore. ``revision`` is the store's."""
    objects = status.objects
    if not status.plan.enabled or SUSPENDED in status.volumes.failures:
        return
    if not objects.checked_ms or 0 < objects.revision <= revision - RESTORE_REVISIONS:
        what = "no replica has confirmed the backups since the cluster was restored, or since they were enabled"
        remedy = f"Try again in some seconds. If this lasts, run {_enable(status)}; give a copy another location"
        yield BackupProblem("backup_unknown", what, remedy, "Backup", name="objects")


def gaps_of(
    status: BackupStatus, claims: Iterable[PersistentVolumeClaim], saved: Collection[str]
) -> Iterator[BackupProblem]:
    """Yield the data that a disaster would lose completely, although no work has failed or is overdue.

    Args:
        saved: the names of the volumes that have a backup which is not damaged.
    """
    if not status.plan.enabled:
        yield BackupProblem("backup_missing", "backups are disabled", f"Run {_enable(status)}")
        return
    yield from storage_problems(status)
    if not (status.objects.point_ms or status.objects.failures):
        yield BackupProblem("backup_missing", "the objects have no backup yet", "Run `qd backup now`")
    for claim in claims:
        key, volume = queue_key(claim), claim.spec.volumeName  # a claim without a volume has no data
        if volume and volume not in saved and not is_excluded(claim) and key not in status.volumes.failures:
            yield BackupProblem("backup_missing", f"{key} has no backup", "Run `qd backup now`")


def _enable(status: BackupStatus) -> str:
    return f"`qd backup enable {shlex.quote(status.plan.place)}`"


def summary_of(status: BackupStatus, now_ms: int) -> dict[str, str]:
    """Return the facts to show, by heading."""
    plan, objects, volumes = status.plan, status.objects, status.volumes
    shown = {"place": plan.place if plan.enabled else f"{plan.place} (disabled)"}
    if status.place_storage in _STORAGE_NOTES:
        shown["storage"] = _STORAGE_NOTES[status.place_storage]
    shown["objects"] = "no backup yet"
    if objects.point_ms:
        shown["objects"] = (
            f"revision {objects.revision}, recovery point {moment_text(objects.point_ms)} or later; "
            f"reported {age_text(objects.checked_ms, now_ms)} ago"
        )
    elif objects.notes:
        shown["objects"] = "; ".join(objects.notes.values())
    shown["volumes"] = f"every {span_text(plan.every_s * 1000)}"
    if volumes.has_unknown_point:
        shown["volumes"] += "; the oldest recovery point is unknown"
    elif volumes.point_ms:
        age = age_text(volumes.point_ms, now_ms)
        shown["volumes"] += f"; oldest recovery point {moment_text(volumes.point_ms)} ({age} ago)"
    for part, trial in status.trials.items():
        times = f"{age_text(trial.ended_ms, now_ms)} ago, in {span_text(trial.took_ms)}"
        shown[f"trial of {part}"] = f"{trial.outcome} {times}: {trial.result}" if trial.ended_ms else "none yet"
    return shown
