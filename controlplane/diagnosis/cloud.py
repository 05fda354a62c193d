"""Finds a cloud provider that fails, for example because of a typo in its settings. The cloud controllers write the
cause into a ConfigMap."""

from __future__ import annotations

from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.base.formats.text import printable
from controlplane.client.interface import ApiClient
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap

__all__ = ["NAME", "NAMESPACE", "PROBLEM", "read_cloud_findings"]

NAMESPACE: Final = "kube-system"
NAME: Final = "cloud-provider-status"
#: The key of the cause in the ConfigMap.
PROBLEM: Final = "problem"


async def read_cloud_findings(client: ApiClient) -> list[ClusterFinding]:
    """Return the provider's problem, if it has one. Raises StatusError."""
    try:
        status = await client.get(ConfigMap, NAME, namespace=NAMESPACE, serializable=True)
    except StatusError as error:
        if error.code is Code.NOT_FOUND:
            return []
        if error.code is Code.PERMISSION_DENIED:
            what = f"the cloud provider was not checked: {error.message}"
            return [ClusterFinding("workload_unchecked", what, "Try again, as a user who may read its ConfigMap")]
        raise
    if not (problem := status.data.get(PROBLEM)):
        return []
    remedy = f"Correct that; if the cluster has no provider any more, delete the ConfigMap {NAMESPACE}/{NAME}"
    return [ClusterFinding("cloud_provider_failing", printable(problem), remedy, "Cloud provider", "failing")]
