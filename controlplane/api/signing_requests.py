"""CertificateSigningRequests: the user who creates one, the times of conditions, and the fields that never change."""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.users import UserInfo
from controlplane.kube.conditions import conditions_of
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["SIGNING_REQUESTS", "keep_spec", "set_condition_times", "sign", "validate_decision"]

SIGNING_REQUESTS: Final = "certificatesigningrequests.certificates.k8s.io"


def sign(request: Unstructured, user: UserInfo) -> None:
    """Set the user fields of a new CertificateSigningRequest to the user who creates it. Approvers rely on these
    fields, so the client's own values are discarded."""
    fields = fields_of(request)
    spec = fields.get("spec")
    if not isinstance(spec, dict):
        return  # the schema refuses it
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


def set_condition_times(new: Unstructured, old: Unstructured, now_s: int) -> None:
    """Set the times that a client leaves out in the conditions of a CertificateSigningRequest. A condition that has the
    same type and status as before keeps the time of its transition."""
    if new.status == old.status:
        return
    fields, now = fields_of(new), time_text(now_s)
    before = {(one.get("type"), one.get("status")): one for one in conditions_of(fields_of(old))}
    for one in conditions_of(fields):
        known = before.get((one.get("type"), one.get("status")), {})
        one["lastUpdateTime"] = one.get("lastUpdateTime") or now
        one["lastTransitionTime"] = one.get("lastTransitionTime") or known.get("lastTransitionTime") or now
    set_fields(new, fields)


def keep_spec(new: Unstructured, old: Unstructured) -> None:
    """Keep the spec of a CertificateSigningRequest: an update changes its metadata only."""
    new.fields.CopyFrom(old.fields)


def validate_decision(new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
    """Refuse a status that reverses an approval, a denial or a failure, or that replaces an issued certificate."""
    if old is None or new.status == old.status or faults.causes:
        return
    values, stored = fields_of(new), fields_of(old)
    now, before = ({str(one.get("type")) for one in conditions_of(fields)} for fields in (values, stored))
    for lost in sorted((before - now) & {"Approved", "Denied", "Failed"}):
        faults.forbidden("status.conditions", f'updates may not remove a condition of type "{lost}"')
    if {"Approved", "Denied"} <= now:
        faults.forbidden("status.conditions", "Approved and Denied conditions are mutually exclusive")
    issued = (stored.get("status") or {}).get("certificate")
    if issued and (values.get("status") or {}).get("certificate") != issued:
        faults.forbidden("status.certificate", "updates may not modify existing certificate content")
