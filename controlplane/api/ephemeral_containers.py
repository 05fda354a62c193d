"""Ephemeral containers, which users add to a running pod to debug it: ``kubectl debug``, the subresource
``pods/ephemeralcontainers``. This module does no I/O and reads no clock.

They can only be added, not changed or removed, and only through this subresource. Source: "Ephemeral Containers" of
Kubernetes' documentation.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind, invalid
from controlplane.api.rules.core.pod import validate_changed_pod
from controlplane.api.rules.core.pod_defaults import default_container, prepare_pod_update
from controlplane.kube.encoding.presence import keep_form, same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["EPHEMERAL_CONTAINERS", "with_ephemeral_containers"]

#: The name of the subresource.
EPHEMERAL_CONTAINERS: Final = "ephemeralcontainers"


def with_ephemeral_containers(kind: Kind, wanted: Pod, old: Pod) -> Pod:
    """Compute the next state of ``old``. Only the ephemeral containers are taken from ``wanted``.

    Raises:
        InvalidError: an ephemeral container is invalid, or an existing one was changed or removed.
    """
    new = Pod()
    new.CopyFrom(old)
    del new.spec.ephemeralContainers[:]
    new.spec.ephemeralContainers.extend(wanted.spec.ephemeralContainers)
    for one in new.spec.ephemeralContainers:
        default_container(one.ephemeralContainerCommon)
    keep_form(new, old)
    prepare_pod_update(new, old)
    faults = FieldErrors()
    if MIRROR_ANNOTATION in old.metadata.annotations:
        faults.forbidden("[]", "static pods do not support ephemeral containers")
    else:
        validate_changed_pod(new, old, faults)
        _validate_kept(new, old, faults)
    if faults.causes:
        raise invalid(kind, old.metadata.name, faults)
    if new.spec != old.spec:
        new.metadata.generation = old.metadata.generation + 1
    return new


def _validate_kept(new: Pod, old: Pod, faults: FieldErrors) -> None:
    kept = {one.ephemeralContainerCommon.name: one for one in new.spec.ephemeralContainers}
    for stored in old.spec.ephemeralContainers:
        name = stored.ephemeralContainerCommon.name
        if name not in kept or not same(kept[name], stored):
            verb = "changed" if name in kept else "removed"
            faults.forbidden("spec.ephemeralContainers", f'existing ephemeral containers "{name}" may not be {verb}')
