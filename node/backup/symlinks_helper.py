"""Becomes another program, in a mount namespace where some directories have ``nosymfollow`` and ``nodev``::

    python -IS symlinks_helper.py DIRECTORY… -- COMMAND…

The program can still read the targets of links. This needs Linux 5.14, and root of some user namespace.
"""

import ctypes
import os
import struct
import sys

_NEWNS = 0x20000
_BIND = 0x1000
_RECURSIVE = 0x4000
_SLAVE = 0x80000
_MOUNT_SETATTR = 442
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_ATTR_NODEV = 0x4
_ATTR_NOSYMFOLLOW = 0x200000
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result != 0:
        sys.exit(f"cannot {what}: {os.strerror(ctypes.get_errno())}")


def _mount_without_links(directory: str) -> None:
    path = os.fsencode(directory)
    _check(_libc.mount(path, path, None, ctypes.c_ulong(_BIND | _RECURSIVE), None), f"mount {directory}")
    change = struct.pack("4Q", _ATTR_NOSYMFOLLOW | _ATTR_NODEV, 0, 0, 0)
    result = _libc.syscall(_MOUNT_SETATTR, _AT_FDCWD, path, _AT_RECURSIVE, change, ctypes.c_size_t(len(change)))
    _check(result, f"set nosymfollow on {directory}, which needs Linux 5.14")


def main() -> None:
    separator = sys.argv.index("--")
    _check(_libc.unshare(_NEWNS), "create a mount namespace")
    _check(_libc.mount(None, b"/", None, ctypes.c_ulong(_SLAVE | _RECURSIVE), None), "stop the propagation of mounts")
    for directory in sys.argv[1:separator]:
        _mount_without_links(directory)
    command = sys.argv[separator + 1 :]
    os.execvp(command[0], command)  # noqa: S606 - the caller's program


if __name__ == "__main__":
    main()
