"""The input and the result of a check."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from controlplane.network.commands import run_command
from controlplane.qd.machine.settings import PORT

__all__ = ["CheckReport", "Defect", "Host", "MachineRole", "install_command"]

_INSTALLERS: Final = ("apt-get install", "dnf install", "zypper install", "pacman -S", "apk add")
#: The names of Debian's packages in other distributions, if they differ.
_PACKAGES: Final = {
    ("uidmap", "dnf"): "shadow-utils", ("uidmap", "zypper"): "shadow", ("uidmap", "pacman"): "shadow",
    ("uidmap", "apk"): "shadow-subids", ("iproute2", "dnf"): "iproute",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Defect:
    """A problem of a machine with its effect, and the command that fixes it."""

    what: str
    fix: str


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of one check. ``note`` says what was found if there is no defect, or why nothing could be checked."""

    note: str = ""
    defects: Sequence[Defect] = ()
    is_checked: bool = True

    @classmethod
    def bad(cls, what: str, fix: str) -> CheckReport:
        """Return a result with one defect."""
        return cls(defects=[Defect(what, fix)])


@dataclass(frozen=True, slots=True)
class Host:
    """Access to the machine, which tests replace.

    Attributes:
        files: the folder that contains ``proc``, ``sys`` and ``etc``.
        run: runs a command and returns its output. Raises NetworkError if the command is missing or fails.
    """

    is_root: bool = field(default_factory=lambda: os.geteuid() == 0)
    files: Path = Path("/")
    run: Callable[..., str] = run_command
    which: Callable[[str], str | None] = shutil.which

    def read(self, path: str) -> str:
        """Return the text of a file. Empty if it is missing or unreadable."""
        try:
            return (self.files / path.lstrip("/")).read_text(errors="replace").strip()
        except OSError:
            return ""


@dataclass(frozen=True, slots=True)
class MachineRole:
    """The current or planned role of a machine, which decides the checks that apply.

    Attributes:
        folder: its data directory, which may not exist yet.
        is_local: whether it runs a local cluster, which needs no other machine.
        replica, node: whether it has a replica, and whether it runs pods.
        port: the first of its ports.
        pods: the cluster's range of pod addresses. Empty: pods do not leave the machine.
        is_running: whether its processes run.
        replicas: the client ports of the other replicas.
        planned_address: the address that a machine will get when it is created.
        node_args: the further flags of its agent.
    """

    folder: Path
    is_local: bool = False
    replica: bool = True
    node: bool = True
    address: str = "0.0.0.0"
    port: int = PORT
    pods: str = ""
    is_running: bool = False
    replicas: Sequence[str] = ()
    planned_address: str = ""
    node_args: Sequence[str] = ()


def install_command(package: str, host: Host) -> str:
    """Return the command that installs what Debian calls ``package``."""
    installer = next((one for one in _INSTALLERS if host.which(one.split()[0])), _INSTALLERS[0])
    return f"sudo {installer} {_PACKAGES.get((package, installer.split()[0]), package)}"
