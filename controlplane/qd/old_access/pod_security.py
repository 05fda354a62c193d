"""Finds the pods and workloads that a namespace without a Pod Security label no longer accepts."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api.admission.newcomers import GRANTING, access_given_by
from controlplane.api.admission.pod_security import ENFORCE_LABEL, refused_by_default, waiver_for
from controlplane.base.security.sharing import OWNERS_PROGRAMS
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod
from controlplane.qd.old_access import grants
from controlplane.qd.old_access.old_cluster import OldCluster, PodSource
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_pods_refused_by_default"]


def find_pods_refused_by_default(cluster: OldCluster) -> Iterator[Reliance]:
    """A local cluster has no default while only its owner has access."""
    if cluster.is_local and not _is_shared(cluster):
        return
    namespaces = {one.metadata.name: one for one in cluster.all(Namespace)}
    listed = set()
    for source in cluster.pod_sources():
        if reliance := _reliance(source, namespaces):
            listed.add(source.namespace)
            yield reliance
    # A webhook may add to a pod what its template lacks, such as a privileged sidecar.
    for pod in cluster.all(Pod):
        is_hidden = pod.metadata.namespace not in listed and not pod_is_finished(pod)
        if is_hidden and (reliance := _reliance(PodSource(pod), namespaces)):
            listed.add(pod.metadata.namespace)
            yield reliance


def _reliance(source: PodSource, namespaces: dict[str, Namespace]) -> Reliance | None:
    namespace = namespaces.get(source.namespace)
    is_mirror = isinstance(source.owner, Pod) and MIRROR_ANNOTATION in source.owner.metadata.annotations
    if namespace is None or is_mirror or not (reasons := refused_by_default(namespace, source.pod)):
        return None
    effect = f"running pods go on, but new ones will be refused ({', '.join(reasons)})"
    return Reliance(str(source), effect, grants.set_label(namespace, ENFORCE_LABEL, waiver_for(reasons).level))


def _is_shared(cluster: OldCluster) -> bool:
    has_users = any(user.name not in OWNERS_PROGRAMS for user in cluster.users)
    return (
        cluster.is_shared
        or has_users
        or any(access_given_by(kind, obj) for kind in GRANTING for obj in cluster.all(kind.message))
    )
