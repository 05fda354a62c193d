"""Describes the backups of a cluster. A cluster without backups has no problem, but its operator should know."""

from __future__ import annotations

from typing import Final

from controlplane.client import ApiClient, ApiError
from controlplane.client.backup_objects import read_status
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.backup_health import BackupProblem, problems_of, summary_of, unknowns_of

__all__ = ["NONE", "finding_of", "read_backup_findings", "read_backups"]

NONE: Final = "no copy outside the cluster, and volumes have none; run `qd backup enable LOCATION`"


async def read_backups(client: ApiClient, now_ms: int) -> dict[str, str] | None:
    """Return the facts about the backups, by heading. They are empty if backups are off, and None if the cluster does
    not answer or the user may not read them."""
    try:
        status = await read_status(client)
    except ApiError:
        return None
    return summary_of(status, now_ms) if status is not None and status.plan.enabled else {}


async def read_backup_findings(client: ApiClient, now_ms: int, revision: int) -> list[ClusterFinding]:
    """Return the problems of the backups. The replicas report most of them too, but up to some seconds later."""
    try:
        status = await read_status(client)
    except ApiError as error:
        what = f"the backups were not checked: {error.message}"
        return [ClusterFinding("backup_unknown", what, "Try again, as a user who may read their ConfigMap")]
    problems = [*problems_of(status, now_ms), *unknowns_of(status, revision)] if status is not None else []
    return [finding_of(one) for one in problems]


def finding_of(problem: BackupProblem) -> ClusterFinding:
    return ClusterFinding(**problem._asdict())
