"""Describes the backups of a cluster. A cluster without backups has no problem, but its operator should know."""

from __future__ import annotations

from typing import Final

from controlplane.client import ApiClient, ApiError
from controlplane.client.backup_objects import read_status
from controlplane.kube.backup_health import summary_of

__all__ = ["NONE", "read_backups"]

NONE: Final = "no copy outside the cluster, and volumes have none; run `qd backup enable LOCATION`"


async def read_backups(client: ApiClient, now_ms: int) -> dict[str, str] | None:
    """Return the facts about the backups, by heading. They are empty if backups are off, and None if the cluster does
    not answer or the user may not read them."""
    try:
        status = await read_status(client)
    except ApiError:
        return None
    return summary_of(status, now_ms) if status is not None and status.plan.enabled else {}
