"""Keeps restic inside volumes whose pods run.

restic opens each file by its path. A pod that replaces a directory with a symbolic link, after restic has listed that
directory, could lead restic to the files of the node. So restic gets mounts on which the kernel follows no link.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.processes.tether import tethered
from controlplane.client.restic.command import Restic

__all__ = ["confined"]

log = logging.getLogger("quarterdeck.backup")

_HELPER: Final = Path(__file__).with_name("symlinks_helper.py")


async def confined(restic: Restic, volumes: Sequence[Path]) -> Restic:
    """Return a restic that follows no symbolic link in these directories. If the agent cannot create such mounts, log
    the reason, and return ``restic`` unchanged. Raises OSError."""
    helper = [sys.executable, "-IS", str(_HELPER), *(str(volume.absolute()) for volume in volumes), "--"]
    async with tethered([*helper, sys.executable, "-IS", "-c", ""], prefix=restic.as_root) as trial:
        if await trial.wait() != 0:
            log.warning("event=backup_not_confined reason=%r", "; ".join(trial.errors))
            return restic
    return replace(restic, as_root=[*restic.as_root, *helper])
