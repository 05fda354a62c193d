"""Tells the owner of a local cluster what a new user changes, for ``qd certs issue user``."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.security.sharing import Sharing
from controlplane.client import GrpcClient
from controlplane.diagnosis.finding import listed
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, ReplicaSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod, ReplicationController
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.pod_security import find_pods_refused_by_default

__all__ = ["share_local_cluster"]

_KINDS: Final = (Namespace, Pod, CronJob, DaemonSet, Deployment, Job, ReplicaSet, ReplicationController, StatefulSet)


async def share_local_cluster(folder: Path, user: str) -> None:
    """If a folder has a local cluster, record its new user, and name the namespaces that now need a label.

    Raises:
        ConfigError: the folder cannot be written.
    """
    if not LocalCluster.exists(folder):
        return
    try:
        Sharing(folder).record(f"the user {user} has a certificate")
    except OSError as error:
        raise ConfigError(f"cannot write {folder}: {error.strerror or error}") from error
    err.print("this local cluster is shared, so namespaces without a Pod Security label refuse pods with image: host")
    local = LocalCluster.open(folder)
    if not local.running():
        return
    try:
        async with GrpcClient(local.spec.endpoints, credentials=local.credentials()) as client:
            objects = {
                kind.DESCRIPTOR.name: (await client.list(info_of(kind).as_type, serializable=True)).items
                for kind in _KINDS
            }
    except StatusError as error:
        err.print(f"cannot tell which workloads that concerns ({error.message}); `qd status` will name them")
        return
    subjects = defaultdict(list)
    for found in find_pods_refused_by_default(OldCluster(objects)):
        if found.grant is not None:
            subjects[found.grant.command].append(found.subject)
    for command, some in subjects.items():
        err.print(
            f"warning: {listed(some)} will get no new pods. Whoever may edit that namespace can still reach the "
            f"cluster's keys through the running ones. Delete them, or if you trust those users, run: {command}"
        )
