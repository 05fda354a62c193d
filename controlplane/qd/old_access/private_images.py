"""Finds the pods that may run a private image only because another pod has pulled it to their node."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_borrowed_images"]


def find_borrowed_images(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the running pods without pull secrets whose image a pod with pull secrets has on the same node.

    Only the registry knows whether the image is private. There is no grant, because the owner must choose credentials.
    """
    pods = cluster.all(Pod)
    pulled = {(pod.spec.nodeName, image) for pod in pods if pod.spec.imagePullSecrets for image in _images_of(pod)}
    for pod in pods:
        shared = sorted(image for image in _images_of(pod) if (pod.spec.nodeName, image) in pulled)
        if shared and pod.status.phase == "Running" and not pod.spec.imagePullSecrets:
            effect = f"it goes on, but if {shared[0]} is private, a pod that replaces it needs imagePullSecrets"
            yield Reliance(f"pod {queue_key(pod)}", effect)


def _images_of(pod: Pod) -> set[str]:
    images = {one.image for one in (*pod.spec.initContainers, *pod.spec.containers)}
    images |= {one.volumeSource.image.reference for one in pod.spec.volumes}
    return images - {"", HOST_IMAGE}
