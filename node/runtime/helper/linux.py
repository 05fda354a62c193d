"""System calls for mounts, namespaces and processes that Python lacks. All functions raise OSError."""

from __future__ import annotations

import ctypes
import errno
import os

NEWNS, NEWCGROUP, NEWUTS, NEWIPC = 0x00020000, 0x02000000, 0x04000000, 0x08000000
NEWUSER, NEWPID = 0x10000000, 0x20000000
RDONLY, NOSUID, NODEV, NOEXEC = 1, 2, 4, 8
_REMOUNT, BIND, MOVE, REC, SLAVE = 32, 4096, 8192, 16384, 1 << 19
PATH = getattr(os, "O_PATH", 0) | os.O_CLOEXEC
#: Flags that a mount must keep when it is restricted. Each pair has the flag's value in statvfs and in mount.
_KEPT = ((1, 1), (2, 2), (4, 4), (8, 8), (1024, 1024), (2048, 2048), (4096, 1 << 21))
#: The numbers of system calls, which are the same on all processors.
_OPEN_TREE, _MOVE_MOUNT, _CLONE3, _OPENAT2, _MOUNT_SETATTR = 428, 429, 435, 437, 442
#: The flag of openat2 that refuses paths which lead out of the start directory.
_BENEATH = 0x08
_WORKING_DIRECTORY, _RECURSIVE, _CLONE_TREE, _BOTH_PATHS_EMPTY = -100, 0x8000, 1, 0x44
_CLONE_PARENT = 0x8000
_SET_DUMPABLE = 4
_DETACH = 2
_PRIVATE = 1 << 18

libc = ctypes.CDLL(None, use_errno=True)


def check(result: int, what: str) -> int:
    """Return the result of a call of the C library, or raise its error."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what)
    return result


def _with_numbers(*numbers: int) -> tuple[ctypes.Array[ctypes.c_uint64], ctypes.c_size_t]:
    """Return a structure of 64-bit numbers and its size, as newer system calls take their arguments."""
    return (ctypes.c_uint64 * len(numbers))(*numbers), ctypes.c_size_t(8 * len(numbers))


def prctl(option: int, value: int) -> int:
    return int(libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))))


def hide_from_container() -> None:
    """Prevent the container's processes from opening this process' files through /proc. This lasts until exec."""
    check(prctl(_SET_DUMPABLE, 0), "prctl")


def last_descriptor() -> int:
    return max(map(int, os.listdir("/proc/self/fd")))


def close_range(first: int, last: int, *, kept: int) -> None:
    """Close a range of descriptors, except for one."""
    os.closerange(first, kept)
    os.closerange(kept + 1, last + 1)


def unshare(flags: int) -> None:
    check(libc.unshare(flags), "unshare")


def setns(descriptor: int) -> None:
    check(libc.setns(descriptor, 0), "setns")


def fork_sibling() -> int:
    """Fork, but make the new process a child of this process' parent. This process must have only one thread."""
    return check(libc.syscall(_CLONE3, *_with_numbers(_CLONE_PARENT, 0, 0, 0, 0, 0, 0, 0)), "clone3")


def mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    arguments = (os.fsencode(source), os.fsencode(target), kind.encode(), ctypes.c_ulong(flags), data.encode() or None)
    check(libc.mount(*arguments), target)


def change_root(top: str, *, drop_old: bool) -> None:
    """Make a mount the root directory of this mount namespace. ``drop_old`` removes all mounts outside of it.

    Mounts that are only covered still count: with the host's /proc among them, the kernel lets a container mount a new
    /proc, and so write to the host's /proc/sys. They also keep the host's file systems busy.
    """
    os.chdir(top)
    if drop_old and libc.pivot_root(b".", b".") == 0:
        check(libc.umount2(b".", _DETACH), "unmounting the host's files")
    elif drop_old and ctypes.get_errno() != errno.EINVAL:  # EINVAL: the host's root is the initramfs
        check(-1, "pivot_root")
    else:
        mount(".", "/", "", MOVE)
        os.chroot(".")
    os.chdir("/")


def at(descriptor: int, name: str = "") -> str:
    """Return a path of an open file, or of an entry of an open directory."""
    return f"/proc/self/fd/{descriptor}{'/' + name if name else ''}"


def touch(path: str) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o644))


def open_beneath(root: str, inside: str) -> int:
    """Open a volume, or the path ``inside`` of it. Links cannot lead out of the volume."""
    descriptor = os.open(root, PATH)
    if not inside:
        return descriptor
    try:
        found = libc.syscall(_OPENAT2, descriptor, os.fsencode(inside), *_with_numbers(PATH, 0, _BENEATH))
        return check(found, f"{root}/{inside}")
    finally:
        os.close(descriptor)


def mount_memory(target: str, bytes_max: int) -> None:
    """Mount an empty file system in memory on a directory. All users can write to it."""
    mount("tmpfs", target, "tmpfs", 0, f"size={bytes_max},mode=1777")


def bind(source: int, target: str, *, alone: bool = False) -> None:
    """Bind-mount an open directory or file at another path. If ``alone`` is true, leave out the mounts inside of it."""
    mount(at(source), target, "", BIND if alone else BIND | REC)


def restrict(place: str, flags: int) -> None:
    """Add flags such as ``RDONLY`` to a mount, but not to the mounts inside of it."""
    now = os.statvfs(place).f_flag
    mount("", place, "", _REMOUNT | BIND | flags | sum(flag for known, flag in _KEPT if now & known))


def restrict_tree(place: str, flags: int) -> None:
    """Add flags such as ``NODEV`` to a mount, since Linux 5.12 also to the mounts inside of it."""
    attributes = _with_numbers(flags, 0, 0, 0)
    if libc.syscall(_MOUNT_SETATTR, _WORKING_DIRECTORY, os.fsencode(place), _RECURSIVE, *attributes) < 0:
        restrict(place, flags)


def seal_tree(place: str) -> None:
    """Make a mount and all mounts inside of it read-only, and keep later mounts of the host out."""
    attributes = _with_numbers(RDONLY, 0, _PRIVATE, 0)
    check(libc.syscall(_MOUNT_SETATTR, _WORKING_DIRECTORY, os.fsencode(place), _RECURSIVE, *attributes), place)


def can_seal_trees() -> bool:
    """Return whether the kernel has the call for :func:`seal_tree`. If so, it refuses these invalid flags."""
    libc.syscall(_MOUNT_SETATTR, -1, b"", -1, *_with_numbers())
    return ctypes.get_errno() == errno.EINVAL


def detached_copy(path: str) -> int:
    """Return a bind mount of a path that belongs to no mount namespace yet."""
    return check(libc.syscall(_OPEN_TREE, _WORKING_DIRECTORY, os.fsencode(path), _CLONE_TREE | os.O_CLOEXEC), path)


def attach(copy: int, target: int) -> None:
    """Mount a result of :func:`detached_copy` on an open directory."""
    check(libc.syscall(_MOVE_MOUNT, copy, b"", target, b"", _BOTH_PATHS_EMPTY), "move_mount")
