"""Takes the flags that all replicas share from a machine into its backups, and from there to a restored machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from controlplane.qd.machine.flags import names_of, only_flags, remove_flags
from controlplane.qd.machine.settings import MachineSettings, flag_value
from controlplane.replica.config import is_shared_flag

__all__ = ["restorable_flags", "shared_flags"]

#: The backups keep these as options of ``qd server``.
_OPTIONS: Final = ("--cluster-cidr", "--service-cidr", "--accept-tokens")
#: Each flag that names a file to read, and the beginnings of the flags that make no sense without that file.
_FILES: Final[dict[str, tuple[str, ...]]] = {
    "--audit-policy-file": ("--audit-",),
    "--encryption-provider-config": ("--encryption-", "--lost-encryption-"),
    "--archive-recipients": ("--archive-recipients",),
    "--cloud-config": ("--cloud-",),
}


def shared_flags(machine: MachineSettings) -> tuple[str, ...]:
    """Return the shared flags that the owner has given, here or before this machine joined."""
    given = [*machine.cluster_flags, *machine.replica_args]
    return only_flags(given, lambda name: is_shared_flag(name) and name not in _OPTIONS)


def restorable_flags(saved: Sequence[str], given: Sequence[str], folder: Path) -> tuple[tuple[str, ...], list[str]]:
    """Return the saved flags that a new machine can take, and a line for each group of the others. The flags that the
    owner has ``given`` replace saved ones. The lines quote no URL, because it may contain credentials."""
    flags = remove_flags(saved, names_of(given))
    obstacles: dict[tuple[str, ...], str] = {}
    if flag_value(flags, "--archive") is not None:
        obstacles[("--archive",)] = "a copy of the cluster must not write to the original's archive"
    for name, beginnings in _FILES.items():
        if (path := flag_value(flags, name)) is not None and not os.path.isfile(folder / path):
            obstacles[beginnings] = f"{folder / path} is missing"
    if module := _missing_module(flag_value(flags, "--cloud-provider") or ""):
        obstacles[("--cloud-",)] = f"the module {module} is not installed"
    lines = []
    for beginnings, why in obstacles.items():
        if names := [name for name in names_of(flags) if name.startswith(beginnings)]:
            flags = remove_flags(flags, names)
            lines.append(
                f"! the replica runs without {', '.join(names)}, because {why}. Give these flags again with "
                "`qd server --replica-arg`"
            )
    return flags, lines


def _missing_module(provider: str) -> str:
    """Return the package of a provider ``MODULE:CLASS`` if it is not installed."""
    package = provider.partition(":")[0].partition(".")[0]
    return package if ":" in provider and package and find_spec(package) is None else ""
