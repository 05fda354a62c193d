"""Kinds of the group ``certificates.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import age
from controlplane.api.encoding.unstructured import text_at
from controlplane.api.kind import Kind, Subresource
from controlplane.api.rules import certificate_rules
from controlplane.api.rules.conditions import true_conditions
from controlplane.api.signing_requests import keep_spec, set_condition_times, validate_decision
from controlplane.api.stored_columns import AGE, Values, at, field, labels, text, wide
from controlplane.api.workloads import immutable_spec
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
        "certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests", ("csr",), False,
        with_status=True, free_names=True,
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
        "certificates.k8s.io/v1", "ClusterTrustBundle", "clustertrustbundles", (), False,
        free_names=True, versioned_updates=True,
        model=ClusterTrustBundle,
        validate=certificate_rules.validate_trust_bundle,
        validate_update=certificate_rules.validate_trust_bundle_update,
        selectable={"spec.signerName": text_at("spec", "signerName")},
        columns=(text("SignerName", lambda values: at(values, "spec", "signerName") or "<none>"),),
    ),
    Kind(
        "certificates.k8s.io/v1", "PodCertificateRequest", "podcertificaterequests",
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
