"""Makes faults end although their runner was killed.

The watchdog is a shell in its own session. It waits on a pipe from the runner, so it needs no processor time during a
run. If the pipe closes without a line, the shell becomes the program ``expiry``.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.undo import UndoList
from controlplane.base.files.private_files import open_private

__all__ = ["expiry_command", "watchdog"]

#: A shell gives a background job no standard input, so the pipe gets another number.
_SCRIPT: Final = 'exec 3<&0; { read -r line <&3 || exec "$@" 3<&-; } &'


def expiry_command(driver: ClusterDriver, by: str, grace_s: float = 0.0) -> list[str]:
    """Return the command that undoes the faults of the run ``by`` after ``grace_s``, and all faults whose duration
    is over."""
    words = [sys.executable, "-P", "-m", "chaos.run.expiry", str(driver.root.absolute())]
    return [*words, f"--by={by}", f"--grace={grace_s}", *driver.expiry_options()]


@contextmanager
def watchdog(driver: ClusterDriver, by: str, grace_s: float = 0.0) -> Iterator[None]:
    """Run :func:`expiry_command` if this process dies in the block, or if the block leaves such faults."""
    folder, (theirs, ours) = driver.root / "chaos", os.pipe()
    with open(ours, "wb", buffering=0) as line:
        with open(theirs, "rb") as waited, open(folder / "watchdog.log", "ab", opener=open_private) as log:
            command = ["/bin/sh", "-c", _SCRIPT, "qd-chaos-watchdog", *expiry_command(driver, by, grace_s)]
            subprocess.run(command, stdin=waited, stdout=log, stderr=log, start_new_session=True, check=True)
        try:
            yield
        finally:
            if not any(entry.by == by or entry.until_ms is not None for entry in UndoList(folder).entries):
                with suppress(BrokenPipeError):  # the watchdog was killed, and is not needed
                    line.write(b"\n")
