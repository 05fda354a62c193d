"""Whether anybody but its owner has access to a local cluster.

The answer is a file in the cluster's folder and not a key in the store. So all replicas see it at once, and no restore
takes it back.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.presence import exists, glob

__all__ = ["OWNERS_PROGRAMS", "OWNER_ONLY_LABEL", "Sharing"]

#: The users that ``qd prometheus`` and ``qd chaos`` make for themselves.
OWNERS_PROGRAMS: Final = frozenset({"quarterdeck-prometheus", "chaos-noisy"})
#: The label of a service account whose tokens the owner does not hand out, such as those of ``qd chaos``.
OWNER_ONLY_LABEL: Final = "quarterdeck.dev/owner-only"


class Sharing:
    """The record in the folder of one local cluster. A cluster that was shared once stays shared."""

    def __init__(self, folder: Path) -> None:
        self._record = folder / "shared"
        self._certificates = folder / "pki" / "users"

    @property
    def is_recorded(self) -> bool:
        """Whether :meth:`record` was ever called for this folder."""
        return exists(self._record)

    def record(self, reason: str) -> None:
        """Record that somebody else has access. The first reason is kept. Raises OSError."""
        if not self.is_recorded:
            replace_file(self._record, f"{reason}\n".encode())

    def certified_users(self) -> list[str]:
        """Return the other users whose certificates are in the folder."""
        return sorted(path.stem for path in glob(self._certificates, "*.crt") if path.stem not in OWNERS_PROGRAMS)
