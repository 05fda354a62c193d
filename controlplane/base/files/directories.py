"""Changes directories that less privileged programs can also write to.

A container can create a link anywhere in its directories. As root, it can also mount something there. The functions
here follow neither links nor mounts: they only create or remove files below the given directory.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePath

from controlplane.base.files import memory_links
from controlplane.base.host import subordinate_ids
from controlplane.base.host.mount_table import read_mounts

__all__ = [
    "disk_bytes",
    "files_below",
    "is_mounted",
    "make_directory",
    "put_link",
    "remove_tree",
    "socket_address",
    "unmount_below",
]

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
#: MNT_DETACH and UMOUNT_NOFOLLOW: processes that use the mount can continue to do so, and links are not followed.
_DETACH = 2 | 8


def make_directory(root: Path, inside: PurePath, mode: int = 0o755) -> None:
    """Create the directory ``inside`` below the existing directory ``root``. ``mode`` applies to each new directory.

    Raises:
        OSError: a link or a file is in the way, or the disk reported an error.
    """
    with _made(root, inside, mode):
        pass


def put_link(root: Path, inside: PurePath, target: Path) -> None:
    """Create a link below ``root``, and its parent directories if necessary. An existing link is replaced.

    Raises:
        OSError: another file is in the way, or see :func:`make_directory`.
    """
    with _made(root, inside.parent, 0o755) as parent:
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISLNK(os.stat(inside.name, dir_fd=parent, follow_symlinks=False).st_mode):
                os.unlink(inside.name, dir_fd=parent)
        os.symlink(target, inside.name, dir_fd=parent)


@contextlib.contextmanager
def _made(root: Path, inside: PurePath, mode: int) -> Iterator[int]:
    """Open a directory, and create it if necessary. Yields its descriptor."""
    descriptor = os.open(root, _DIRECTORY)
    try:
        for part in inside.parts:
            try:
                os.mkdir(part, dir_fd=descriptor)
                new = True
            except FileExistsError:
                new = False
            try:
                inner = os.open(part, _DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
            except NotADirectoryError:
                raise OSError(errno.ENOTDIR, "a symbolic link or a file is in the way", str(root / inside)) from None
            os.close(descriptor)
            descriptor = inner
            if new:
                os.fchmod(descriptor, mode)
        yield descriptor
    finally:
        os.close(descriptor)


def files_below(directory: Path) -> Iterator[os.DirEntry[str]]:
    """Yield all readable entries below a directory that are not directories themselves."""
    waiting = [os.fspath(directory)]
    while waiting:
        with contextlib.suppress(OSError), os.scandir(waiting.pop()) as entries:  # some may be gone
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)
                else:
                    yield entry


def disk_bytes(directory: Path) -> int:
    """Return the disk space that the files below a directory use."""
    size = 0
    for entry in files_below(directory):
        with contextlib.suppress(OSError):
            size += entry.stat(follow_symlinks=False).st_blocks * 512
    return size


def remove_tree(directory: Path) -> None:
    """Remove a directory with everything in it.

    Raises:
        OSError: the disk reported an error, or something is mounted below the directory. In the second case nothing is
            removed, because the mount could show any other directory.
    """
    for place in _mounted(directory):
        raise OSError(errno.EBUSY, "a file system is mounted there; unmount it first", place)
    try:
        _remove_usual(directory)
    except FileNotFoundError:
        if not os.path.lexists(directory):
            raise
        remove_tree(directory)  # another process is also removing files in it
    except PermissionError:
        if not subordinate_ids.find().as_root:
            raise
        _remove_as_root(directory)
    except (RecursionError, OSError) as error:
        if isinstance(error, OSError) and error.errno != errno.EMFILE:
            raise
        _remove_deep(directory)


def _remove_usual(directory: Path) -> None:
    try:
        _remove_recursively(str(directory))
    except PermissionError:
        # Without root, directories without write permission cannot be emptied. Go's module cache contains such
        # directories.
        for parent, names, _ in os.walk(directory):
            for inner in (os.path.join(parent, name) for name in names):
                if not os.path.islink(inner):
                    os.chmod(inner, 0o700)
        _remove_recursively(str(directory))


def _remove_recursively(name: str, parent: int | None = None) -> None:
    """Remove a tree, or raise RecursionError. ``shutil.rmtree`` has no limit on the depth, and keeps the whole path of
    each directory, so a small tree could make it use gigabytes."""
    descriptor = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        for entry in list(os.scandir(descriptor)):
            if entry.is_dir(follow_symlinks=False):
                _remove_recursively(entry.name, descriptor)
            else:
                os.unlink(entry.name, dir_fd=descriptor)
    except OSError as error:
        error.filename = os.path.join(name, error.filename) if isinstance(error.filename, str) else name
        raise
    finally:
        os.close(descriptor)
    os.rmdir(name, dir_fd=parent)


def _remove_as_root(directory: Path) -> None:
    """Remove a tree in which containers have given files to subordinate IDs of this user."""
    remove = [*subordinate_ids.find().as_root, "rm", "-rf", "--", str(directory)]
    done = subprocess.run(remove, capture_output=True, check=False)
    if done.returncode != 0:
        raise OSError(errno.EACCES, done.stderr.decode(errors="replace").partition("\n")[0], str(directory))


def _remove_deep(directory: Path) -> None:
    """Remove a tree without recursion, and with few open descriptors. The subdirectories of a directory are moved to
    the top before it is removed."""
    top = os.open(directory, _DIRECTORY)
    try:
        while names := os.listdir(top):
            for name in names:
                if not _is_directory(name, top):
                    os.unlink(name, dir_fd=top)
                    continue
                inner = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=top)
                try:
                    for one in os.listdir(inner):
                        if _is_directory(one, inner):
                            free = os.path.basename(tempfile.mkdtemp(dir=directory))
                            os.rename(one, free, src_dir_fd=inner, dst_dir_fd=top)
                        else:
                            os.unlink(one, dir_fd=inner)
                finally:
                    os.close(inner)
                os.rmdir(name, dir_fd=top)
    finally:
        os.close(top)
    os.rmdir(directory)


def _is_directory(name: str, parent: int) -> bool:
    return stat.S_ISDIR(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode)


def unmount_below(directory: Path) -> None:
    """Unmount everything on a directory or below it. The mounted files themselves are not changed. Also free the
    ``memory_links`` there, which replace mounts for users other than root. Raises OSError."""
    memory_links.free_below(directory)
    libc = ctypes.CDLL(None, use_errno=True)
    for place in reversed(_mounted(directory)):  # in reverse order, because a mount may be on top of an earlier one
        number = ctypes.get_errno() if libc.umount2(os.fsencode(place), _DETACH) != 0 else 0
        if number not in (0, errno.EINVAL, errno.ENOENT):  # the mount may have disappeared
            raise OSError(number, os.strerror(number), place)


@contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Yield another name of a path, because the address of a Unix socket has at most 107 bytes."""
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def is_mounted(directory: Path) -> bool:
    """Whether a file system is mounted on a directory. It is not accessed, because its server may not answer."""
    place = os.path.join(os.path.realpath(directory.parent), directory.name)
    return place in _mounted(directory.parent)


def _mounted(directory: Path) -> list[str]:
    """Return the mount points on or below a directory, in the order in which they were mounted."""
    top = os.path.realpath(directory)
    try:
        places = [mount.mount_point for mount in read_mounts()]
    except FileNotFoundError:  # the system is not Linux
        import psutil  # a slow import

        places = [one.mountpoint for one in psutil.disk_partitions(all=True)]
    return [place for place in places if place == top or place.startswith(f"{top}/")]
