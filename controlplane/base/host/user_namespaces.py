"""Explains why a user cannot use user namespaces, which an agent without root needs for images and mounts."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

__all__ = ["Obstacle", "explain", "find_obstacle"]

#: Each setting that forbids user namespaces: its name, the forbidding value, an allowing value, and the cause.
_SETTINGS: Final = (
    ("user.max_user_namespaces", "0", "15000", "this machine allows no user namespaces"),
    ("kernel.unprivileged_userns_clone", "0", "1", "only root may create user namespaces"),
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0", "AppArmor restricts user namespaces"),
)
_FILE: Final = "/etc/sysctl.d/60-quarterdeck-user-namespaces.conf"
_TRIAL_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class Obstacle:
    """The reason why user namespaces do not work, and the command or action that allows them."""

    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.cause}. To fix this: {self.remedy}"


def find_obstacle() -> Obstacle | None:
    """Try to mount a file system in a new user namespace. Return None if that works.

    Without the program ``unshare``, only the machine's settings are checked.
    """
    if (unshare := shutil.which("unshare")) is None:
        return _in_settings(Path("/proc/sys"))
    # AppArmor lets a program create the namespace, but denies it all capabilities there.
    trial = [unshare, "--user", "--map-root-user", "--mount", "--propagation=slave", "true"]
    works = subprocess.run(trial, capture_output=True, timeout=_TRIAL_S, check=False).returncode == 0
    return None if works else explain()


def explain(settings: Path = Path("/proc/sys")) -> Obstacle:
    """Return the likely obstacle after an attempt to use a user namespace has failed."""
    return _in_settings(settings) or Obstacle(
        "a container, a chroot or a security module forbids user namespaces, although no sysctl does",
        "run the agent as root, or start its container with `--privileged`",
    )


def _in_settings(settings: Path) -> Obstacle | None:
    found = [
        (f"{name}={allowing}", cause)
        for name, forbidding, allowing, cause in _SETTINGS
        if _value(settings, name) == forbidding
    ]
    if not found:
        return None
    lines = " ".join(line for line, _ in found)
    return Obstacle(", and ".join(cause for _, cause in found), f"sudo sysctl -w {lines} | sudo tee {_FILE}")


def _value(settings: Path, name: str) -> str:
    try:
        return (settings / name.replace(".", "/")).read_text().strip()
    except OSError:  # this kernel lacks the setting, or only root may read it
        return ""
