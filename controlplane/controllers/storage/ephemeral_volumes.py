"""Create the PersistentVolumeClaims of ephemeral volumes. Each claim is owned by its pod and is deleted with it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.client.interface import AlreadyExistsError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.ownership import controller_of, controller_reference
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.kube.volumes import claim_name
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim, Pod, Volume

__all__ = ["EphemeralVolumes"]

_CLAIM_ROW: Final[Any] = info_of(PersistentVolumeClaim).as_type


class EphemeralVolumes(Controller):
    name = "ephemeral-volume"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._pods = env.caches.of(Pod)
        self._pods.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        return filter(None, self.search_keys())

    def search_keys(self) -> Iterable[str | None]:
        return (queue_key(pod) if _lacks_claims(pod) else None for pod in self._pods.list())

    def _changed(self, old: Pod | None, new: Pod | None) -> None:
        if old is None and new is not None and _lacks_claims(new):
            self.enqueue(queue_key(new))

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        pod = self._pods.get(name, namespace)
        if pod is None or not _lacks_claims(pod):
            return None
        for volume in pod.spec.volumes:
            if volume.volumeSource.HasField("ephemeral"):
                await self._make(pod, volume)
        return None

    async def _make(self, pod: Pod, volume: Volume) -> None:
        claim = new_claim(pod, volume)
        try:
            await self.env.client.create(as_unstructured(claim, "v1"))
        except AlreadyExistsError:
            found = await self.env.client.get(_CLAIM_ROW, claim.metadata.name, namespace=pod.metadata.namespace)
            owner = controller_of(found.metadata)
            if owner is None or owner.uid != pod.metadata.uid:
                name = f"{pod.metadata.namespace}/{claim.metadata.name}"
                why = f"PVC {name} was not created for pod {queue_key(pod)} (pod is not owner)"
                self.env.events.event(pod, "Warning", "FailedBinding", why)
                raise  # an earlier pod of this name may be terminating, and its claim is deleted with it
        except NotFoundError:  # the namespace does not exist
            return


def new_claim(pod: Pod, volume: Volume) -> PersistentVolumeClaim:
    """The claim for an ephemeral volume of a pod."""
    template = volume.volumeSource.ephemeral.volumeClaimTemplate
    claim = PersistentVolumeClaim(spec=template.spec)
    claim.metadata.labels.update(template.metadata.labels)
    claim.metadata.annotations.update(template.metadata.annotations)
    claim.metadata.name, claim.metadata.namespace = claim_name(pod, volume), pod.metadata.namespace
    claim.metadata.ownerReferences.append(controller_reference(pod))
    return claim


def _lacks_claims(pod: Pod) -> bool:
    """Whether claims for this pod may be missing: it has ephemeral volumes and is neither finished nor being
    deleted."""
    going = pod.metadata.HasField("deletionTimestamp") or pod_is_finished(pod)
    return not going and any(volume.volumeSource.HasField("ephemeral") for volume in pod.spec.volumes)
