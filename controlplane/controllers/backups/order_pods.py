"""Stops and replaces the pods of a restore order. Pods without a controller are created again."""

from __future__ import annotations

import contextlib

from controlplane.client.backup_objects import list_objects, recreated_pod
from controlplane.client.interface import AlreadyExistsError, NotFoundError
from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.kube.backups import claim_of
from controlplane.kube.objects import pod_is_finished
from controlplane.kube.volume_groups import claim_keys
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["OrderPods"]


class OrderPods:
    """The pods of one order. The coroutines raise ApiError, and must be repeated until they return True."""

    def __init__(self, term: BackupTerm) -> None:
        self._term = term
        self._has_listed = False
        #: The pods that must go, by UID, as they were before their deletion.
        self._going: dict[str, Pod] = {}

    async def stop(self, volumes: VolumeGroup, *, is_lost: bool) -> bool:
        """Delete the pods that had a node when the volumes lost their directories. Return whether they are gone. They
        are listed after that change and without a cache, so that no pod that has seen an old handle is missed."""
        pods = await self._list(volumes)
        if not self._has_listed:
            self._going, self._has_listed = self._going | pods, True
        silent = {uid for uid, pod in pods.items() if not self._term.inventory.is_ready(pod.spec.nodeName)}
        await self._remove(pods, silent if is_lost else set())
        return not self._going

    async def gather(self, volumes: VolumeGroup, node: str) -> bool:
        """Replace the pods on other nodes than ``node``. They cannot have started, because the directories are not
        there. Return False while a pod on a ready node has not ended."""
        pods = await self._list(volumes)
        strays = {uid: pod for uid, pod in pods.items() if pod.spec.nodeName != node and not pod_is_finished(pod)}
        self._going = strays | self._going
        await self._remove(pods, set(strays))
        return not any(self._term.inventory.is_ready(pod.spec.nodeName) for pod in self._going.values())

    async def _list(self, volumes: VolumeGroup) -> dict[str, Pod]:
        claims = {claim_of(one) for one in volumes if self._term.inventory.claim(one) is not None}
        pods = await list_objects(self._term.env.client, Pod, volumes[0].spec.claimRef.namespace) if claims else []
        users = (pod for pod in pods if pod.spec.nodeName and not claims.isdisjoint(claim_keys(pod)))
        return {pod.metadata.uid: pod for pod in users if not _is_over(pod)}

    async def _remove(self, pods: dict[str, Pod], at_once: set[str]) -> None:
        client = self._term.env.client
        for uid, pod in list(self._going.items()):
            if uid in at_once or (uid in pods and not pods[uid].metadata.HasField("deletionTimestamp")):
                meta, grace_s = pod.metadata, 0 if uid in at_once else None
                with contextlib.suppress(NotFoundError):
                    await client.delete(Pod, meta.name, namespace=meta.namespace, uid=uid, grace_period_s=grace_s)
            if uid in at_once or uid not in pods:
                if (again := recreated_pod(pod)) is not None:
                    with contextlib.suppress(AlreadyExistsError, NotFoundError):  # its namespace may be gone
                        await client.create(again)
                del self._going[uid]


def _is_over(pod: Pod) -> bool:
    """Whether only finalizers keep the pod's object."""
    return pod.metadata.HasField("deletionTimestamp") and not pod.metadata.deletionGracePeriodSeconds
