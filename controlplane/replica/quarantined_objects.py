"""Tells users which objects are quarantined. Controllers rarely work on these objects, because managers ended while
they worked on them."""

from __future__ import annotations

from typing import Final

from controlplane.api.kinds import ServedKinds
from controlplane.base.event_loop.work_marks import QUARANTINE_S
from controlplane.client.caches import EventSink
from controlplane.client.interface import ApiClient, ApiError
from controlplane.kube.kinds import KindInfo

__all__ = ["quarantine_problem", "tell_quarantined"]

#: The resource that a controller's keys refer to, if it differs from the controller's own name.
_RESOURCES: Final = {
    "disruption": "poddisruptionbudgets",
    "endpointslice": "services",
    "persistentvolume": "persistentvolumeclaims",
    "podautoscaler": "horizontalpodautoscalers",
    "scheduler": "pods",
}


def _parts(name: str) -> tuple[str, str, str]:
    """Split the name of an object as in ``ManagerState.ended_on`` into the controller, the resource, and NAMESPACE/NAME
    or NAME."""
    controller, _, key = name.partition("|")
    resource, separator, object_key = key.rpartition("|")
    return controller, resource if separator else _RESOURCES.get(controller, f"{controller}s"), object_key


def quarantine_problem(name: str) -> str:
    """Describe a quarantined object for ``qd status``."""
    controller, resource, key = _parts(name)
    return (
        f"{resource} {key}: two manager processes in a row hung, crashed or ran out of memory while the controller "
        f"{controller} processed this object. The controller retries it every {QUARANTINE_S / 60:g} minutes, and "
        "processes all other objects as usual. Change or delete the object"
    )


async def tell_quarantined(name: str, client: ApiClient, kinds: ServedKinds, events: EventSink) -> None:
    """Record an Event about the object, if it exists."""
    controller, resource, key = _parts(name)
    namespace, _, object_name = key.rpartition("/")
    try:
        info = KindInfo.of(kinds.of_resource(resource))
        found = await client.get(info.as_type, object_name, namespace=namespace)
    except ApiError:
        return  # the key does not stand for a single object, or the object is gone
    why = f"Two manager processes in a row ended while the controller {controller} processed this object"
    events.event(found, "Warning", "Quarantined", why)
