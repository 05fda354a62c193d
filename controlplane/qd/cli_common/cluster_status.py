"""Asks the cluster that a command names for its status."""

from __future__ import annotations

from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.machine.status import ClusterStatus, read_status

__all__ = ["gather"]


async def gather(settings: CliSettings) -> ClusterStatus:
    """Ask every replica for its status, and one of them for the nodes and pods.

    Raises:
        ConfigError: no cluster was given and there is none here.
    """
    endpoints = settings.resolve_endpoints()
    return await read_status(
        endpoints, settings.credentials(), settings.local_at(endpoints), are_saved=not settings.endpoints
    )
