"""Hides the secrets in this process's arguments, which every user of the machine can read with ``ps``.

Linux shows the arguments from the memory of the process, so the process can overwrite them. They stay visible for the
moment that Python needs to start, and in the arguments of a parent such as ``sudo``.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Final

__all__ = ["hide_secrets"]

#: The group of each alternative is a secret. NUL ends an argument.
_SECRET: Final = re.compile(
    rb"\0--token[=\0]([^\0]+)"
    rb"|\b[a-z0-9]{6}\.([a-z2-7]{26}(?=\.[a-z2-7]{52})|[a-z0-9]{16}(?=\0))"  # tokens of `qd join` and of kubeadm
    rb"|://[^\0/:@]*:([^\0]+)@"  # the password in a URL
)
#: The index of ``arg_start`` among the fields that follow the program's name in ``/proc/PID/stat``.
_ARG_START: Final = 45


def hide_secrets() -> list[str]:
    """Overwrite the secrets in ``sys.argv`` and in the list of processes. Return the original arguments, without the
    program's name."""
    original = sys.argv[1:]
    line = b"".join(os.fsencode(one) + b"\0" for one in sys.argv)
    if not _SECRET.search(line):
        return original
    sys.argv[:] = map(os.fsdecode, _masked(line).split(b"\0")[:-1])
    if sys.platform == "linux":
        try:
            _overwrite(_masked(Path("/proc/self/cmdline").read_bytes()))
        except OSError as error:
            sys.stderr.write(f"warning: other users can see the secret in this command line: {error}\n")
    return original


def _masked(line: bytes) -> bytes:
    masked = bytearray(line)
    for found in _SECRET.finditer(line):
        start, end = found.span(found.lastindex or 0)
        masked[start:end] = b"x" * (end - start)
    return bytes(masked)


def _overwrite(line: bytes) -> None:
    start = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_ARG_START])
    with Path("/proc/self/mem").open("r+b") as memory:
        memory.seek(start)
        memory.write(line)
