"""Keeps the index of the repository true when packs are lost, damaged or put back.

restic skips each blob that the index lists. So a bad pack must leave the index. Then the next backup sends its blobs
again, which also heals the older backups that have these blobs. Until then, ``restic prune`` refuses to run.

Invariants:

1. A repair deletes no pack and no snapshot. A bad pack leaves the index only after its readable blobs were copied.
2. :meth:`RepositoryRepair.free_unused` deletes only packs to which no snapshot can refer, even by a lost tree.

All methods block, and raise StorageError or ResticError.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from controlplane.client.restic.command import ResticError
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import BlobIndex, VolumeRepository
from controlplane.recovery.gateway.restic_format import TREE, Blob

log = logging.getLogger("quarterdeck.backup")

#: A file in this folder lists lost trees, and the packs that existed after their loss. restic ignores the folder.
_SPARED: Final = "spared"


@dataclass(slots=True)
class RepositorySurvey:
    """The blobs that the snapshots need, and the state of these blobs.

    Attributes:
        used: the blobs to which the snapshots refer. The blobs below a lost tree are unknown.
        lost: the used blobs that the index lacks.
        damaged: the snapshots that refer to a lost blob.
    """

    used: set[bytes] = field(default_factory=set)
    lost: set[bytes] = field(default_factory=set)
    damaged: list[str] = field(default_factory=list)


class RepositoryRepair:
    """Finds and repairs damage. A ``lock`` must be held, because a prune would work with the earlier index."""

    def __init__(self, repository: VolumeRepository) -> None:
        self._repository = repository

    def find_bad_packs(self, sample: Collection[str] = ()) -> set[str]:
        """Return the packs of the index that are missing or damaged. This reads the ``sample``, and each pack that a
        listing or a failed read casts doubt on."""
        repository = self._repository
        index = repository.load_index()
        sizes = dict(index.sizes)
        stored = repository.packs()
        # Every writer ends with an index or a snapshot, so a later change of an indexed pack is foreign.
        written_ns = repository.last_change_ns("index", "snapshots")
        doubted = {*sample, *repository.suspects}
        for pack, size in sizes.items():
            if pack not in stored or stored[pack].size != size or stored[pack].modified_ns > written_ns:
                doubted.add(pack)
        bad = set()
        for pack, blobs in index.blobs_of(doubted).items():
            is_intact, _ = repository.examine_pack(pack, blobs)
            if is_intact:
                repository.suspects.discard(pack)
            else:
                repository.suspects.add(pack)
                bad.add(pack)
        return bad

    def withdraw(self, bad: Collection[str], lock: SharedLock) -> None:
        """Take bad packs out of the index."""
        if not bad:
            return
        repository = self._repository
        withdrawn = set()
        with repository.repairing:
            for pack, blobs in repository.load_index().blobs_of(bad).items():
                is_intact, readable = repository.examine_pack(pack, blobs)
                if not is_intact:  # otherwise it was away only for a moment
                    self._store(readable, lock)
                    withdrawn.add(pack)
                    log.warning("event=backup_pack_lost pack=%s blobs=%d saved=%d", pack, len(blobs), len(readable))
            self.forget_spared()  # a healed tree may be lost again
            repository.drop_from_index(withdrawn, lock.renewed)

    def take_back(self, lost: set[bytes], lock: SharedLock) -> bool:
        """Look for lost blobs in the packs that no index lists, such as a pack that the owner has put back. Return
        whether any were found."""
        repository = self._repository
        lacking = set(lost)
        stored = repository.packs()
        for pack in sorted(stored.keys() - repository.load_index().sizes.keys()):
            blobs = []
            with suppress(ResticError):  # a pack with a damaged header has nothing to offer
                blobs = repository.read_header(pack, stored[pack].size)
            if lacking.isdisjoint(blob.name for blob in blobs):
                continue
            is_intact, readable = repository.examine_pack(pack, blobs)
            if is_intact:
                self._list(pack, blobs, lock)
            else:
                self._store([(blob, plain) for blob, plain in readable if blob.name in lacking], lock)
            lacking -= {blob.name for blob, _ in readable}
        return lacking != lost

    def _store(self, blobs: Sequence[tuple[Blob, bytes]], lock: SharedLock) -> None:
        if blobs:
            self._list(*self._repository.write_pack(blobs), lock)

    def _list(self, pack: str, blobs: Sequence[Blob], lock: SharedLock) -> None:
        self.forget_spared()  # the list lacks this pack
        with lock.renewed():
            self._repository.write_document("index", restic_format.index_of({pack: blobs}))

    def survey(self) -> RepositorySurvey:
        """Read the trees of all snapshots."""
        repository = self._repository
        roots = {snapshot: repository.read_root(snapshot) for snapshot in repository.names("snapshots")}
        index = repository.load_index()  # after the listing, because a backup stores its snapshot last
        used, incomplete = self.walk(index, set(roots.values()))
        lost = {name for name in incomplete if name not in index}
        return RepositorySurvey(used, lost, [snapshot for snapshot, root in roots.items() if root in incomplete])

    def walk(self, index: BlobIndex, tops: set[bytes]) -> tuple[set[bytes], set[bytes]]:
        """Return ``tops`` with all blobs below them, and the subset that is lost or has a lost blob below it."""
        found = set(tops)
        parents = defaultdict(list)
        level = tops
        while trees := [name for name in level if name[:1] == TREE and name in index]:
            level = set()
            for batch in self._repository.read_trees(index, trees):
                for blob, plain in batch:
                    names = restic_format.references_in(blob, plain)
                    level |= names - found
                    for name in names:
                        if name[:1] == TREE or name not in index:
                            parents[name].append(blob.name)
            found |= level
        incomplete: set[bytes] = set()
        level = {name for name in found if name not in index}
        while level:
            incomplete |= level
            level = {parent for name in level for parent in parents[name]} - incomplete
        return found, incomplete

    def free_unused(self, lock: SharedLock) -> None:
        """Delete the packs that no snapshot uses. This replaces ``restic prune`` while a snapshot is damaged. The lock
        must be exclusive."""
        repository = self._repository
        survey = self.survey()
        index = repository.load_index()
        # A blob that the survey has missed may be listed by now.
        unused = index.sizes.keys() - {pack for name in survey.used if name in index for pack, _ in index.find(name)}
        if lost_trees := {name.hex() for name in survey.lost if name[:1] == TREE}:
            unused -= self._spared_for(lost_trees, index)
        repository.drop_from_index(unused, lock.renewed)
        for pack in unused:
            repository.remove_pack(pack)

    def _spared_for(self, lost_trees: set[str], index: BlobIndex) -> set[str]:
        """Return the packs that lost trees may refer to. They are needed again if the owner puts the trees back."""
        for name in self._repository.names(_SPARED):
            spared = self._repository.read_document(_SPARED, name)
            if lost_trees.issubset(spared["trees"]):
                return set(spared["packs"])
        packs = index.sizes.keys() | self._repository.packs().keys()  # a listing may have lacked an index file
        self._repository.write_document(_SPARED, {"trees": sorted(lost_trees), "packs": sorted(packs)})
        return packs

    def forget_spared(self) -> None:
        """Remove the lists of spared packs. This is always safe, because the next list has all packs."""
        for name in self._repository.names(_SPARED):
            self._repository.remove_document(_SPARED, name)
