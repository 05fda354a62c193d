"""Kinds of the group ``certificates.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column, age, field, selector_text, wide
from controlplane.api.kind import Kind, Subresource, text_fields
from controlplane.api.rules import certificates as rules
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest

__all__ = ["KINDS"]


def _requested(obj: CertificateSigningRequest) -> str:
    return age(obj.spec.expirationSeconds) if obj.spec.HasField("expirationSeconds") else "<none>"


def _signing(obj: CertificateSigningRequest) -> str:
    """Return the state of a CertificateSigningRequest."""
    said = {one.type for one in obj.status.conditions}
    found = ["Denied" if "Denied" in said else "Approved" if "Approved" in said else "Pending"]
    found += ["Failed"] if "Failed" in said else []
    found += ["Issued"] if obj.status.certificate else []
    return ",".join(found)


KINDS: Final = (
    Kind(
        *names_of("certificates.k8s.io/v1", "CertificateSigningRequest"),
        carry_over=rules.keep_spec,
        on_status=rules.keep_decision,
        set_times=rules.set_condition_times,
        validate_create=rules.validate_request,
        validate_status=rules.validate_request_status,
        validate_status_update=rules.validate_decision,
        check_name=check_path_segment,
        selectable=text_fields("spec.signerName"),
        subresources=(Subresource("approval", ("get", "patch", "update")),),
        columns=(
            AGE,
            field("SignerName", "spec", "signerName", absent="<none>"),
            field("Requestor", "spec", "username"),
            Column("RequestedDuration", _requested),
            Column("Condition", _signing),
        ),
    ),
    Kind(
        *names_of("certificates.k8s.io/v1", "ClusterTrustBundle"),
        validate=rules.validate_trust_bundle,
        validate_update=immutable_fields("spec.signerName"),
        check_name=check_path_segment, versioned_updates=True,
        selectable=text_fields("spec.signerName"),
        columns=(Column("SignerName", lambda o: o.spec.signerName or "<none>"),),
    ),
    Kind(
        *names_of("certificates.k8s.io/v1", "PodCertificateRequest"),
        default=rules.default_pod_request,
        validate_create=rules.validate_pod_request,
        validate_update=immutable_fields("spec"),
        validate_status=rules.validate_pod_request_status,
        validate_status_update=rules.validate_outcome,
        validate_times=rules.validate_issue_time,
        versioned_updates=True,
        status_metadata=(),
        selectable=text_fields("spec.nodeName", "spec.podName", "spec.signerName"),
        columns=(
            field("PodName", "spec", "podName"),
            field("ServiceAccountName", "spec", "serviceAccountName"),
            field("NodeName", "spec", "nodeName"),
            field("SignerName", "spec", "signerName"),
            Column("State", lambda o: ",".join(c.type for c in o.status.conditions if c.status == "True") or "Pending"),
            wide("UnverifiedUserAnnotations", lambda o: selector_text(o.spec.unverifiedUserAnnotations)),
        ),
    ),
)  # fmt: skip
