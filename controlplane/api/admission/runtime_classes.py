"""Applies the RuntimeClass of a new pod to its spec.

The handler of the class is not stored in the pod. The agent looks it up when it creates the pod sandbox (``node``).
"""

from __future__ import annotations

from controlplane.api.admission.earlier_rules import EarlierRules
from controlplane.api.admission.step import Write
from controlplane.api.registry import Kind
from controlplane.api.rules.node import complete_spec
from controlplane.api.stored.objects import ObjectStore
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.node_v1_pb2 import RuntimeClass

__all__ = ["RuntimeClasses"]


class RuntimeClasses:
    """Applies RuntimeClasses to new pods."""

    def __init__(self, store: ObjectStore, classes: Kind, earlier_rules: EarlierRules) -> None:
        self._earlier_rules = earlier_rules
        self._store = store
        self._classes = classes

    async def complete(self, write: Write) -> None:
        """Set the overhead of a new pod, and the node selector and tolerations that its RuntimeClass requires.

        Raises:
            ApiError: Forbidden, the class does not exist, or the pod contradicts it.
        """
        pod = write.new
        if not pod.spec.HasField("runtimeClassName"):
            if pod.spec.overhead and not await self._earlier_rules.apply_to(write):
                raise write.forbidden(complete_spec(pod.spec, RuntimeClass()))
            return
        name = pod.spec.runtimeClassName
        try:
            runtime = await self._find(name)
        except ValueError as error:  # the class was written to the store directly and is invalid
            raise write.forbidden(f'pod rejected: RuntimeClass "{name}" cannot be read: {error}') from error
        if runtime is None:
            if not name and await self._earlier_rules.apply_to(write):
                return
            raise write.forbidden(f'pod rejected: RuntimeClass "{name}" not found')
        if why := complete_spec(pod.spec, runtime):
            raise write.forbidden(why)

    async def _find(self, name: str) -> RuntimeClass | None:
        if check_path_segment(name):
            return None
        for serializable in (True, False):  # read with a quorum if this replica, which may lag, does not know the class
            found = await self._store.get(self._classes, "", name, serializable=serializable)
            if found is not None:
                return as_message(found.message(), RuntimeClass)
        return None
