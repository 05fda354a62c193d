"""Manages the directories of persistent volumes, which outlive pods. Replicas request their creation and removal.

A removal first renames the directory, so that it disappears immediately, and then deletes its files in the background.
If the agent ends in between, the next agent continues. Symbolic links in a volume are removed, but not followed.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.volume_notes import note_volume
from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code, StatusError
from controlplane.base.files.directories import remove_tree
from controlplane.base.host import subordinate_ids
from node.layout import Layout, UnsafeNameError

__all__ = ["PersistentVolumes", "give_to_group"]

log = logging.getLogger("quarterdeck.volumes")

#: The prefix of directories whose files are being deleted.
_GOING: Final = ".going-"
#: The prefix of directories into which backups are being restored.
_STAGED: Final = ".staged-"
#: Up to release 0.9.0, restic kept the lists of all volumes' files here.
_OLD_CACHE: Final = ".restic-cache"
_AGAIN_S: Final = 300.0
#: The permissions of regular files and of directories for the group in the pod's ``fsGroup``.
_GROUP_FILE: Final = 0o060
_GROUP_DIRECTORY: Final = 0o2070


class PersistentVolumes:
    """The persistent volumes of this node. ``make`` and ``remove`` raise StatusError.

    Attributes:
        cluster_id: the cluster of this node; empty: no replica has sent it yet.
    """

    def __init__(self, layout: Layout, clock: Clock) -> None:
        self._layout = layout
        self._clock = clock
        self._removed = asyncio.Event()
        self.cluster_id = ""

    def check_cluster(self, cluster_id: str) -> None:
        """Check that this node belongs to a cluster. Raises StatusError if it does not."""
        if not self.cluster_id or cluster_id != self.cluster_id:
            whose = f"cluster {self.cluster_id}" if self.cluster_id else "no cluster that it knows yet"
            raise StatusError(Code.FAILED_PRECONDITION, f"this node belongs to {whose}, not to {cluster_id!r}")

    def make(self, handle: str) -> None:
        """Create the directory of a volume, unless it exists."""
        try:
            path = self.path(handle)
            path.mkdir()
            # As in an emptyDir, containers of any user can write, unless all of them run as the agent's user.
            path.chmod(0o777 if os.geteuid() == 0 or subordinate_ids.find().as_root else 0o700)
        except FileExistsError:
            return
        except OSError as error:
            raise StatusError(Code.FAILED_PRECONDITION, f"volume {handle}: {error.strerror or error}") from error
        log.info("event=volume_made handle=%s", handle)

    def remove(self, handle: str) -> None:
        """Remove a volume, if it exists. :meth:`run` deletes its files later."""
        path = self.path(handle)
        if not os.path.lexists(path):
            return
        if uids := self.users_of(handle):
            raise StatusError(Code.FAILED_PRECONDITION, f"volume {handle} is still used by pod {uids[0]}")
        try:
            place = Path(tempfile.mkdtemp(prefix=_GOING, dir=self._layout.persistent))
            path.rename(place / path.name)
        except OSError as error:
            raise StatusError(Code.FAILED_PRECONDITION, f"volume {handle}: {error.strerror or error}") from error
        self._removed.set()
        log.info("event=volume_removed handle=%s", handle)

    async def run(self) -> None:
        """Delete the files of removed volumes, until this call is cancelled. Failed deletions are tried again later."""
        while True:
            self._removed.clear()
            await self.sweep()
            await wait_event(self._removed, self._clock, _AGAIN_S)

    async def sweep(self) -> None:
        """Delete the files of removed volumes once."""
        for place in [path for path in self._layout.persistent.iterdir() if path.name.startswith(_GOING)]:
            try:
                await asyncio.to_thread(remove_tree, place)
            except OSError as error:
                log.warning("event=volume_stays path=%s reason=%s", place, error)

    def path(self, handle: str) -> Path:
        """Return the directory of a volume, which may not exist. Raises StatusError if the handle is invalid."""
        try:
            return self._layout.persistent_volume(handle)
        except UnsafeNameError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from error

    def handles(self) -> list[str]:
        """Return the handles of all volumes. Raises OSError."""
        return self._layout.volume_handles()

    def note_backup(self, handle: str, time_ms: int) -> None:
        note_volume(self._layout.root, handle, backup_ms=time_ms)

    def users_of(self, handle: str) -> list[str]:
        """Return the UIDs of the pods on this node that use a volume."""
        path, found = str(self.path(handle)), []
        for uid in self._layout.pod_uids():
            with contextlib.suppress(FileNotFoundError), os.scandir(self._layout.volumes(uid)) as entries:
                if any(entry.is_symlink() and os.readlink(entry.path) == path for entry in entries):
                    found.append(uid)
        return found

    @contextlib.contextmanager
    def staging(self) -> Iterator[Path]:
        """Provide a directory for a restored volume, or for restic's cache. It is deleted later. Raises OSError."""
        directory = Path(tempfile.mkdtemp(prefix=_STAGED, dir=self._layout.persistent))
        try:
            yield directory
        finally:
            self._discard(directory)

    def discard_staged(self) -> None:
        """Delete the incomplete restores and the caches of an earlier agent. Raises OSError."""
        for directory in [*self._layout.persistent.glob(f"{_STAGED}*"), *self._layout.persistent.glob(_OLD_CACHE)]:
            self._discard(directory)

    def _discard(self, directory: Path) -> None:
        directory.rename(directory.with_name(_GOING + directory.name))
        self._removed.set()


def give_to_group(directory: Path, gid: int, *, always: bool = False) -> None:
    """Give a group access to all existing and future files in a volume. Symbolic links in it are not followed.

    With ``always``, or if the volume does not belong to the group yet, this visits all files, so call it in a thread.

    Raises:
        OSError: a disk operation failed.
    """
    top = directory.stat()
    if not always and top.st_gid == gid and top.st_mode & _GROUP_DIRECTORY == _GROUP_DIRECTORY:
        return
    try:
        _give_directory(os.open(directory, os.O_RDONLY | os.O_DIRECTORY), gid)
    except RecursionError:
        raise OSError(
            errno.ENAMETOOLONG, "the directories are nested too deeply to change their group", str(directory)
        ) from None


def _give_directory(directory: int, gid: int) -> None:
    """Change an open directory with its content, and close it. ``os.fwalk`` has no limit on the depth, and keeps the
    whole path of each directory, so a small tree could make it use gigabytes."""
    try:
        for entry in list(os.scandir(directory)):
            if not entry.is_dir(follow_symlinks=False):
                _give_file(entry.name, directory, gid)
                continue
            try:
                inner = os.open(entry.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
            except FileNotFoundError, NotADirectoryError, PermissionError:
                continue  # a program has removed, replaced or closed the directory
            _give_directory(inner, gid)
        # Change the directory last, so that an interrupted run is repeated completely.
        os.fchown(directory, -1, gid)
        os.fchmod(directory, stat.S_IMODE(os.fstat(directory).st_mode) | _GROUP_DIRECTORY)
    finally:
        os.close(directory)


def _give_file(name: str, directory: int, gid: int) -> None:
    try:
        if not stat.S_ISREG(os.stat(name, dir_fd=directory, follow_symlinks=False).st_mode):
            os.chown(name, -1, gid, dir_fd=directory, follow_symlinks=False)
            return
        file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
    except FileNotFoundError:
        return  # a running program has removed the file
    try:
        os.fchown(file, -1, gid)
        os.fchmod(file, stat.S_IMODE(os.fstat(file).st_mode) | _GROUP_FILE)
    finally:
        os.close(file)
