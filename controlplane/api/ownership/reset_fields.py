"""The fields that a write cannot change, so that its manager does not get them and their owners keep them.

The object itself resets its status, and the status resets the spec. Kubernetes declares these fields apart from the
code that resets them. So a manager may own a field that it did not change, such as an image sent to ``pods/resize``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controlplane.api.kind import Kind
from controlplane.api.ownership.entries import NEVER_OWNED
from controlplane.api.ownership.fields import ChangedFields, Fields, Path, path_of

__all__ = ["outside", "ownable", "reset_fields"]

_SPEC: Final = path_of("spec")
_STATUS: Final = path_of("status")
_ALL_BUT_STATUS: Final = (_SPEC, path_of("metadata"))
_CSRS: Final = "certificatesigningrequests.certificates.k8s.io"
_ONLY_STATUS: Final = (
    "apiservices.apiregistration.k8s.io",
    "csinodes.storage.k8s.io",
    "devicetaintrules.resource.k8s.io",
    "flowschemas.flowcontrol.apiserver.k8s.io",
    "podcertificaterequests.certificates.k8s.io",
    "prioritylevelconfigurations.flowcontrol.apiserver.k8s.io",
    "resourceclaims.resource.k8s.io",
    "servicecidrs.networking.k8s.io",
    "storageversionmigrations.storagemigration.k8s.io",
    "validatingadmissionpolicies.admissionregistration.k8s.io",
    "volumeattachments.storage.k8s.io",
)
#: The resources and subresources that differ from the rule.
_EXCEPTIONS: Final[dict[tuple[str, str], tuple[Path, ...]]] = {
    **{(resource, "status"): _ALL_BUT_STATUS for resource in _ONLY_STATUS},
    (_CSRS, ""): (_SPEC, _STATUS),
    (_CSRS, "approval"): (_SPEC, path_of("status", "certificate")),
    (_CSRS, "status"): (_SPEC, path_of("status", "conditions")),
    ("deployments.apps", "status"): (_SPEC, path_of("metadata", "labels")),
    ("pods", "status"): (_SPEC, path_of("metadata", "deletionTimestamp"), path_of("metadata", "ownerReferences")),
}


def reset_fields(kind: Kind, subresource: str) -> tuple[Path, ...]:
    """The fields that a write to a kind or its subresource resets, each with all its content."""
    if subresource == "status" and not kind.has_go_type:
        return _ALL_BUT_STATUS
    usual = (_SPEC,) if subresource == "status" else (_STATUS,) if kind.has_status else ()
    return _EXCEPTIONS.get((kind.qualified, subresource), usual)


def outside(fields: Fields, reset: Sequence[Path]) -> Fields:
    """The fields that are not reset."""
    for top in reset if fields else ():
        first, length = top[0], len(top)
        if inside := [path for path in fields if path[0] == first and path[:length] == top]:
            fields = fields.difference(inside)
    return fields


def ownable(difference: ChangedFields, reset: Sequence[Path]) -> ChangedFields:
    """The part of a difference that changes owners."""
    return ChangedFields(outside(difference.changed - NEVER_OWNED, reset), outside(difference.removed, reset))
