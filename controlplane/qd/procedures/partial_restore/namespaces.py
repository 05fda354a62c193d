"""Finds a namespace in the backups, and decides where the files of its claims come from."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, NotCoveredError
from controlplane.base.formats.wording import some_of
from controlplane.client import EtcdClient
from controlplane.client.backup_objects import CLAIMS, read_settings
from controlplane.client.storage_objects import read
from controlplane.kube.backups import NAMESPACE, VolumeBackup, is_excluded, is_local, moment_text
from controlplane.kube.volumes import claims_of
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace, PersistentVolume
from controlplane.qd.cli_common.common import Client, CliSettings, err
from controlplane.qd.procedures.volumes.choice import BackupChoice, newest_backup
from controlplane.recovery.backups import FOUNDING_KEY, name_in
from controlplane.recovery.objects.history import ClusterHistory, RunningCluster, SavedState
from controlplane.recovery.objects.plan import find_live, is_deleted, is_retained, names_foreign_volume, volume_id
from controlplane.recovery.objects.selection import CLAIM, history_owner, in_namespace, why_left_out
from controlplane.recovery.objects.undo import UndoRecord
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.resources import Contents, ObjectId

__all__ = ["choose_backups", "find_deletions", "open_history", "read_namespace"]

#: How long a restore waits until the archive has the cluster's last writes.
_ARCHIVE_S: Final = 3.0
#: The search for deleted objects ends after this time, or after this many finds.
_SEARCH_S: Final = 20.0
_DELETIONS_MAX: Final = 3
_NAMED_MAX: Final = 5


async def open_history(cli: CliSettings, client: Client, encryption_config: Path | None) -> ClusterHistory:
    if (settings := await read_settings(client)) is None:
        raise ConfigError("the Secret with the settings is missing; run `qd backup enable LOCATION --key-file FILE`")
    async with EtcdClient(cli.resolve_endpoints(), credentials=cli.credentials()) as store:
        found = await store.range(RangeRequest(key=FOUNDING_KEY))
    cluster = RunningCluster(
        name_in(found.kvs[0].value, found.header.cluster_id) if found.kvs else None,
        (await client.get(Namespace, NAMESPACE)).metadata.uid,
        found.header.revision,
        SystemClock().wall_ms(),
    )
    return await asyncio.to_thread(ClusterHistory, BackupPlace(settings), keys_of(settings), cluster, encryption_config)


def _hints(namespace: str, backups: Sequence[VolumeBackup]) -> list[int]:
    """Return the time of the last backup of each claim."""
    return list({one.claim: one.time_ms for one in backups if one.claim.startswith(f"{namespace}/")}.values())


def read_namespace(
    history: ClusterHistory, namespace: str, time_ms: int | None, backups: Sequence[VolumeBackup]
) -> SavedState:
    """Return the state at a time, or the last state that has the namespace. Blocks.

    Raises:
        NotCoveredError: the backups do not have the namespace, or one of its objects cannot be read.
    """

    def has_namespace(state: SavedState) -> bool:
        return not is_deleted(state.contents.objects.get(ObjectId("Namespace", "", namespace)))

    deadline_s = time.monotonic() + _ARCHIVE_S
    while history.lags() and time.monotonic() < deadline_s:
        time.sleep(0.2)
    state = history.at(time_ms)
    if time_ms is None and not has_namespace(state):
        err.print(f"searching the last state of the deleted namespace {namespace}")
        without_ms = state.time_ms
        for found in history.earlier(state.time_ms, _hints(namespace, backups)):
            if has_namespace(found[1]):
                _, state = history.last_with(has_namespace, found, without_ms)
                break
            without_ms = found[0]
    if not has_namespace(state):
        raise NotCoveredError(
            f"the backups have no namespace {namespace!r} at that time; give another time with --to-time"
        )
    for note in state.notes:
        err.print(note)
    if lost := state.contents.unreadable_in(namespace):
        raise NotCoveredError(f"{lost[0]} cannot be read; if it is encrypted, give --encryption-provider-config")
    return state


def _lasting(saved: Contents, namespace: str) -> set[ObjectId]:
    """Return the objects of a namespace that do not come and go by themselves."""
    return {
        which
        for which in in_namespace(saved, namespace)
        if which.kind not in ("Lease", "Job") and not is_deleted(saved.objects[which])
        if not why_left_out(saved, which) and not history_owner(saved, which)
    }


def find_deletions(
    history: ClusterHistory, namespace: str, state: SavedState, backups: Sequence[VolumeBackup]
) -> list[str]:
    """Return a line for each of the last deletions before a state, with the time to restore. Blocks."""
    lines: list[str] = []
    known = {which for which, obj in state.contents.objects.items() if not is_deleted(obj)}
    without_ms, deadline_s = state.time_ms, time.monotonic() + _SEARCH_S
    for found in history.earlier(state.time_ms, _hints(namespace, backups)):
        if gone := _lasting(found[1].contents, namespace) - known:

            def has_all(one: SavedState, gone: set[ObjectId] = gone) -> bool:
                return gone <= _lasting(one.contents, namespace)

            moment = moment_text(history.last_with(has_all, found, without_ms)[0])
            names = some_of([str(which._replace(namespace="")) for which in sorted(gone)], _NAMED_MAX)
            lines.append(f"deleted earlier: {names}; to restore the last state before that, add --to-time {moment}")
            known |= gone
        without_ms = found[0]
        if len(lines) == _DELETIONS_MAX or time.monotonic() > deadline_s:
            err.print(f"the search for deleted objects went back to {moment_text(without_ms)}")
            break
    return lines


async def choose_backups(
    client: Client, saved: Contents, namespace: str, record: UndoRecord, choice: BackupChoice
) -> dict[str, VolumeBackup]:
    """Return the backup for each claim that gets its files from one. Raises ConfigError if a backup is missing, or if
    the user must choose among the volumes of a claim.

    A retained volume has newer files than its backup, so a deleted claim gets that volume instead. There are three
    exceptions: the user has chosen a time before the volume's last backup, the user has chosen another volume, or
    another claim of its pod needs a backup.
    """
    outdated = {one.volume for one in choice.backups if choice.time_ms is not None and one.time_ms > choice.time_ms}
    objects = in_namespace(saved, namespace)
    volumes: dict[str, PersistentVolume] = {}
    retained: dict[str, str] = {}
    for which in (one for one in objects if one.kind == CLAIM and not why_left_out(saved, one)):
        bound = volume_id(claim := saved.objects[which])
        volume = read(saved.objects[bound], PersistentVolume) if bound in saved.objects else None
        if volume is None or not is_local(volume) or (is_excluded(claim) and choice.of_volume(volume) is None):
            continue
        if names_foreign_volume(saved, claim):
            continue
        volumes[which.name] = volume
        is_missing = record.namespace == namespace and await find_live(client, which, CLAIMS) is None
        if (is_missing or which.name in record.retained) and await is_retained(client, which, bound):
            retained[which.name] = bound.name
    found = choice.for_namespace({f"{namespace}/{name}": volume for name, volume in volumes.items()}, retained.values())
    choices = {name: [found[key]] if (key := f"{namespace}/{name}") in found else [] for name in volumes}
    outdated |= {
        volume.metadata.name
        for name, volume in volumes.items()
        if found.get(f"{namespace}/{name}") is not choice.of_volume(volume)
    }
    outdated -= set(record.retained.values())
    chosen = {name for name in choices if name not in retained or retained[name] in outdated}
    groups = [choices.keys() & claims_of(saved.objects[which]) for which in objects if which.kind == "Pod"]
    while more := {name for group in groups if group & chosen for name in group} - chosen:
        chosen |= more
    for name in sorted(chosen & retained.keys()):
        err.print(f"the released volume {retained[name]} keeps the newer files of the claim {name}")
    return {name: newest_backup(choices[name], f"{namespace}/{name}") for name in sorted(chosen)}
