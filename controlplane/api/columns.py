"""The columns of the tables that kubectl prints: the class :class:`Column`, and building blocks for the declarations of
kinds. ``api.tables`` applies them to objects. This module does no I/O and reads no clock.

Only ages make the cells of an unchanged object differ over time. An :class:`AgeCell` stores them as times, so a row is
computed once for each version of an object.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Final

from controlplane.base.formats.times import parse_time
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "AGE", "CREATED", "NAME", "TEMPLATE", "AgeCell", "Cell", "Column", "age", "ago", "containers", "count",
    "custom_cell", "field", "node_status", "pod_ready", "pod_restarts", "pod_status", "selector", "selector_text",
    "some_of", "wide",
]  # fmt: skip


class AgeCell(tuple[str | float, ...]):
    """A cell with ages. It holds texts and times (in seconds since 1970); each time is printed as its age."""

    __slots__ = ()

    def at(self, now_s: float) -> str:
        """The cell's text at the time ``now_s``."""
        return "".join([part if isinstance(part, str) else age(now_s - part) for part in self])


Cell = str | int | AgeCell
#: The path to the pods of a workload.
TEMPLATE: Final = ("spec", "template", "spec")


@dataclass(frozen=True, slots=True)
class Column:
    """One column in the table of a kind.

    Attributes:
        read: computes the cell from the object.
        priority: above 0, only ``-o wide`` shows the column.
        reads_message: if false, ``read`` gets the object as plain values, which the paths of custom kinds need.
    """

    name: str
    read: Callable[[Any], Any]
    type: str = "string"
    priority: int = 0
    description: str = ""
    reads_message: bool = True


_YEAR_DAYS = 365


def age(seconds: float) -> str:
    """A duration as kubectl prints ages: 45s, 3m12s, 5h7m, 2d3h, 40d, 3y20d."""
    total = max(0, int(seconds))
    if total < 120:
        return f"{total}s"
    minutes, secs = divmod(total, 60)
    if minutes < 10:
        return f"{minutes}m{secs}s" if secs else f"{minutes}m"
    if minutes < 180:
        return f"{minutes}m"
    hours, minutes = divmod(minutes, 60)
    if hours < 8:
        return f"{hours}h{minutes}m" if minutes else f"{hours}h"
    if hours < 48:
        return f"{hours}h"
    days, hours = divmod(hours, 24)
    if days < 8:
        return f"{days}d{hours}h" if hours else f"{days}d"
    if days < 2 * _YEAR_DAYS:
        return f"{days}d"
    years, days = divmod(days, _YEAR_DAYS)
    return f"{years}y{days}d" if days and years < 8 else f"{years}y"


def ago(time_s: float, absent: str = "<unknown>") -> Cell:
    """The age of a time in seconds since 1970. ``absent`` is the cell for the time 0."""
    return AgeCell((time_s,)) if time_s else absent


def field(name: str, *path: str, absent: Any = "", type: str = "string") -> Column:
    """A column with the text, number or boolean at a path of fields. ``absent`` is its cell if the field is not set."""

    def read(obj: Any) -> Any:
        if isinstance(obj, Unstructured):
            return absent if (found := at(fields_of(obj), *path)) is None else found
        part = reduce(getattr, path[:-1], obj)
        return getattr(part, path[-1]) if part.HasField(path[-1]) else absent

    return Column(name, read, type)


def count(name: str, *path: str, type: str = "integer") -> Column:
    """A column with the number of items in a list or map."""
    return Column(name, lambda obj: len(reduce(getattr, path, obj)), type)


def wide(name: str, read: Callable[[Any], Cell]) -> Column:
    """A column that only ``-o wide`` shows."""
    return Column(name, read, priority=1)


NAME: Final = Column("Name", lambda obj: obj.metadata.name)
AGE: Final = Column("Age", lambda obj: ago(obj.metadata.creationTimestamp.seconds))
CREATED: Final = Column("Created At", lambda obj: to_json(obj.metadata).get("creationTimestamp", ""), "date")


def containers(*path: str) -> tuple[Column, Column]:
    """Columns with the names and images of the containers at a path. Only ``-o wide`` shows them."""
    names = wide("Containers", lambda obj: ",".join(one.name for one in reduce(getattr, path, obj).containers))
    return names, wide("Images", lambda obj: ",".join(one.image for one in reduce(getattr, path, obj).containers))


def selector(*path: str) -> Callable[[Any], str]:
    """Read the LabelSelector at a path, in a message or in plain values."""

    def read(obj: Any) -> str:
        found = (at(obj, *path) or {}) if isinstance(obj, Mapping) else to_json(reduce(getattr, path, obj))
        expressions = found.get("matchExpressions") or ()
        return selector_text(
            found.get("matchLabels") or {},
            [(one.get("key", ""), one.get("operator", ""), one.get("values") or ()) for one in expressions],
        )

    return read


def custom_cell(found: Sequence[Any], form: str) -> Any:
    """The cell of a column that a CustomResourceDefinition describes.

    ``found`` holds the values at the column's path; only the first one counts. ``form`` is the column's type. Returns
    None, an empty cell, if there is no value or it has another type.
    """
    value = found[0] if found else None
    if value is None:
        return None
    match form:
        case "boolean":
            return value if isinstance(value, bool) else None
        case "integer" | "number":
            if isinstance(value, bool) or not isinstance(value, int | float):
                return None
            return int(value) if form == "integer" else value
        case "date":
            try:
                return AgeCell((parse_time(value).seconds,))
            except TypeError, ValueError:
                return "<invalid>"
    return value if isinstance(value, str) else _json(value)


def _json(value: Any) -> str:
    """Encode a value as JSON in the same form as Go."""
    text = json.dumps(value, separators=(",", ":"), sort_keys=True, ensure_ascii=False)
    return text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")


def selector_text(labels: Mapping[str, str], expressions: Iterable[tuple[str, str, Iterable[str]]] = ()) -> str:
    """A label selector in the syntax of ``kubectl -l``. ``expressions`` holds the key, operator and values of each
    expression."""
    found = [(key, f"{key}={value}") for key, value in labels.items()]
    for key, operator, values in expressions:
        among = f"({','.join(sorted(values))})"
        written = {"In": f"{key} in {among}", "NotIn": f"{key} notin {among}", "DoesNotExist": f"!{key}"}
        found.append((key, written.get(operator, key)))
    return ",".join(text for _, text in sorted(found)) or "<none>"


def some_of(items: Sequence[str]) -> str:
    """The first three items, and the number of the others."""
    more = f" + {len(items) - _SHOWN_MAX} more..." if len(items) > _SHOWN_MAX else ""
    return ",".join(items[:_SHOWN_MAX]) + more


_SHOWN_MAX = 3


def pod_status(pod: core.Pod) -> str:
    """The STATUS column as in kubectl: the pod's phase, or the reason of a container's state.

    The state of init containers (``Init:...``) comes before that of the others. A pod that is being deleted is
    Terminating, unless it has already ended.
    """
    if pod.metadata.HasField("deletionTimestamp"):
        if pod.status.reason == "NodeLost":
            return "Unknown"
        if pod.status.phase not in ("Succeeded", "Failed"):
            return "Terminating"
    return _init_status(pod) or _running_status(pod)


def _running_status(pod: core.Pod) -> str:
    of_pod = pod.status
    reason = of_pod.reason or of_pod.phase or "Pending"
    for condition in of_pod.conditions[:]:  # a slice is faster than an iterator
        if condition.reason == "SchedulingGated" and condition.type == "PodScheduled":
            reason = "SchedulingGated"
    running = False
    # Kubernetes reports the first container that has a reason. So the loop runs backwards, and each reason overwrites
    # the last.
    for status in of_pod.containerStatuses[::-1]:
        state = status.state
        running = running or (status.ready and state.HasField("running"))
        reason = _state_reason(state) or reason
    if reason == "Completed" and running:
        ready = any(c.type == "Ready" and c.status == "True" for c in pod.status.conditions)
        return "Running" if ready else "NotReady"
    return reason


def _sidecars(pod: core.Pod) -> list[core.ContainerStatus]:
    """The statuses of sidecars: init containers that keep running, and count like regular containers."""
    if not pod.spec.initContainers:
        return []
    names = {container.name for container in pod.spec.initContainers if container.restartPolicy == "Always"}
    return [status for status in pod.status.initContainerStatuses if status.name in names]


def _init_status(pod: core.Pod) -> str:
    if not pod.status.initContainerStatuses:
        return ""
    if any(c.type == "Initialized" and c.status == "True" for c in pod.status.conditions):
        return ""
    total = len(pod.spec.initContainers)
    sidecars = _sidecars(pod)
    for number, status in enumerate(pod.status.initContainerStatuses):
        state = status.state
        if state.HasField("terminated") and state.terminated.exitCode == 0:
            continue
        if status in sidecars and status.started:
            continue
        reason = _state_reason(state)
        return f"Init:{reason}" if reason and reason != "PodInitializing" else f"Init:{number}/{total}"
    return ""


def _state_reason(state: core.ContainerState) -> str:
    if state.HasField("waiting"):
        return state.waiting.reason
    if state.HasField("terminated"):
        ended = state.terminated
        return ended.reason or (f"Signal:{ended.signal}" if ended.signal else f"ExitCode:{ended.exitCode}")
    return ""


def pod_restarts(pod: core.Pod) -> Cell:
    """The RESTARTS column: their number, and the age of the last one."""
    starting = bool(_init_status(pod))
    statuses = pod.status.initContainerStatuses if starting else _sidecars(pod) + pod.status.containerStatuses[:]
    count = sum([status.restartCount for status in statuses])
    last_s = max(s.lastState.terminated.finishedAt.seconds for s in statuses) if count else 0
    return AgeCell((f"{count} (", last_s, " ago)")) if last_s else str(count)


def pod_ready(pod: core.Pod) -> str:
    """The READY column: the number of ready containers, and of all containers."""
    sidecars = _sidecars(pod)
    ready = sum([status.ready for status in sidecars + pod.status.containerStatuses[:]])
    return f"{ready}/{len(pod.spec.containers) + len(sidecars)}"


def node_status(node: core.Node) -> str:
    """The STATUS column of a node: Ready, NotReady or Unknown, then Suspect and SchedulingDisabled."""
    conditions = {condition.type: condition.status for condition in node.status.conditions}
    ready = conditions.get("Ready")
    words = ["Unknown" if ready is None else "Ready" if ready == "True" else "NotReady"]
    if conditions.get("Suspect") == "True":
        words.append("Suspect")
    if node.spec.unschedulable:
        words.append("SchedulingDisabled")
    return ",".join(words)
