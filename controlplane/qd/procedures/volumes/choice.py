"""Chooses the backups for a restore. If a claim has had several volumes, the user must choose one of them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from controlplane.base.errors import ConfigError
from controlplane.base.formats.wording import counted
from controlplane.kube.backups import VolumeBackup, claim_of, current_backup, moment_text, size_text
from controlplane.kube.volume_lineage import earlier_volumes, has_restored_files
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["AmbiguousRestoreError", "BackupChoice", "Choice", "newest_backup"]


@dataclass(frozen=True, slots=True)
class Choice:
    """The values of ``--volume`` and ``--to-time`` that make a restore unambiguous."""

    volumes: tuple[str, ...]
    time_ms: int | None


class AmbiguousRestoreError(ConfigError):
    """The user may mean an earlier volume of a claim. The message lists the volumes."""

    def __init__(self, message: str, choices: Sequence[Choice]) -> None:
        super().__init__(message)
        self.choices = choices


def newest_backup(backups: Sequence[VolumeBackup], claim: str) -> VolumeBackup:
    if not backups:
        raise ConfigError(
            f"the claim {claim} has no backup of that time or before that can be restored, so nothing was changed; "
            "see `qd backup list`. `qd snapshot restore` restores objects without their volumes"
        )
    return backups[-1]


@dataclass(frozen=True)
class BackupChoice:
    """The backups in the place, the oldest first, and the user's ``--to-time`` and ``--volume``."""

    backups: Sequence[VolumeBackup]
    time_ms: int | None = None
    volumes: Sequence[str] = ()

    @cached_property
    def due(self) -> list[VolumeBackup]:
        """The backups to choose from, the oldest first. A time can only be compared with their recorded times."""
        damaged = {one.snapshot for one in self.backups if one.damaged}
        usable = [one for one in self.backups if one.snapshot not in damaged]
        if self.time_ms is None:
            return usable
        dated = (replace(one, order_ms=0) for one in usable if one.time_ms <= self.time_ms)
        return sorted(dated, key=lambda one: one.time_ms)

    def of_volume(self, volume: PersistentVolume) -> VolumeBackup | None:
        """Return the backup with the files that a volume had at the chosen time."""
        own = (one for one in reversed(self.due) if one.volume == volume.metadata.name)
        return current_backup(volume, self.due) or next(own, None)

    def for_claim(self, claim: str, live: Iterable[PersistentVolume], *, is_copy: bool = False) -> VolumeBackup:
        """Return the backup for ``namespace/name``. Raises ConfigError, such as AmbiguousRestoreError.

        Args:
            live: the local volumes that exist.
            is_copy: the other claims of the claim's pod are not restored with it.
        """
        own = [one for one in self.due if one.claim == claim]
        newest = newest_backup(own, claim)
        snapshots = {one.snapshot for one in own}
        related = own if is_copy else [one for one in self.due if one.snapshot in snapshots]
        if len(set(self.volumes)) > 1:
            raise ConfigError("with --claim, give only one --volume; the other claims of the pod get the same backup")
        if self.volumes:
            snapshot = self._last_of(self.volumes[0], related).snapshot
            return next(one for one in own if one.snapshot == snapshot)
        volumes = {one.metadata.name: one for one in live}
        parts = sorted((one for one in related if one.snapshot == newest.snapshot), key=lambda one: one is not newest)
        candidates = {
            one.claim: [one, *earlier]
            for one in parts
            if (earlier := self._earlier(one, volumes.get(one.volume), related))
        }
        if not candidates:
            return newest
        # Directly after the restore of an earlier volume, the newest backup has the files that the user has discarded.
        volume = volumes.get(newest.volume)
        if self.time_ms is None and volume is not None and (current := current_backup(volume, self.backups)):
            doubtful = [one for one in volumes.values() if claim_of(one) in candidates and one.status.phase == "Bound"]
            if doubtful and all(self._has_restored_files(one) for one in doubtful):
                return current
        offered = _first_of_each_snapshot(one for backups in candidates.values() for one in backups)
        raise self._ambiguity(candidates, [Choice((one.volume,), one.time_ms) for one in offered])

    def for_namespace(
        self, saved: Mapping[str, PersistentVolume], retained: Collection[str] = ()
    ) -> dict[str, VolumeBackup]:
        """Return the backup of each claim that has one. Raises ConfigError, such as AmbiguousRestoreError.

        Args:
            saved: the volume of each claim in the restored state, by ``namespace/name``.
            retained: the volumes that need no backup, because their claims can get them back.
        """
        related = [one for one in self.due if one.claim in saved]
        usual = {claim: backup for claim, volume in saved.items() if (backup := self.of_volume(volume))}
        named: dict[str, VolumeBackup] = {}
        for backup in (self._last_of(name, related) for name in self.volumes):
            if (other := named.setdefault(backup.claim, backup)) is not backup:
                raise ConfigError(f"--volume {other.volume} and {backup.volume} are both volumes of {backup.claim}")
            if saved[backup.claim].metadata.name == backup.volume:
                named[backup.claim] = usual[backup.claim]
        chosen = _with_their_pods(named.values(), related) | named
        candidates = {}
        for claim in sorted(saved.keys() - chosen.keys()):
            if claim in usual:
                if earlier := self._earlier(usual[claim], saved[claim], related):
                    candidates[claim] = [usual[claim], *earlier]
            elif saved[claim].metadata.name not in retained:  # the latest volume has no backup yet
                last = {one.volume: one for one in related if one.claim == claim}
                if last:
                    candidates[claim] = sorted(last.values(), key=lambda one: one.rank, reverse=True)
        if candidates:
            raise self._ambiguity(candidates, self._complete_choices(candidates, related))
        return usual | chosen

    def _has_restored_files(self, volume: PersistentVolume) -> bool:
        current = current_backup(volume, self.backups)
        return current is not None and has_restored_files(volume.metadata.name, current)

    def _earlier(
        self, backup: VolumeBackup, volume: PersistentVolume | None, related: Sequence[VolumeBackup]
    ) -> list[VolumeBackup]:
        """The exact time of a backup, as ``qd backup list`` shows it, also chooses its volume."""
        return [] if backup.time_ms == self.time_ms else earlier_volumes(backup, volume, related)

    def _last_of(self, volume: str, related: Sequence[VolumeBackup]) -> VolumeBackup:
        if own := [one for one in related if one.volume == volume]:
            return own[-1]
        when = "" if self.time_ms is None else " of that time or before"
        raise ConfigError(
            f"--volume {volume}: the claims to restore have no backup of this volume{when}, so nothing was changed; "
            "see `qd backup list`"
        )

    def _complete_choices(
        self, candidates: Mapping[str, Sequence[VolumeBackup]], related: Sequence[VolumeBackup]
    ) -> list[Choice]:
        """Return a choice for each candidate. Each choice also names a volume of the same age for all other claims."""
        choices: dict[frozenset[str], Choice] = {}
        for backups in candidates.values():
            for age, first in enumerate(backups):
                picked = [first]
                for claim, others in candidates.items():
                    if claim not in _with_their_pods(picked, related):
                        picked.append(others[min(age, len(others) - 1)])
                choice = Choice((*self.volumes, *(one.volume for one in picked)), self.time_ms)
                choices.setdefault(frozenset(one.snapshot for one in picked), choice)
        return list(choices.values())

    def _ambiguity(
        self, candidates: Mapping[str, Sequence[VolumeBackup]], choices: Sequence[Choice]
    ) -> AmbiguousRestoreError:
        lines = ["nothing was changed, because you may mean an earlier volume of a claim that was created again"]
        for claim, backups in candidates.items():
            lines.append(f"the claim {claim} has backups of these volumes, the latest first:")
            for last in backups:
                first = next(one for one in self.backups if one.volume == last.volume)
                span = " to ".join(dict.fromkeys(moment_text(one.time_ms) for one in (first, last)))
                files = counted(last.files, "file")
                lines.append(f"  {last.volume}: {span}; at the end {size_text(last.size_bytes)} in {files}")
        return AmbiguousRestoreError("\n".join(lines), choices)


def _with_their_pods(backups: Iterable[VolumeBackup], related: Sequence[VolumeBackup]) -> dict[str, VolumeBackup]:
    """Return all backups in the snapshots of these backups, by claim."""
    snapshots = {one.snapshot for one in backups}
    return {one.claim: one for one in related if one.snapshot in snapshots}


def _first_of_each_snapshot(backups: Iterable[VolumeBackup]) -> list[VolumeBackup]:
    first: dict[str, VolumeBackup] = {}
    for backup in backups:
        first.setdefault(backup.snapshot, backup)
    return list(first.values())
