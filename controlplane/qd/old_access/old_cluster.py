"""The objects and users of a cluster of an earlier release, as the finders see them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from controlplane.base.security.identity import Identity
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.objects import pod_is_finished
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, ReplicaSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodSpec, ReplicationController

__all__ = ["OldCluster", "PodSource"]

MessageT = TypeVar("MessageT", bound=Message)

#: The path from each kind to the message that has the metadata and the spec of its pods.
_TEMPLATES: Final[dict[type[Any], tuple[str, ...]]] = {
    CronJob: ("spec", "jobTemplate", "spec", "template"),
    DaemonSet: ("spec", "template"),
    Deployment: ("spec", "template"),
    Job: ("spec", "template"),
    ReplicaSet: ("spec", "template"),
    ReplicationController: ("spec", "template"),
    StatefulSet: ("spec", "template"),
    Pod: (),
}


@dataclass(frozen=True, slots=True)
class PodSource:
    """A workload that can still create pods, or a pod that no such workload describes."""

    owner: Any

    @property
    def namespace(self) -> str:
        return str(self.owner.metadata.namespace)

    @property
    def pod(self) -> Any:
        """The pod or the template. Both have ``metadata`` and ``spec``."""
        return reduce(getattr, _TEMPLATES[type(self.owner)], self.owner)

    @property
    def spec(self) -> PodSpec:
        spec: PodSpec = self.pod.spec
        return spec

    @property
    def pointer(self) -> str:
        """The JSON pointer from the owner to :attr:`pod`."""
        return "".join(f"/{name}" for name in _TEMPLATES[type(self.owner)])

    @property
    def can_change(self) -> bool:
        """Whether the API accepts a change of :attr:`spec`."""
        return not isinstance(self.owner, Pod | Job)

    def __str__(self) -> str:
        return f"{self.owner.DESCRIPTOR.name.lower()} {self.namespace}/{self.owner.metadata.name}"


@dataclass(frozen=True, slots=True)
class OldCluster:
    """The stored state of a cluster.

    Attributes:
        objects: the objects by the name of their kind. Events, Leases and ConfigMaps are left out.
        users: the holders of the valid certificates in this machine's folder ``pki``, except the administrator.
        is_local: whether ``qd local up`` runs the cluster.
        has_roles: False for the releases that gave every user full access without a binding.
        is_shared: whether the folder of a local cluster shows that somebody else than its owner has access.
    """

    objects: Mapping[str, Sequence[Any]]
    users: Sequence[Identity] = ()
    is_local: bool = False
    has_roles: bool = True
    is_shared: bool = False

    def all(self, kind: type[MessageT]) -> list[MessageT]:
        """Return new copies of all objects of a built-in kind."""
        return [read_message(obj, kind)[0] for obj in self.objects.get(kind.DESCRIPTOR.name, ())]

    def pod_sources(self) -> Iterator[PodSource]:
        """Yield each workload once, without the ReplicaSets, Jobs and pods that it controls. The pods of operators'
        own kinds are yielded themselves."""
        candidates = [obj for kind in _TEMPLATES for obj in self.all(kind)]
        uids = {obj.metadata.uid for obj in candidates}
        for obj in candidates:
            is_controlled = any(one.controller and one.uid in uids for one in obj.metadata.ownerReferences)
            if not is_controlled and not _has_ended(obj):
                yield PodSource(obj)


def _has_ended(obj: Any) -> bool:
    if obj.metadata.HasField("deletionTimestamp"):
        return True
    if isinstance(obj, Job):
        return any(one.type in ("Complete", "Failed") and one.status == "True" for one in obj.status.conditions)
    return isinstance(obj, Pod) and pod_is_finished(obj)
