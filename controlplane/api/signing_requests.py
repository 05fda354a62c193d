"""CertificateSigningRequests: the user who creates one, and the subresource in which approvers decide."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api.kind import Kind
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.users import UserInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["APPROVAL", "SIGNING_REQUESTS", "for_approval", "sign"]

APPROVAL: Final = "approval"
SIGNING_REQUESTS: Final = "certificatesigningrequests.certificates.k8s.io"


def sign(request: Unstructured, user: UserInfo) -> None:
    """Set the user fields of a new CertificateSigningRequest to the user who creates it. Approvers rely on these
    fields, so the client's own values are discarded."""
    fields = fields_of(request)
    spec = fields.get("spec")
    if not isinstance(spec, dict):
        return  # the validation refuses it
    said = {
        "username": user.name,
        "uid": user.uid,
        "groups": list(user.groups),
        "extra": {key: list(values) for key, values in user.extra.items()},
    }
    for name, value in said.items():
        spec.pop(name, None)
        if value:
            spec[name] = value
    set_fields(request, fields)


def for_approval(kind: Kind) -> Kind:
    """Return the kind with the rules of the subresource ``approval``, which changes only the conditions of a status."""
    return dataclasses.replace(kind, on_status=_take_conditions)


def _take_conditions(new: Unstructured, old: Unstructured) -> None:
    conditions = fields_of(new).get("status", {}).get("conditions")
    status = {**fields_of(old).get("status", {}), "conditions": conditions}
    set_fields(new, {**fields_of(new), "status": {name: value for name, value in status.items() if value}})
