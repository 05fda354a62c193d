"""Kinds of the group ``certificates.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import age
from controlplane.api.json_kinds import immutable_spec
from controlplane.api.kind import Kind, Subresource
from controlplane.api.rules import certificates as certificate_rules
from controlplane.api.signing_requests import keep_spec, set_condition_times, validate_decision
from controlplane.api.stored_columns import AGE, Values, field, labels, text, wide
from controlplane.kube.conditions import true_conditions
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.certificates_v1_pb2 import ClusterTrustBundle, PodCertificateRequest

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
        with_status=True, check_name=check_path_segment,
        carry_over=keep_spec,
        ask_rules=validate_decision,
        set_times=set_condition_times,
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
        check_name=check_path_segment, versioned_updates=True,
        model=ClusterTrustBundle,
        validate=certificate_rules.validate_trust_bundle,
        validate_update=certificate_rules.validate_trust_bundle_update,
        selectable={"spec.signerName": text_at("spec", "signerName")},
        columns=(text("SignerName", lambda values: at(values, "spec", "signerName") or "<none>"),),
    ),
    Kind(
        *names_of("certificates.k8s.io/v1", "PodCertificateRequest"),
        with_status=True, versioned_updates=True,
        model=PodCertificateRequest, rules_read_json=True,
        fill=certificate_rules.fill_pod_certificate_request,
        validate=certificate_rules.validate_pod_certificate_request,
        validate_update=immutable_spec(PodCertificateRequest),
        ask_rules=certificate_rules.validate_outcome,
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
