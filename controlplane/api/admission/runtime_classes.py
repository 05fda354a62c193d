"""Applies the RuntimeClass of a new pod to its spec.

The handler of the class is not stored in the pod. The agent looks it up when it creates the pod sandbox (``node``).
"""

from __future__ import annotations

from controlplane.api.registry import Kind
from controlplane.api.rules.node import complete_spec
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.errors import Code
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.node_v1_pb2 import RuntimeClass

__all__ = ["RuntimeClasses"]


class RuntimeClasses:
    """Applies RuntimeClasses to new pods."""

    def __init__(self, store: ObjectStore, classes: Kind) -> None:
        self._store = store
        self._classes = classes

    async def complete(self, pod: Pod) -> None:
        """Set the overhead of a new pod, and the node selector and tolerations that its RuntimeClass requires.

        Raises:
            ApiError: Forbidden, the class does not exist, or the pod contradicts it.
        """
        name = pod.spec.runtimeClassName
        if not name:
            return  # unlike Kubernetes, accept a pod with its own overhead, because some programs rely on it
        try:
            runtime = await self._find(name)
        except ValueError as error:  # the class was written to the store directly and is invalid
            raise _forbidden(pod, f'pod rejected: RuntimeClass "{name}" cannot be read: {error}') from error
        if runtime is None:
            raise _forbidden(pod, f'pod rejected: RuntimeClass "{name}" not found')
        if why := complete_spec(pod.spec, runtime):
            raise _forbidden(pod, why)

    async def _find(self, name: str) -> RuntimeClass | None:
        for serializable in (True, False):  # read with a quorum if this replica, which may lag, does not know the class
            found = await self._store.get(self._classes, "", name, serializable=serializable)
            if found is not None:
                return as_message(found.message(), RuntimeClass)
        return None


def _forbidden(pod: Pod, why: str) -> ApiError:
    text = f'pods "{pod.metadata.name or pod.metadata.generateName}" is forbidden: {why}'
    return ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
