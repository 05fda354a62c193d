"""Deletes the files that a terminated pod still has on its node. Its logs and its status stay until the pod is deleted.

Invariant: no container of the pod runs, or can run again. The files of claims, of NFS and of hostPath are never
deleted: the pod's directory has only links to them, and ``remove_tree`` neither follows links nor enters mounts.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.rules.restart import ephemeral_containers
from node.storage.device_volumes import release_devices
from node.storage.nfs_volumes import release_nfs

__all__ = ["release_storage"]


async def release_storage(layout: Layout, pod: Pod) -> None:
    """Unmount a pod's volumes, and delete its emptyDirs, Secrets and tokens. As with a kubelet, an evicted pod also
    loses the files that its containers wrote elsewhere. Raises OSError."""
    uid = pod.metadata.uid
    await release_devices(layout, uid)
    release_nfs(layout, uid)
    unmount_below(layout.volumes(uid))  # volumes in memory
    directories = [layout.volumes(uid)]
    if pod.status.reason == "Evicted":
        containers = (*pod.spec.initContainers, *pod.spec.containers, *ephemeral_containers(pod))
        directories += [layout.tmp(uid), *(layout.container_dir(uid, one.name) for one in containers)]
    for directory in directories:
        with suppress(FileNotFoundError):
            await asyncio.to_thread(remove_tree, directory)
    layout.protect_volumes()
