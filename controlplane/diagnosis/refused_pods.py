"""Finds the workloads whose pods default Pod Security refuses. Such pods never exist, so no other rule sees them."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from controlplane.base.errors import Code, StatusError
from controlplane.client import NotFoundError
from controlplane.client.interface import ApiClient
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, ReplicaSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Event, Namespace, ReplicationController

__all__ = ["read_refusal_findings"]

_CREATORS: Final[dict[str, Any]] = {
    kind.DESCRIPTOR.name: kind for kind in (DaemonSet, Job, ReplicaSet, ReplicationController, StatefulSet)
}
#: Maximum number of workloads that are read.
_EXAMINED_MAX: Final = 20


async def read_refusal_findings(client: ApiClient) -> list[ClusterFinding]:
    """Examine the workloads whose Events report a refusal, beginning with the newest. Raises StatusError."""
    try:
        events = (await client.list(Event, field_selector="reason=FailedCreate", serializable=True)).items
        refused = {
            (one.involvedObject.kind, one.metadata.namespace, one.involvedObject.name): None
            for one in sorted(events, key=lambda one: -one.lastTimestamp.seconds)
            if "violates PodSecurity" in one.message and one.involvedObject.kind in _CREATORS
        }
        found = []
        for kind, namespace, name in list(refused)[:_EXAMINED_MAX]:
            with suppress(NotFoundError):  # an Event outlives its object
                found += await _of_workload(client, kind, namespace, name)
    except StatusError as error:
        if error.code is Code.PERMISSION_DENIED:
            what = f"refused pods were not searched: {error.message}"
            return [ClusterFinding("workload_unchecked", what, "Try again, as a user who may list Events")]
        raise
    return found


async def _of_workload(client: ApiClient, kind: str, namespace: str, name: str) -> list[ClusterFinding]:
    from controlplane.api.admission.pod_security import refused_by_default, waiver_for  # a slow import

    stored = await client.get(info_of(_CREATORS[kind]).as_type, name, namespace=namespace, serializable=True)
    workload, _ = read_message(stored, _CREATORS[kind])
    home = await client.get(Namespace, namespace, serializable=True)
    reasons = refused_by_default(home, workload.spec.template)
    if not reasons or getattr(workload.spec, "replicas", 1) == 0:
        return []
    what = f"its namespace has no Pod Security label, so the level baseline refuses its pods: {', '.join(reasons)}"
    waiver = waiver_for(reasons)
    remedy = f"Change the pods, or let the namespace's users {waiver.price}: `{waiver.command(namespace)}`"
    return [ClusterFinding("pods_refused", what, remedy, f"{kind} {namespace}/{name}")]
