"""The relation of a program to the test process that has started it: it ends with the test, and reports to it."""

from __future__ import annotations

import os
import sys

__all__ = ["POLL_S", "is_orphan", "remove_if_temporary", "report"]

#: How often a program looks for its parent. The kernel's signal for this comes when the parent's thread ends, and a Go
#: program ends threads at any time.
POLL_S = 0.1
#: The names of the folders that envtest creates, and removes when it stops a program.
_TEMPORARY = "k8s_test_framework_"


def is_orphan(parent: int) -> bool:
    """Return whether the process that has started this one has ended."""
    return os.getppid() != parent


def remove_if_temporary(folder: str | os.PathLike[str]) -> None:
    """Remove a folder that envtest would have removed. A folder that the suite has chosen stays."""
    if os.path.basename(folder).startswith(_TEMPORARY):
        import shutil  # imported here because it is slow to load

        shutil.rmtree(folder, ignore_errors=True)  # the other program may be removing it too


def report(parent: int, text: str) -> None:
    """Print a message to standard error. If envtest discards that, print it to the standard error of the test, where a
    refused flag would otherwise look like a time-out. Only Linux can open that stream; other systems use the
    terminal."""
    line = f"quarterdeck envtest: {text}\n"
    sys.stderr.write(line)
    if os.path.samestat(os.fstat(2), os.stat(os.devnull)) and not is_orphan(parent):
        path = f"/proc/{parent}/fd/2" if sys.platform == "linux" else "/dev/tty"
        try:
            with open(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK), "w") as theirs:
                theirs.write(line)
        except OSError:
            pass  # for example, it is a socket; there is no other place for the message
