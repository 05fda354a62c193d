"""Thaws the file systems of some directories whenever a backup hook freezes them::

    python -IS thaw_helper.py SECONDS DIRECTORY…

A volume shares its file system with other pods, the agent and often a replica. A freeze blocks them all, so this
process works without the agent, and writes no file. It prints a line when it is ready, and one for each thaw. If the
input ends, the agent was killed. A hook may still run then, so the helper continues for SECONDS.
"""

import contextlib
import errno
import fcntl
import os
import select
import signal
import sys
import time

_FITHAW = 0xC0045878
_LOOK_S = 0.02


def _thaw(directories: list[int]) -> None:
    for directory in directories:
        try:
            fcntl.ioctl(directory, _FITHAW, 0)
        except OSError as error:
            # The file system is not frozen, or neither the agent nor its containers can freeze it.
            if error.errno not in (errno.EINVAL, errno.EPERM, errno.EACCES, errno.ENOTTY, errno.EOPNOTSUPP):
                raise
        else:
            with contextlib.suppress(ConnectionError, BlockingIOError):
                os.write(1, b"thawed\n")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.set_blocking(1, False)
    directories = [os.open(path, os.O_RDONLY | os.O_DIRECTORY) for path in sys.argv[2:]]
    os.write(1, b"ready\n")
    with contextlib.suppress(ConnectionError):
        while True:
            is_asked = bool(select.select([0], [], [], _LOOK_S)[0])
            _thaw(directories)
            if is_asked:
                if os.read(0, 1):  # the hooks have ended
                    return
                break
    for _ in range(round(float(sys.argv[1]) / _LOOK_S)):
        time.sleep(_LOOK_S)
        _thaw(directories)


if __name__ == "__main__":
    main()
