"""A small process that cleans up after a test run that was killed and could not close its clusters.

It waits for the end of its standard input, which closes whenever and however the test's process ends.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

__all__ = ["Guard", "memory_folder"]

_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - a folder with a random name is created in it
_MEMORY_BYTES_MIN: Final = 512 * 1024 * 1024
#: Stops the process whose pid it has read, with SIGKILL after 15 seconds, and removes the folder. It does not
#: enter a volume that a killed agent has left mounted there.
_SCRIPT: Final = """
while read -r line; do pid=$line; done
if [ -n "$pid" ] && kill "$pid"; then
  tries=150
  while [ $tries -gt 0 ] && kill -0 "$pid"; do sleep 0.1; tries=$((tries - 1)); done
  kill -KILL "$pid"
fi
find "$1" -xdev -delete
"""


def memory_folder() -> str | None:
    """Return a folder in which syncing files costs nothing, or None to use the default folder."""
    try:
        return str(_MEMORY) if shutil.disk_usage(_MEMORY).free >= _MEMORY_BYTES_MIN else None
    except OSError:
        return None


class Guard:
    """Removes ``folder`` when the current process has ended, unless :meth:`dismiss` is called before."""

    def __init__(self, folder: Path) -> None:
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT, "quarterdeck-guard", str(folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,  # a signal to the test's process group must not end it
        )

    def watch(self, pid: int) -> None:
        """Also stop this process, before the folder is removed."""
        assert self._process.stdin is not None
        self._process.stdin.write(b"%d\n" % pid)
        self._process.stdin.flush()

    def dismiss(self) -> None:
        """Stop the guard without cleaning up."""
        self._process.kill()
        self._process.communicate()
