"""Lists which fields of Kubernetes objects are served, stored only or refused, for docs/conformance.md.

To find refused fields, the code sets each field in an otherwise empty object and validates that object. Fields that are
stored without effect are listed in ``controlplane.api.rules.ignored``; an apply that sets one returns a warning.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from controlplane.api.rules import apps as apps_rules
from controlplane.api.rules import apps as set_rules
from controlplane.api.rules import autoscaling as podautoscaler_rules
from controlplane.api.rules import batch as batch_rules
from controlplane.api.rules import batch as job_rules
from controlplane.api.rules.core import pod as validation_pod
from controlplane.api.rules.core import service as service_rules
from controlplane.api.rules.ignored import IGNORED_FIELDS, NEEDS_IMAGES
from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service

#: Maps the kinds with their own protobuf messages to their validation functions.
JUDGED: Final[dict[type[Any], Callable[[Any, FieldErrors], None]]] = {
    Pod: validation_pod.validate_pod,
    Service: service_rules.validate_service,
    Deployment: apps_rules.validate_deployment,
    StatefulSet: set_rules.validate_stateful_set,
    DaemonSet: set_rules.validate_daemon_set,
    Job: job_rules.validate_job,
    CronJob: batch_rules.validate_cron_job,
    HorizontalPodAutoscaler: podautoscaler_rules.validate_pod_autoscaler,
}
#: Messages that work as in Kubernetes everywhere, so their fields are not listed.
_LEFT_OUT: Final = ("ObjectMeta", "LabelSelector", "Quantity", "IntOrString", "Time", "MicroTime")


Way = tuple[FieldDescriptor, ...]


def fields_of(root: type[Any]) -> Iterator[tuple[Way, FieldDescriptor]]:
    """Yield each field that users can set, with its path. The fields of a message are yielded only once."""
    seen: set[str] = set()
    ahead: list[tuple[Way, Descriptor]] = [((), root.DESCRIPTOR)]
    while ahead:
        path, message = ahead.pop(0)
        if message.full_name in seen:
            continue
        seen.add(message.full_name)
        for field in message.fields:
            is_reported = field.name == "status" and field.message_type is not None
            if is_reported or (not path and field.name == "metadata"):
                continue
            yield path, field
            inner = field.message_type
            if inner is None or inner.GetOptions().map_entry or inner.name in _LEFT_OUT:
                continue
            if not _is_stored_only(field) and not why_refused(root, path, field):
                ahead.append(((*path, field), inner))


def _is_stored_only(field: FieldDescriptor) -> bool:
    return field.name in IGNORED_FIELDS.get(field.containing_type.full_name, ())


def why_refused(root: type[Any], path: Way, field: FieldDescriptor) -> str:
    """Return why an object with this field is refused, or an empty string if it is accepted."""
    obj = root()
    holder = obj
    for step in path:
        holder = getattr(holder, step.name).add() if step.is_repeated else getattr(holder, step.name)
    _set(holder, field)
    faults = FieldErrors()
    JUDGED[root](obj, faults)
    for cause in faults.causes:
        if cause.field.endswith(field.name) and "not served" in cause.message:
            return cause.message.removeprefix("Forbidden: ")
        # If exactly one of several fields must be set, the error lists only the served ones.
        holder = re.sub(r"\[\d+\]$", "", cause.field)
        if "must specify exactly 1" in cause.message and path and holder.endswith(path[-1].name):
            served = cause.message.rpartition("one of ")[2]
            if field.name not in served:
                return f"{field.name} is not served, only {served}"
    return ""


def _set(holder: Any, field: FieldDescriptor) -> None:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        return
    if field.message_type is not None:
        getattr(holder, field.name).add() if field.is_repeated else getattr(holder, field.name).SetInParent()
        return
    value = {
        FieldDescriptor.CPPTYPE_STRING: b"x" if field.type == FieldDescriptor.TYPE_BYTES else "x",
        FieldDescriptor.CPPTYPE_BOOL: True,
    }.get(field.cpp_type, 1)
    if field.is_repeated:
        getattr(holder, field.name).append(value)
    else:
        setattr(holder, field.name, value)


def field_tables() -> str:
    """Return the section about fields as Markdown."""
    parts = [_HEAD]
    told: set[str] = set()
    for root in JUDGED:
        refused: dict[str, list[str]] = {}
        stored: dict[str, list[str]] = {}
        in_images: dict[str, list[str]] = {}
        served: dict[str, list[str]] = {}
        fields = list(fields_of(root))
        for path, field in fields:
            if is_inlined(field) or not path:
                continue
            place, why = _written(path), why_refused(root, path, field)
            if why and why not in told:
                told.add(why)
                refused[f"{place}.{field.name}"] = [why]
            elif not why and field.containing_type.full_name not in told:
                kept = in_images if field.name in NEEDS_IMAGES else stored
                (kept if _is_stored_only(field) else served).setdefault(place, []).append(field.name)
        told |= {field.containing_type.full_name for _, field in fields}
        parts.append(f"### {root.DESCRIPTOR.name}\n")
        titles = ("refused", "stored only", "served if nodes run images, otherwise stored only", "served")
        for title, rows in zip(titles, (refused, stored, in_images, served), strict=True):
            if rows:
                lines = [f"| `{place}` | {', '.join(said)} |" for place, said in rows.items()]
                parts.append("\n".join((f"| {title} | |", "|---|---|", *lines)) + "\n")
    return "\n".join(parts)


def _written(path: Way) -> str:
    """Return the path as it is written in a manifest. Inlined messages are not part of it."""
    return ".".join(step.name + "[]" * step.is_repeated for step in path if not is_inlined(step))


_HEAD: Final = """## Fields

These tables list the fields of Kubernetes 1.34 for the kinds that controllers, scheduler and nodes act on. Fields of pod templates are under
Pod. [Pods](pods.md#what-pods-may-have) describes differences from Kubernetes.

- **Served**: the field has its effect.
- **Stored only**: the field has no effect, and an apply returns a warning.
- **Refused**: an apply fails, and the error names the field and any alternative.
"""  # noqa: E501
