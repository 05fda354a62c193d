"""Keeps the restrictions of a PersistentVolume that is a directory, for the mounts of containers.

NFS exports and block devices get their ``mountOptions`` when the agent mounts them. A directory has no such mount. Its
restrictions are in a file beside the pod's link to it, so that a container can restart without the control plane.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.files.presence import exists
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from node.layout import write_atomic

__all__ = ["restrictions_of", "save_restrictions", "saved_restrictions"]

_RESTRICTING: Final = frozenset({"nodev", "noexec", "nosuid", "ro"})


def restrictions_of(volume: PersistentVolume) -> tuple[str, ...]:
    """Return the mount options of a volume that restrict containers."""
    options = set(",".join(volume.spec.mountOptions).split(","))
    if volume.spec.persistentVolumeSource.csi.readOnly:
        options.add("ro")
    return tuple(sorted(options & _RESTRICTING))


def save_restrictions(link: Path, restrictions: tuple[str, ...]) -> None:
    """Save the restrictions of a volume. Call this before the link is created. Raises OSError."""
    if restrictions:
        link.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(_file_of(link), " ".join(restrictions).encode(), durable=True)


def saved_restrictions(link: Path) -> tuple[str, ...]:
    """Return the restrictions of a pod's volume. Raises OSError."""
    file = _file_of(link)
    return tuple(file.read_text().split()) if exists(file) else ()


def _file_of(link: Path) -> Path:
    return link.with_name(f".{link.name}.options")
