"""Lists the fields that our agents do not support or ignore, for docs/reference/conformance.md.

To find unsupported fields, the code sets each field in an otherwise empty pod and asks ``kube.agent_support``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from google.protobuf.descriptor import FieldDescriptor

from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.pb.k8s.core_v1_pb2 import PodSpec
from node.kubelet.ignored_fields import IGNORED_FIELDS

FieldPath = tuple[FieldDescriptor, ...]

#: The condition under which an ignored field has its effect, for each value of ``IgnoredField.unless``.
_CONDITIONS: Final = {"": "ignored", "cri": "ignored without `--runtime cri`", "image": "ignored with `image: host`"}
_VALUES: Final = {"medium": "medium (HugePages)", "mountPropagation": "mountPropagation (Bidirectional)"}
_HEAD: Final = """## Fields

The API stores every field of a pod in Kubernetes {version}, but agents do not implement all of them. The table lists
the fields that they refuse or ignore. Fields that restrict a pod are never ignored, and have
[their own table](runtimes.md#protections).

- **Needs a kubelet**: the scheduler keeps the pod away from agents, and a FailedScheduling Event names the field.
  If `nodeName` names an agent's node, the agent does not start the pod.
- **Ignored**: the pod runs, and gets a FieldsIgnored Event.

| with agents | in | fields |
|---|---|---|
"""


def _fields() -> Iterator[FieldPath]:
    """Yield the path of each field of a pod's spec. The fields of a message are yielded only once."""
    seen = set()
    ahead = [((), PodSpec.DESCRIPTOR)]
    while ahead:
        path, message = ahead.pop(0)
        if message.full_name in seen:
            continue
        seen.add(message.full_name)
        for field in sorted(message.fields, key=lambda one: one.name):
            yield (*path, field)
            if _is_message(field) and not _needs_kubelet((*path, field)):
                ahead.append(((*path, field), field.message_type))


def _is_message(field: FieldDescriptor) -> bool:
    return field.message_type is not None and not field.message_type.GetOptions().map_entry


def _needs_kubelet(path: FieldPath) -> bool:
    if not _is_message(path[-1]):
        return False
    spec = holder = PodSpec()
    for step in path:
        holder = getattr(holder, step.name).add() if step.is_repeated else getattr(holder, step.name)
    holder.SetInParent()
    return re.search(rf"\.{path[-1].name}\b", unsupported_in_pod(spec)) is not None


def field_tables() -> str:
    """Return the section about fields as Markdown."""
    rows = defaultdict(list)
    for *parents, field in _fields():
        place = ".".join(["spec", *(step.name + "[]" * step.is_repeated for step in parents if not is_inlined(step))])
        if _needs_kubelet((*parents, field)):
            rows["needs a kubelet", place].append(field.name)
        elif ignored := IGNORED_FIELDS.get(field.containing_type.name, {}).get(field.name):
            rows[_CONDITIONS[ignored.unless], place].append(_VALUES.get(field.name, field.name))
    return _HEAD.format(version=kubernetes_version()) + "".join(
        f"| {how} | `{place}` | {', '.join(names)} |\n" for (how, place), names in sorted(rows.items())
    )
