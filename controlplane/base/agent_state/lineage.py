"""The files that show that an agent has belonged to a cluster, for programs that manage its state directory."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.files.presence import glob

__all__ = ["LINEAGE_FILE", "agent_trace", "release_agent"]

#: Names the cluster to which the agent's pods and volumes belong.
LINEAGE_FILE: Final = "lineage"
#: An agent writes these only after a cluster has welcomed it. Agents up to 0.9.0 wrote no ``LINEAGE_FILE``.
_TRACES: Final = (LINEAGE_FILE, "ranges.json", "podips.json", "pods/*", "volumes/[!.]*")


def agent_trace(state_dir: Path) -> Path | None:
    """Return a file which shows that the agent has been a node of a cluster."""
    found = (path for pattern in _TRACES for path in glob(state_dir, pattern))
    return next((path for path in found if path.name != "lost+found"), None)


def release_agent(state_dir: Path) -> None:
    """Let the agent obey the next cluster that it reaches. That cluster ends the pods that it does not know; persistent
    volumes stay on the disk. Raises OSError."""
    (state_dir / LINEAGE_FILE).unlink(missing_ok=True)
