"""Keeps the files that orders have replaced, so that each order can be undone, and removes directories in the end.

A replaced directory that has no complete backup stays on its node. When that node can be reached, the directory is
renamed and backed up.

Invariant: a directory is removed only when the history in the place calls it unused. That is a directory that was
backed up after its last pod had stopped, a copy that no pod has seen, or a replaced directory after seven days whose
losses a user has accepted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.controllers.backups.agents import AgentJob
from controlplane.controllers.backups.inventory import version_of
from controlplane.controllers.backups.order_start import copy_prefix
from controlplane.controllers.backups.term import BackupTerm
from controlplane.kube.backups import (
    RESTORED,
    UNDO_MS,
    OrderCause,
    RestoreOrder,
    claim_of,
    handle_of,
    is_ephemeral,
    last_backup,
    node_of,
    order_of,
)
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory, history_of, retired_handle
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.pb.quarterdeck.v1.backup_pb2 import RetireVolume, VolumeJob, VolumeJobStatus

__all__ = ["ReplacedDirectories", "history_after", "retire_job"]

#: A history lists at most this many orders. The files of older ones stay, but `qd backup undo` cannot find them.
_LISTED_MAX: Final = 100
_RETRY_S: Final = 120.0
#: After this time, the answers of agents show whether a cancelled job has left a directory.
_SETTLED_MS: Final = 60_000

_Kept = Sequence[tuple[PersistentVolume, ReplacedFiles]]


def retire_job(job_id: str, volume: PersistentVolume, files: ReplacedFiles) -> VolumeJob:
    retire = RetireVolume(handle=files.handle, new_handle=retired_handle(volume.metadata.name, files))
    return VolumeJob(id=job_id, retire=retire)


def history_after(term: BackupTerm, volume: PersistentVolume, order: RestoreOrder) -> VolumeHistory:
    """The history of a volume whose order has switched to the new directory, or has gone back to the old one."""
    history, backups = history_of(volume), term.catalog.backups
    history = history.changed(term.env.clock.wall_ms(), node=node_of(volume), handle=handle_of(volume))
    # An order from a restored snapshot has run before, perhaps with another result. So a pod may have used either
    # directory.
    is_first_run = version_of(volume) - order.revision < RESTORE_REVISIONS
    if order.cause == OrderCause.REWIND:
        return history
    if order.error:
        # A pod may have used the directory of an undo, or a copy that release 0.5.0 has made.
        is_unused = order.node and is_first_run and order.new_handle.startswith(copy_prefix(volume))
        copy = {order.new_handle: order.node} if is_unused else {}
        return replace(history, backup=(order_of(volume, RESTORED) or history).backup, unused=history.unused | copy)
    undone = history.find(order.undoes) if order.undoes else None
    source = order.backup or (undone.backup if undone else "")
    last = last_backup(volume, order.old_handle, backups.values())
    is_saved = bool(not order.lost and is_first_run and last and not last.damaged)
    replaced = [one for one in history.replaced if one is not undone]
    if undone is not None and undone.handle and order.backup:  # its directory was out of reach, and expires as usual
        replaced.insert(0, replace(undone, accepted=True))
    is_move = is_saved and last is not None and last.name == source
    if order.old_node and not is_move and order.cause != OrderCause.NEW_CLUSTER:
        replaced.append(
            ReplacedFiles(
                order.id, order.cause, min(order.group), order.switched_ms,
                restored_ms=backups[source].time_ms if source in backups else 0, written_ms=order.failed_ms,
                node=order.old_node, handle="" if is_saved else order.old_handle, backup=last.name if last else "",
                saved=is_saved, mixed_with=", ".join(sorted(_of_another_time(term, volume, order))[:5]), suffix="data",
            )
        )  # fmt: skip
    unused = history.unused | ({order.old_handle: order.old_node} if is_saved else {})
    return replace(history, backup=source, replaced=tuple(replaced[-_LISTED_MAX:]), unused=unused)


def _of_another_time(term: BackupTerm, volume: PersistentVolume, order: RestoreOrder) -> Iterator[str]:
    """Yield the other claims of the volume's pods that the order has not restored from the same snapshot."""
    inventory, backups = term.inventory, term.catalog.backups
    snapshots = {name: backups[key].snapshot if key in backups else "" for name, key in order.group.items()}
    claims = {claim for pod in inventory.pods(volume) for claim in claim_keys(pod)}
    for name, other in inventory.volumes().items():
        claim = inventory.claim(other) if name in snapshots or claim_of(other) in claims else None
        if claim is not None and not is_ephemeral(claim) and snapshots.get(name) != snapshots[volume.metadata.name]:
            yield claim_of(other)


class ReplacedDirectories:
    """Looks after the replaced directories during one term."""

    def __init__(self, term: BackupTerm) -> None:
        self._term = term
        self._jobs: dict[str, AgentJob] = {}
        self._wanted: set[str] = set()
        #: Why each job has failed, and when it is repeated.
        self._failed: dict[str, tuple[str, float]] = {}

    def _free_volumes(self) -> list[PersistentVolume]:
        """The volumes with a history that may change now. An order may need a replaced directory, and a history that
        is older than the one in the place must not become newer."""
        volumes, stored = self._term.inventory.volumes(), self._term.catalog.histories
        if stored is None or not (known := [one for one in volumes.values() if HISTORY in one.metadata.annotations]):
            return []
        # The step ``saving`` can take hours, and no undo has it.
        orders = ((key, order) for key, one in volumes.items() if (order := order_of(one)) and order.step != "saving")
        busy = {name for key, order in orders for name in (key, *order.group)}
        free = ((one, history_of(one)) for one in known if one.metadata.name not in busy)
        return [one for one, history in free if history.changed_ms >= stored.get(one.metadata.name, history).changed_ms]

    def removable(self, node: str) -> list[str]:
        """The directories that the agent of a node must remove."""
        term = self._term
        published = filter(term.catalog.is_published, self._free_volumes())
        unused = (handle for one in published for handle, at in history_of(one).unused.items() if at == node)
        found = [handle for handle in unused if term.has_directory(node, handle)]
        return found and sorted(set(found) - set(map(handle_of, term.inventory.volumes().values())))

    async def advance(self, *, is_active: bool) -> None:
        """Rename replaced directories, back them up if the cluster makes backups, and let them expire. Raises
        FencedError."""
        term, self._wanted = self._term, set()
        unsaved = defaultdict(list)
        for volume in self._free_volumes():
            current = volume
            with term.isolating([volume], "its history cannot be stored"):
                current = await self._expire(volume)
            for files in history_of(current).replaced:
                handles = (files.handle, retired_handle(volume.metadata.name, files))
                if files.handle and not files.saved and any(term.has_directory(files.node, one) for one in handles):
                    unsaved[files.id, files.group, files.node].append((current, files))
        for (*_, node), kept in unsaved.items():
            with term.isolating([volume for volume, _ in kept], "its replaced files cannot be recorded"):
                if await self._retire(node, kept) and is_active:
                    await self._save(node, kept)
        for job_id in [one for one in self._jobs if one not in self._wanted]:
            term.agents.drop(self._jobs.pop(job_id))

    async def _store(self, volume: PersistentVolume, **changes: Any) -> PersistentVolume:
        history = history_of(volume).changed(self._term.env.clock.wall_ms(), **changes)
        new = await self._term.inventory.patch(volume, {HISTORY: history.encode()})
        self._term.catalog.changed()
        return new

    async def _update(self, volume: PersistentVolume, files: ReplacedFiles) -> None:
        await self._store(
            volume, replaced=tuple(files if one.id == files.id else one for one in history_of(volume).replaced)
        )

    def _may_exist(self, node: str, handle: str) -> bool:
        term = self._term
        return term.inventory.nodes.get(node) is not None and handle in term.agents.handles.get(node, (handle,))

    async def _expire(self, volume: PersistentVolume) -> PersistentVolume:
        history = history_of(volume)
        time = self._term.catalog.watch.read()

        def is_over(files: ReplacedFiles) -> bool:
            if time.age_ms(files.time_ms) < UNDO_MS or any(files.losses()):
                return False
            # A directory without a backup may have writes that nobody knows of yet.
            handles = (files.handle, retired_handle(volume.metadata.name, files))
            return files.saved or not any(self._may_exist(files.node, handle) for handle in handles)

        over = list(filter(is_over, history.replaced))
        is_fresh = time.age_ms(history.changed_ms) < _SETTLED_MS
        unused = {handle: node for handle, node in history.unused.items() if is_fresh or self._may_exist(node, handle)}
        unused |= {one.handle: one.node for one in over if one.handle and one.saved}
        if not over and unused == history.unused:
            return volume
        return await self._store(
            volume, replaced=tuple(one for one in history.replaced if one not in over), unused=unused
        )

    def _result(self, node: str, message: VolumeJob, volume: PersistentVolume) -> VolumeJobStatus | None:
        """Run a job, and return its status when it has succeeded. A failed job is reported, and repeated later."""
        term, now_s = self._term, self._term.env.clock.monotonic()
        why, retry_at_s = self._failed.get(message.id, ("", 0.0))
        if why:
            term.report.warnings[f"the replaced directory of {claim_of(volume)}"] = f"on {node} has no backup: {why}"
        if now_s < retry_at_s:
            return None
        job = self._jobs[message.id] = term.agents.start(node, message)
        if job.status.error:
            self._failed[message.id] = job.status.error, now_s + _RETRY_S
            term.catalog.abandoned.update(one.snapshot for one in job.status.saved.volumes)
            return None
        self._wanted.add(message.id)
        return job.status if job.status.done else None

    async def _retire(self, node: str, kept: _Kept) -> bool:
        """Rename the directories, and note their last writes. Return whether all have their new names."""
        term, is_done = self._term, True
        for volume, files in kept:
            handle = retired_handle(volume.metadata.name, files)
            is_done = is_done and files.handle == handle and term.has_directory(node, handle)
            if files.handle == handle:
                continue
            if (status := self._result(node, retire_job(f"retire-{handle}", volume, files), volume)) is not None:
                found = replace(files, handle=handle, written_ms=status.modified_ms)
                await self._update(volume, replace(found, accepted=found.accepted and not found.had_two_writers))
        return is_done

    async def _save(self, node: str, kept: _Kept) -> None:
        catalog, volumes, handles = self._term.catalog, [one for one, _ in kept], [files.handle for _, files in kept]
        # An earlier manager may have recorded the backup, but not all histories.
        made = {one.handle: one for one in catalog.backups.values() if one.handle in handles}
        if len(made) < len(handles):
            message = catalog.save_job(f"keep-{handles[0]}-{len(handles)}", volumes, handles)
            if (status := self._result(node, message, volumes[0])) is None:
                return
            first = kept[0][1]
            status.saved.time_ms = first.time_ms  # a restore to a later time must not choose these files
            recorded = await catalog.record(volumes, node, status.saved, is_replaced=True, follows=first.backup)
            made = {one.handle: one for one in recorded}
        for volume, files in kept:
            await self._update(volume, replace(files, backup=made[files.handle].name, saved=True))

    def settled_ms(self) -> int:
        """See ``BackupReport``. A rewind is safe when the place has all histories, and no node may have a replaced
        directory under a name that an earlier version of its volume had."""
        term, newest_ms = self._term, 0
        for name, volume in term.inventory.volumes().items():
            if not (history := history_of(volume)).changed_ms:
                continue
            earlier = {
                one.handle: one.node for one in history.replaced if one.handle not in ("", retired_handle(name, one))
            }
            is_exposed = any(self._may_exist(node, handle) for handle, node in (history.unused | earlier).items())
            if is_exposed or not term.catalog.is_published(volume):
                return 0
            newest_ms = max(newest_ms, history.changed_ms)
        return 0 if term.catalog.failure else newest_ms

    def report(self) -> None:
        """Report the losses that wait for a user, the kept directories, and the directories that nothing explains."""
        term, report, volumes = self._term, self._term.report, self._term.inventory.volumes()
        explained = set()
        for name, volume in volumes.items():
            history, order = history_of(volume), order_of(volume)
            explained |= {handle_of(volume), *history.unused, *((order.old_handle, order.new_handle) if order else ())}
            for files in history.replaced:
                explained |= {files.handle, retired_handle(name, files)}
            if (losses := [text for one in history.replaced for text in one.losses()]) and term.inventory.claim(volume):
                report.losses[claim_of(volume)] = "; and ".join(reversed(losses))
        for node, handles in term.agents.handles.items():
            if unknown := sorted(set(handles) - explained):
                listed = " ".join(unknown[:5])
                report.notes[f"node {node}"] = f"has directories that no volume uses, in its folder volumes: {listed}"
