"""Runs a command as a user without privileges, on a machine whose tests run as root::

    python -m tests.plain_user FOLDER subordinate|single COMMAND…

The command gets a mount namespace that looks like a workstation: the user has an account, may open ``/dev/net/tun``,
and can reach Python, this repository and FOLDER, which is the user's home. With ``subordinate``, the user also has
subordinate IDs. The files of the machine are not changed.
"""

from __future__ import annotations

import ctypes
import os
import stat
import subprocess
import sys
from pathlib import Path
from typing import Final

from node.runtime.helper.linux import bind, mount_memory

__all__ = ["FIRST_SUBORDINATE_ID", "UID", "as_plain_user"]

UID: Final = 54_321
FIRST_SUBORDINATE_ID: Final = 700_000
_REPOSITORY: Final = Path(__file__).resolve().parents[1]
_NEWNS: Final = 0x00020000


def as_plain_user(folder: Path, ids: str) -> list[str]:
    """Return the program that runs its further arguments as the user. ``ids`` is ``subordinate`` or ``single``."""
    return ["env", f"PYTHONPATH={_REPOSITORY}", sys.executable, "-m", "tests.plain_user", str(folder), ids]


def _make_reachable(paths: list[Path]) -> None:
    """Cover each directory above the paths that other users cannot enter, and show only the paths in it."""
    opened = {path: os.open(path, os.O_PATH) for path in sorted(paths)}
    for path, source in opened.items():
        for above in reversed(path.parents):
            if above.exists() and not above.stat().st_mode & stat.S_IXOTH:
                mount_memory(str(above), 1 << 20)
        if not path.exists():
            path.mkdir(parents=True)
            bind(source, str(path))


def _make_workstation(own: Path, ids: str) -> None:
    """Replace the files with the accounts, and the TUN device. ``own`` is a directory for the replacements."""
    own.mkdir(exist_ok=True)
    mount_memory(str(own), 1 << 20)
    ranges = f"plain:{FIRST_SUBORDINATE_ID}:65536\n" if ids == "subordinate" else ""
    accounts = f"{Path('/etc/passwd').read_text()}plain:x:{UID}:{UID}::{own.parent}:/bin/sh\n"
    for name, text in (("passwd", accounts), ("subuid", ranges), ("subgid", ranges)):
        (own / name).write_text(text)
        bind(os.open(own / name, os.O_PATH), f"/etc/{name}")
    os.mknod(own / "tun", stat.S_IFCHR, os.stat("/dev/net/tun").st_rdev)
    (own / "tun").chmod(0o666)
    bind(os.open(own / "tun", os.O_PATH), "/dev/net/tun")


def main() -> None:
    folder, ids, *command = sys.argv[1:]
    home = Path(folder).resolve()
    os.umask(0o022)
    assert ctypes.CDLL(None).unshare(_NEWNS) == 0, "only root can create the mount namespace"
    subprocess.run(["mount", "--make-rslave", "/"], check=True)
    os.chown(home, UID, UID)
    real = [Path(one).resolve() for one in (sys.base_prefix, sys.prefix, _REPOSITORY, home)]
    _make_reachable([*real, Path(sys.base_prefix)])  # the environment's Python may link to it through a link
    _make_workstation(home / ".machine", ids)
    os.chdir(home)
    os.setgroups([])
    os.setresgid(UID, UID, UID)
    os.setresuid(UID, UID, UID)
    os.execvpe(command[0], command, {**os.environ, "HOME": str(home), "USER": "plain"})


if __name__ == "__main__":
    main()
