"""Pod priority: sets the priority of new pods from their PriorityClass.

The scheduler schedules pods with a higher ``spec.priority`` first. If necessary, it evicts pods with a lower priority,
unless the ``preemptionPolicy`` of the new pod is ``Never``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from controlplane.api.admission.earlier_rules import EarlierRules
from controlplane.api.admission.step import Write
from controlplane.api.registry import Kind
from controlplane.api.rules.scheduling import SYSTEM
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.pb.k8s.core_v1_pb2 import PodSpec
from controlplane.pb.k8s.scheduling_v1_pb2 import PriorityClass

__all__ = ["PodPriorities"]

_PREEMPT: Final = "PreemptLowerPriority"


class PodPriorities:
    """Sets the priority of new pods.

    Attributes:
        may_have: as in ``quotas.NamespaceLimits``.
    """

    def __init__(self, store: ObjectStore, classes: Kind, earlier_rules: EarlierRules) -> None:
        self._earlier_rules = earlier_rules
        self.may_have: Callable[[str], bool] = lambda _resource: True
        self._store = store
        self._classes = classes

    async def complete(self, write: Write) -> None:
        """Set the priority of a new pod from its class, or else from the default class. Without either, it is 0.

        Raises:
            ApiError: Forbidden, the class does not exist, or its priority or preemption policy differs from the pod's
                own.
        """
        spec = write.new.spec
        if spec.priorityClassName:
            found = await self._find(spec.priorityClassName)
        elif (default := await self._default()) is not None:
            found, spec.priorityClassName = default
        else:
            found = 0, _PREEMPT
        why = _contradiction(spec, found)
        if found is not None and not why:
            spec.priority, spec.preemptionPolicy = found
        elif (spec.priorityClassName and found is not None) or not await self._earlier_rules.apply_to(write):
            # No release has admitted a pod that contradicts an existing class.
            raise write.forbidden(why)

    async def check_single_default(self, write: Write) -> None:
        """Refuse a second PriorityClass with ``globalDefault``. Raises ApiError: Forbidden."""
        if not write.new.globalDefault or (write.old and write.old.globalDefault):
            return
        for other in (await list_page(self._store.kv, self._classes, "")).objects():
            if other.globalDefault:
                why = f"PriorityClass {other.metadata.name} is already marked as default. Only one default can exist"
                raise write.forbidden(why)

    async def _default(self) -> tuple[tuple[int, str], str] | None:
        """Return the priority, preemption policy and name of the default class, or None."""
        if not self.may_have(self._classes.resource):
            return None
        classes = (await list_page(self._store.kv, self._classes, "", serializable=True)).objects()
        return min(((_read(one), one.metadata.name) for one in classes if one.globalDefault), default=None)

    async def _find(self, name: str) -> tuple[int, str] | None:
        if name in SYSTEM:
            return SYSTEM[name], _PREEMPT
        for serializable in (True, False):  # read with a quorum if this replica, which may lag, does not know the class
            found = await self._store.get(self._classes, "", name, serializable=serializable)
            if found is not None:
                return _read(found.message())
        return None


def _read(found: PriorityClass) -> tuple[int, str]:
    return found.value, found.preemptionPolicy or _PREEMPT


def _contradiction(spec: PodSpec, found: tuple[int, str] | None) -> str:
    """Return why a pod cannot have the priority and the policy of its class, or an empty string."""
    if found is None:
        return f"no PriorityClass with name {spec.priorityClassName} was found"
    value, policy = found
    if spec.HasField("priority") and spec.priority != value:
        return (
            f"the integer value of priority ({spec.priority}) must not be provided in pod spec; priority admission "
            f"controller computed {value} from the given PriorityClass name"
        )
    if spec.HasField("preemptionPolicy") and spec.preemptionPolicy != policy:
        return (
            f"the string value of PreemptionPolicy ({spec.preemptionPolicy}) must not be provided in pod spec; "
            f"priority admission controller computed {policy} from the given PriorityClass name"
        )
    return ""
