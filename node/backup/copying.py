"""Makes a temporary copy of volumes, so that restic can read one moment of them while the pods write again.

The copy is made in rounds while the pods run. Each round repeats only the files that have changed: it clones them if
the file system can, and otherwise reads them and writes the changed blocks. Only the last round needs a pause.

A file that the parent snapshot already has is not copied. It becomes a *placeholder*, which is a hole with the file's
size and modification time. With ``--ignore-inode``, restic then takes the data from the parent. **A snapshot of the
copy is valid only if restic has skipped exactly the placeholders.** An *index* on the node records which version of
each file the last snapshot has. Without the index, the next backup reads all files.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import despite_cancellation, keep_cancellation
from controlplane.base.files.directories import remove_tree
from controlplane.base.host import subordinate_ids
from controlplane.base.limits import MIB
from controlplane.kube.backups import size_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume
from node.backup.processes import helper_process

__all__ = ["VolumeCopy", "VolumeSurvey", "volume_copy"]

#: ``PersistentVolumes.discard_staged`` deletes such directories of a killed agent.
_WORK: Final = ".staged-copy-"
_INDEXES: Final = ".backup-indexes"
#: A replica on the same disk may need this much for its log and a snapshot.
_REPLICA_BYTES: Final = 2048 * MIB
_WATCH_S: Final = 0.25
_SILENT_S: Final = 600.0


def _reserve_bytes(directory: Path) -> int:
    """Return the space that a copy leaves free: a tenth of the disk, so that no pod is evicted. A large disk that is
    fuller than that still takes a small copy."""
    disk = shutil.disk_usage(directory)
    return min(disk.total // 10, max(_REPLICA_BYTES, disk.free * 9 // 10))


@dataclass(frozen=True, slots=True)
class VolumeSurvey:
    """How volumes differ from the parent snapshot.

    Attributes:
        has_changed: whether a file has changed since the previous survey.
        clones: whether the file system can clone files.
        has_odd_names: whether a link target or the name of an extended attribute is not UTF-8. Only a snapshot of the
            copy preserves it.
        unsaved_bytes: the size of the files that the parent may lack.
        busy_bytes: the part of these files that will probably change again soon.
        disguised_bytes: the part that has the same size and modification time as in the parent.
    """

    has_changed: bool
    clones: bool
    has_odd_names: bool
    unsaved_bytes: int
    busy_bytes: int
    disguised_bytes: int


@dataclass(frozen=True, slots=True)
class VolumeCopy:
    """Controls ``copy_helper``. The methods raise OSError, with ENOSPC if the reserve is reached. ``mapped`` always has
    the inodes of the files that pods can change through memory, which need not change a file's times."""

    tree: Path
    reserve_bytes: int
    _index: Path
    _answers: asyncio.StreamReader
    _requests: asyncio.StreamWriter
    _tell: Callable[[str], None]

    async def _call(self, *request: object) -> Any:
        self._requests.write(json.dumps(request).encode() + b"\n")
        while line := await self._next_line():
            match json.loads(line):
                case {"progress": [files, size_bytes]}:
                    self._tell(f"preparing: examined {files} files and {size_text(size_bytes)}")
                case {"error": arguments}:
                    raise OSError(*arguments)
                case {"result": result}:
                    return result
        raise OSError("the process that copies the volume has ended unexpectedly; see the agent's log")

    async def _next_line(self) -> bytes:
        """The controller does not limit a job during its turn, so a helper that hangs would keep the turn."""
        try:
            return await asyncio.wait_for(self._answers.readline(), _SILENT_S)
        except TimeoutError:
            raise OSError(f"the process that copies the volume has made no progress for {_SILENT_S:g} s") from None

    async def load_index(self, parent: str) -> bool:
        """Read the index, if it describes the snapshot ``parent``. Return whether that is a snapshot of a copy."""
        return bool(await self._call("load", str(self._index), parent))

    async def store_index(self, snapshot: str) -> None:
        await self._call("store", str(self._index), snapshot)

    def drop_index(self) -> None:
        self._index.unlink(missing_ok=True)

    async def survey(self, mapped: Collection[int]) -> VolumeSurvey:
        return VolumeSurvey(**await self._call("survey", list(mapped)))

    async def settle(self) -> None:
        """Wait up to a second, until any further write must change the times of the files that were last seen."""
        await self._call("settle")

    async def adopt_draft(self, *, ignored_inodes: bool) -> None:
        """Take a snapshot of the volumes themselves as the parent. It must have begun after the last survey."""
        await self._call("adopt_draft", ignored_inodes)

    async def catch_up(self, mapped: Collection[int], *, paused: bool = False) -> bool:
        """Run one round. Return whether the copy is proven to equal the volumes at one moment."""
        return bool(await self._call("catch_up", list(mapped), paused))

    async def build(self) -> int:
        """Create ``tree``, with the volumes as the last round has seen them. Return the number of placeholders."""
        return int(await self._call("build", str(self.tree)))

    async def describe(self, snapshot: str) -> list[SavedVolume]:
        volumes = await self._call("describe")
        return [SavedVolume(snapshot=snapshot, handle=handle, **facts) for handle, facts in volumes.items()]

    def has_room(self, size_bytes: int) -> bool:
        return not size_bytes or shutil.disk_usage(self.tree.parent).free - size_bytes >= self.reserve_bytes

    async def watch_room(self, clock: Clock) -> None:
        """Raise when a quarter of the reserve is gone. Clones take more space with each block that a pod overwrites."""
        work = self.tree.parent
        floor_bytes = min(self.reserve_bytes, shutil.disk_usage(work).free) * 3 // 4
        while shutil.disk_usage(work).free >= floor_bytes:
            await clock.sleep(_WATCH_S)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@asynccontextmanager
async def volume_copy(volumes: Path, handles: Sequence[str], tell: Callable[[str], None]) -> AsyncIterator[VolumeCopy]:
    """Provide an empty copy of some directories of ``volumes``, and delete it afterwards. Raises OSError."""
    indexes = volumes / _INDEXES
    indexes.mkdir(mode=0o700, exist_ok=True)
    for deleted in set(os.listdir(indexes)) - set(os.listdir(volumes)):
        (indexes / deleted).unlink()
    work = Path(tempfile.mkdtemp(prefix=_WORK, dir=volumes))
    try:
        reserve_bytes = _reserve_bytes(volumes)
        arguments = (volumes, work, reserve_bytes, *handles)
        async with helper_process("copy_helper.py", *arguments, prefix=subordinate_ids.find().as_root) as streams:
            yield VolumeCopy(work / "tree", reserve_bytes, indexes / min(handles), *streams, tell)
    finally:
        with keep_cancellation():
            await despite_cancellation(asyncio.to_thread(remove_tree, work))
