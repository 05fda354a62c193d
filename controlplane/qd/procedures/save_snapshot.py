"""Saves a snapshot of the whole state of a running cluster as a plain file."""

from __future__ import annotations

from pathlib import Path

from controlplane.qd.cli_common.common import CliSettings
from controlplane.recovery.download import download_snapshot

__all__ = ["save_snapshot"]


async def save_snapshot(settings: CliSettings, path: Path) -> tuple[int, int]:
    """Call ``download_snapshot`` for the command's cluster."""
    return await download_snapshot(settings.resolve_endpoints(), settings.credentials(), path)
