"""Kinds of the group ``certificates.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Values, age, field, labels, text, wide
from controlplane.api.kind import Kind, Subresource
from controlplane.api.rules import certificates as rules
from controlplane.kube.conditions import true_conditions
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest

__all__ = ["KINDS"]


def _requested(values: Values) -> str:
    seconds = at(values, "spec", "expirationSeconds")
    return age(seconds) if isinstance(seconds, int) else "<none>"


def _signing(values: Values) -> str:
    """Return the state of a CertificateSigningRequest."""
    said = {one.get("type") for one in at(values, "status", "conditions") or ()}
    found = ["Denied" if "Denied" in said else "Approved" if "Approved" in said else "Pending"]
    found += ["Failed"] if "Failed" in said else []
    found += ["Issued"] if at(values, "status", "certificate") else []
    return ",".join(found)


KINDS: Final = (
    Kind(
        *names_of("certificates.k8s.io/v1", "CertificateSigningRequest"),
        model=CertificateSigningRequest,
        carry_over=rules.keep_spec,
        on_status=rules.keep_decision,
        set_times=rules.set_condition_times,
        validate_create=rules.validate_request,
        validate_status=rules.validate_request_status,
        validate_status_update=rules.validate_decision,
        with_status=True, check_name=check_path_segment,
        selectable={"spec.signerName": text_at("spec", "signerName")},
        subresources=(Subresource("approval", ("get", "patch", "update")),),
        columns=(
            AGE,
            field("SignerName", "spec", "signerName", absent="<none>"),
            field("Requestor", "spec", "username"),
            text("RequestedDuration", _requested),
            text("Condition", _signing),
        ),
    ),
    Kind(
        *names_of("certificates.k8s.io/v1", "ClusterTrustBundle"),
        model=ClusterTrustBundle,
        validate=rules.validate_trust_bundle,
        validate_update=rules.validate_trust_bundle_update,
        check_name=check_path_segment, versioned_updates=True,
        selectable={"spec.signerName": text_at("spec", "signerName")},
        columns=(text("SignerName", lambda values: at(values, "spec", "signerName") or "<none>"),),
    ),
    Kind(
        *names_of("certificates.k8s.io/v1", "PodCertificateRequest"),
        model=PodCertificateRequest,
        default=rules.default_pod_request,
        validate_create=rules.validate_pod_request,
        validate_update=rules.validate_pod_request_update,
        validate_status=rules.validate_pod_request_status,
        validate_status_update=rules.validate_outcome,
        with_status=True, versioned_updates=True,
        status_metadata=(),
        selectable={f"spec.{name}": text_at("spec", name) for name in ("nodeName", "podName", "signerName")},
        columns=(
            field("PodName", "spec", "podName"),
            field("ServiceAccountName", "spec", "serviceAccountName"),
            field("NodeName", "spec", "nodeName"),
            field("SignerName", "spec", "signerName"),
            text("State", lambda values: ",".join(true_conditions(values)) or "Pending"),
            wide("UnverifiedUserAnnotations", labels("spec", "unverifiedUserAnnotations")),
        ),
    ),
)  # fmt: skip
