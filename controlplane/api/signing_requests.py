"""CertificateSigningRequests: the user who creates one, and the subresource in which approvers decide."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api.kind import Kind
from controlplane.kube.users import UserInfo
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest, ExtraValue

__all__ = ["APPROVAL", "SIGNING_REQUESTS", "for_approval", "sign"]

APPROVAL: Final = "approval"
SIGNING_REQUESTS: Final = "certificatesigningrequests.certificates.k8s.io"


def sign(request: CertificateSigningRequest, user: UserInfo) -> None:
    """Set the user fields of a new CertificateSigningRequest to the user who creates it. Approvers rely on these
    fields, so the client's own values are discarded."""
    spec = request.spec
    for name in ("username", "uid", "groups", "extra"):
        spec.ClearField(name)
    if request.HasField("spec"):  # otherwise the validation refuses it
        extra = {key: ExtraValue(items=values) for key, values in user.extra.items()}
        spec.MergeFrom(type(spec)(username=user.name or None, uid=user.uid or None, groups=user.groups, extra=extra))


def for_approval(kind: Kind) -> Kind:
    """Return the kind with the rules of the subresource ``approval``, which changes only the conditions of a status."""
    return dataclasses.replace(kind, on_status=_take_conditions)


def _take_conditions(new: CertificateSigningRequest, old: CertificateSigningRequest) -> None:
    status = type(old.status)(certificate=old.status.certificate or None, conditions=new.status.conditions)
    new.status.CopyFrom(status)
