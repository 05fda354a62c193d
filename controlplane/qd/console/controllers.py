"""The rows of Deployments, StatefulSets, DaemonSets and Jobs, which the page calls workloads.

A row has the number of ``ready`` and ``wanted`` pods; for a Job, these are the succeeded and the needed pods.
``status`` is a word or two, and ``reason`` explains it. ``is_problem`` is True if the problems of its pods do not
explain why a workload fails.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.base.formats.wording import counted
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.qd.console.pod_health import PodHealth
from controlplane.qd.console.rows import BAD, GOOD, IDLE, MESSAGE_CHARS_MAX, UNSURE, Row

__all__ = ["Server", "job_row", "server_row", "wanted_pods"]

#: A workload whose pods run until they are stopped.
Server = Deployment | StatefulSet | DaemonSet

#: A new workload may take this long to create its first pod.
_PATIENCE_MS: Final = 20_000
#: A failed Job is a problem for this long, like a failed pod.
_FAILED_MS: Final = 3_600_000


def wanted_pods(workload: Server) -> int:
    """The number of pods that a workload should have."""
    if isinstance(workload, DaemonSet):
        return workload.status.desiredNumberScheduled
    return workload.spec.replicas if workload.spec.HasField("replicas") else 1


def server_row(workload: Server, health: PodHealth) -> Row:
    """The row of a Deployment, StatefulSet or DaemonSet."""
    meta, wanted = workload.metadata, wanted_pods(workload)
    pods = health.of_workload(meta.namespace, workload.DESCRIPTOR.name, meta.name)
    if isinstance(workload, DaemonSet):
        reported, updated = workload.status.numberReady, workload.status.updatedNumberScheduled
    else:
        reported, updated = workload.status.readyReplicas, workload.status.updatedReplicas
    ready = pods.count(GOOD) if pods else reported  # the user may not be allowed to read pods
    row = _row(workload, ready, wanted)
    conditions = workload.status.conditions
    if failure := _condition(conditions, "ReplicaFailure", "True") or _condition(conditions, "Progressing", "False"):
        return row | _failed(failure) | {"is_problem": True}
    if wanted == 0:
        return row | {"status": "no node matches" if isinstance(workload, DaemonSet) else "scaled to 0"}
    if not pods and not ready and meta.creationTimestamp.seconds * 1000 < health.now_ms - _PATIENCE_MS:
        return row | {"state": BAD, "status": "no pod is ready", "is_problem": True}
    if failing := pods.count(BAD):
        return row | {"state": BAD, "status": f"{counted(failing, 'pod')} failing"}
    if updated < min(wanted, len(pods) or ready) and ready:
        is_paused = isinstance(workload, Deployment) and workload.spec.paused
        status = "rollout paused" if is_paused else "updating"
        return row | {"state": UNSURE, "status": status, "reason": f"{updated} of {wanted} pods are up to date"}
    if ready < wanted:
        return row | {"state": UNSURE, "status": "waiting for pods"}
    return row | {"state": GOOD, "status": "ready"}


def job_row(job: Job, health: PodHealth) -> Row:
    """The row of a Job."""
    row = _row(job, job.status.succeeded, job.spec.completions if job.spec.HasField("completions") else 1)
    conditions = job.status.conditions
    if failure := _condition(conditions, "Failed", "True"):
        is_recent = failure.lastTransitionTime.seconds * 1000 > health.now_ms - _FAILED_MS
        return row | _failed(failure) | {"is_problem": is_recent}
    if _condition(conditions, "Complete", "True"):
        return row | {"status": "complete"}
    if job.spec.suspend:
        return row | {"status": "suspended"}
    if failing := health.of_workload(job.metadata.namespace, "Job", job.metadata.name).count(BAD):
        return row | {"state": BAD, "status": f"{counted(failing, 'pod')} failing"}
    if job.status.failed:
        return row | {"state": UNSURE, "status": "retrying", "reason": f"{counted(job.status.failed, 'pod')} failed"}
    return row | ({"state": GOOD, "status": "running"} if job.status.active else {"state": UNSURE, "status": "waiting"})


def _row(workload: Server | Job, ready: int, wanted: int) -> Row:
    name = f"{workload.metadata.namespace}/{workload.metadata.name}"
    return {
        "kind": workload.DESCRIPTOR.name, "name": name, "ready": ready, "wanted": wanted,
        "state": IDLE, "status": "", "reason": "", "is_problem": False,
    }  # fmt: skip


def _condition(conditions: Iterable[Any], kind: str, status: str) -> Any:
    return next((one for one in conditions if (one.type, one.status) == (kind, status)), None)


def _failed(condition: Any) -> Row:
    return {"state": BAD, "status": condition.reason or "failed", "reason": condition.message[:MESSAGE_CHARS_MAX]}
