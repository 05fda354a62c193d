"""Becomes root of a new user namespace with subordinate IDs, and then becomes another program::

    python -IS user_namespace_helper.py COUNT NEWUIDMAP FIRST_UID NEWGIDMAP FIRST_GID COMMAND…

The helper imports as few modules as possible, because imports delay the start of containers.
"""

import ctypes
import os
import sys

_NEWUSER = 0x10000000


def _map_ids(pid: int, count: str, program: str, first: str, own: int) -> bool:
    """Run newuidmap or newgidmap, which prints its errors. Return whether it has succeeded."""
    argv = [program, str(pid), "0", str(own), "1", "1", first, count]
    return os.waitpid(os.posix_spawn(program, argv, {}), 0)[1] == 0


def main() -> None:
    count, for_users, first_uid, for_groups, first_gid, *command = sys.argv[1:]
    pid, (waiting, ready) = os.getpid(), os.pipe()
    # Only a process outside of the namespace can map more than one ID.
    outside = os.fork()
    if outside == 0:
        os.close(ready)
        is_mapped = (
            os.read(waiting, 1)
            and _map_ids(pid, count, for_users, first_uid, os.geteuid())
            and _map_ids(pid, count, for_groups, first_gid, os.getegid())
        )
        os._exit(0 if is_mapped else 1)
    if ctypes.CDLL(None, use_errno=True).unshare(_NEWUSER) != 0:
        sys.exit(f"cannot create a user namespace: {os.strerror(ctypes.get_errno())}")
    os.write(ready, b".")
    if os.waitpid(outside, 0)[1] != 0:
        sys.exit("cannot use the IDs in /etc/subuid and /etc/subgid")
    os.execvp(command[0], command)  # noqa: S606 - the caller's program


if __name__ == "__main__":
    main()
