"""Pod priority: sets the priority of new pods from their PriorityClass.

The scheduler schedules pods with a higher ``spec.priority`` first. If necessary, it evicts pods with a lower priority,
unless the ``preemptionPolicy`` of the new pod is ``Never``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.api.rules.core.pod_served import is_made_by_controller
from controlplane.api.rules.scheduling import SYSTEM
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.errors import Code
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["PodPriorities"]

_PREEMPT: Final = "PreemptLowerPriority"


class PodPriorities:
    """Sets the priority of new pods.

    Attributes:
        may_have: as in ``quotas.NamespaceLimits``.
    """

    def __init__(self, store: ObjectStore, classes: Kind) -> None:
        self.may_have: Callable[[str], bool] = lambda _resource: True
        self._store = store
        self._classes = classes

    async def complete(self, pod: Pod) -> None:
        """Set the priority of a new pod.

        If the pod names no class and no class is the default, the pod keeps its own priority, or gets 0.

        Raises:
            ApiError: Forbidden, the class does not exist, or its priority or preemption policy differs from the pod's
                own.
        """
        spec = pod.spec
        if spec.priorityClassName:
            found = await self._find(spec.priorityClassName)
            if found is None:
                if is_made_by_controller(pod.metadata):
                    return  # its template may be older than the support for priority classes
                raise _forbidden(pod, f"no PriorityClass with name {spec.priorityClassName} was found")
        else:
            default = await self._default()
            if default is None:
                spec.priority, spec.preemptionPolicy = spec.priority, spec.preemptionPolicy or _PREEMPT
                return
            found, spec.priorityClassName = default
        value, policy = found
        if spec.HasField("priority") and spec.priority != value:
            raise _forbidden(
                pod,
                f"the integer value of priority ({spec.priority}) must not be provided in pod spec; priority admission "
                f"controller computed {value} from the given PriorityClass name",
            )
        if spec.preemptionPolicy and spec.preemptionPolicy != policy:
            raise _forbidden(
                pod,
                f"the string value of PreemptionPolicy ({spec.preemptionPolicy}) must not be provided in pod spec; "
                f"priority admission controller computed {policy} from the given PriorityClass name",
            )
        spec.priority, spec.preemptionPolicy = value, policy

    async def _default(self) -> tuple[tuple[int, str], str] | None:
        """Return the priority, preemption policy and name of the default class, or None."""
        if not self.may_have(self._classes.resource):
            return None
        classes = (await list_page(self._store.kv, self._classes, "", serializable=True)).objects()
        said = [(fields_of(one), one.metadata.name) for one in classes]
        return min(((_read(fields), name) for fields, name in said if fields.get("globalDefault")), default=None)

    async def _find(self, name: str) -> tuple[int, str] | None:
        if name in SYSTEM:
            return SYSTEM[name], _PREEMPT
        for serializable in (True, False):  # read with a quorum if this replica, which may lag, does not know the class
            found = await self._store.get(self._classes, "", name, serializable=serializable)
            if found is not None:
                return _read(fields_of(found.message()))
        return None


def _read(fields: Mapping[str, Any]) -> tuple[int, str]:
    return int(fields.get("value", 0)), str(fields.get("preemptionPolicy") or _PREEMPT)


def _forbidden(pod: Pod, why: str) -> ApiError:
    text = f'pods "{pod.metadata.name or pod.metadata.generateName}" is forbidden: {why}'
    return ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
