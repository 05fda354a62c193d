"""Finds the user IDs and group IDs that the machine lends to a user who is not root.

``/etc/subuid`` and ``/etc/subgid`` list these subordinate IDs. With them, the programs of a container can switch users
and change the owners of files. The user can then remove these files only as root of a user namespace.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Collection
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from controlplane.base.host.trials import despite_timeouts

__all__ = ["ID_MAX", "SubordinateIds", "find", "first_id"]

#: The highest ID in a user namespace. ID 0 is the user, and all others are subordinate IDs.
ID_MAX: Final = 65_535
_HELPER: Final = Path(__file__).parents[1] / "user_namespace_helper.py"
_TRIAL_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class SubordinateIds:
    """The result of the search for subordinate IDs.

    Attributes:
        as_root: a program that runs its further arguments as root of a new user namespace with these IDs. Empty if
            there are no IDs.
        why_none: the reason why there are no IDs, with advice.
    """

    as_root: tuple[str, ...] = ()
    why_none: str = ""


@cache
def find() -> SubordinateIds:
    """Return the subordinate IDs of this process' user. The first call tests them, which takes some tens of
    milliseconds."""
    uid = os.geteuid()
    if uid == 0:
        return SubordinateIds(why_none="root needs no subordinate IDs")
    names = {str(uid)}
    with contextlib.suppress(KeyError):  # the user has no name
        names.add(pwd.getpwuid(uid).pw_name)
    as_root = [sys.executable, "-IS", str(_HELPER), str(ID_MAX)]
    for kind in ("uid", "gid"):
        program, file = shutil.which(f"new{kind}map"), Path(f"/etc/sub{kind}")
        if program is None:
            return SubordinateIds(why_none=f"the program new{kind}map is missing: install the package uidmap")
        try:
            first = first_id(file.read_text(errors="replace"), names)
        except OSError as error:
            return SubordinateIds(why_none=f"{file}: {error.strerror}")
        if first is None:
            advice = f"add {ID_MAX + 1} unused IDs with `usermod --add-sub{kind}s`"
            return SubordinateIds(why_none=f"{file} has no range for the user {uid}: {advice}")
        as_root += [program, str(first)]
    try:
        done = despite_timeouts(
            lambda: subprocess.run([*as_root, "true"], capture_output=True, timeout=_TRIAL_S, check=False)
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return SubordinateIds(why_none=str(error))
    if done.returncode != 0:
        return SubordinateIds(why_none=done.stderr.decode(errors="replace").strip())
    return SubordinateIds(tuple(as_root))


def first_id(text: str, names: Collection[str]) -> int | None:
    """Return the start of a user's first range that is large enough. None if there is none.

    Args:
        text: the content of ``/etc/subuid`` or ``/etc/subgid``.
        names: the name and the number of the user.
    """
    for line in text.splitlines():
        match line.strip().split(":"):
            case [name, first, count] if name in names and first.isdecimal() and count.isdecimal():
                if int(count) >= ID_MAX:
                    return int(first)
    return None
