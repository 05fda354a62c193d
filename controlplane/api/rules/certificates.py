"""Defaults and validation of ClusterTrustBundles and PodCertificateRequests, in addition to their schemas. This module
does no I/O and reads no clock.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from controlplane.api.rules.conditions import validate_conditions
from controlplane.kube.conditions import conditions_of, true_conditions
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_subdomain, check_signer_name
from controlplane.pb.k8s.certificates_v1_pb2 import ClusterTrustBundle
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "OUTCOMES",
    "fill_pod_certificate_request",
    "validate_outcome",
    "validate_pod_certificate_request",
    "validate_trust_bundle",
    "validate_trust_bundle_update",
]

#: The condition types of a PodCertificateRequest. A request gets at most one of them, and then never changes.
OUTCOMES: Final = ("Issued", "Denied", "Failed")
_OMITTED: Final = "<value omitted>"
_BUNDLE_BYTES_MAX: Final = 1024 * 1024
_CHAIN_BYTES_MAX: Final = 100 * 1024
_REQUEST_BYTES_MAX: Final = 10 * 1024
_ANNOTATIONS_BYTES_MAX: Final = 256 * 1024
_UID_MAX: Final = 128
_HOUR_S: Final = 3600
_DAY_S: Final = 24 * _HOUR_S
#: The refresh of a certificate begins at least this long after its start, and before its end.
_REFRESH_MARGIN: Final = timedelta(minutes=10)


def validate_trust_bundle(bundle: ClusterTrustBundle, faults: FieldErrors) -> None:
    """Validate a bundle. The name of a signer's bundle starts with the signer's name, with colons for slashes."""
    from controlplane.api.rules.x509_checks import check_trust_anchors

    name, signer = bundle.metadata.name, bundle.spec.signerName
    prefix = f"{signer.replace('/', ':')}:" if signer else ""
    if signer:
        faults.check("spec.signerName", signer, check_signer_name(signer))
    if not signer and ":" in name:
        faults.invalid("metadata.name", name, 'ClusterTrustBundle without signer name must not have ":" in its name')
    elif not name.startswith(prefix):
        why = f"ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        faults.invalid("metadata.name", name, why)
    else:
        faults.check("metadata.name", name, check_name_subdomain(name.removeprefix(prefix)))
    if len(bundle.spec.trustBundle) > _BUNDLE_BYTES_MAX:
        faults.too_long("spec.trustBundle", _BUNDLE_BYTES_MAX)
        return
    try:
        check_trust_anchors(bundle.spec.trustBundle)
    except ValueError as error:
        faults.invalid("spec.trustBundle", _OMITTED, str(error))


def validate_trust_bundle_update(new: ClusterTrustBundle, old: ClusterTrustBundle, faults: FieldErrors) -> None:
    """Refuse a change of the signer."""
    if new.spec.signerName != old.spec.signerName:
        faults.invalid("spec.signerName", new.spec.signerName, "field is immutable")


def fill_pod_certificate_request(values: dict[str, Any]) -> None:
    """Set the default of ``maxExpirationSeconds``: one day."""
    spec = values.get("spec")
    if isinstance(spec, dict) and spec.get("maxExpirationSeconds") is None:
        spec["maxExpirationSeconds"] = _DAY_S


def validate_pod_certificate_request(request: Unstructured, faults: FieldErrors) -> None:
    """Validate a request that fits its schema, and its status."""
    values = fields_of(request)
    spec = values["spec"]
    faults.check("spec.signerName", spec["signerName"], check_signer_name(spec["signerName"]))
    for owner in ("pod", "serviceAccount", "node"):
        name, uid = spec[f"{owner}Name"], spec[f"{owner}UID"]
        faults.check(f"spec.{owner}Name", name, check_name_subdomain(name))
        if not uid:
            faults.invalid(f"spec.{owner}UID", uid, "must not be empty")
        elif len(uid) > _UID_MAX:
            faults.too_long(f"spec.{owner}UID", _UID_MAX)
    domain = spec["signerName"].partition("/")[0]
    longest_s = _DAY_S if f".{domain}".endswith(".kubernetes.io") else 91 * _DAY_S
    seconds = spec.get("maxExpirationSeconds", _DAY_S)
    if not _HOUR_S <= seconds <= longest_s:
        faults.invalid("spec.maxExpirationSeconds", seconds, f"must be in the range [{_HOUR_S}, {longest_s}]")
    _user_annotations(spec.get("unverifiedUserAnnotations") or {}, faults)
    _key_request(spec["stubPKCS10Request"], faults)
    validate_conditions(values, faults)
    if not faults.causes:
        _status(values, faults)


def _user_annotations(annotations: Mapping[str, str], faults: FieldErrors) -> None:
    path = "spec.unverifiedUserAnnotations"
    for key in annotations:
        problem = check_label_key(key.lower()) if "/" in key else 'must be a domain-prefixed key (such as "acme.io/a")'
        faults.check(path, key, problem)
    if sum(len(key) + len(value or "") for key, value in annotations.items()) > _ANNOTATIONS_BYTES_MAX:
        faults.too_long(path, _ANNOTATIONS_BYTES_MAX)


def _key_request(text: str, faults: FieldErrors) -> None:
    from controlplane.api.rules.x509_checks import check_key_request

    try:
        der = base64.b64decode(text)
        if len(der) > _REQUEST_BYTES_MAX:
            faults.too_long("spec.stubPKCS10Request", _REQUEST_BYTES_MAX)
        else:
            check_key_request(der)
    except ValueError as error:
        faults.invalid("spec.stubPKCS10Request", _OMITTED, str(error))


def _status(values: Mapping[str, Any], faults: FieldErrors) -> None:
    for index, one in enumerate(conditions_of(values)):
        at = f"status.conditions[{index}]"
        faults.one_of(f"{at}.type", one["type"], OUTCOMES)
        faults.one_of(f"{at}.status", one["status"], ("True",))
        if index:
            why = 'There may be at most one condition with type "Issued", "Denied", or "Failed"'
            faults.invalid(f"{at}.type", one["type"], why)
    status = values.get("status") or {}
    if "Issued" in true_conditions(values):
        _issued(values["spec"], status, faults)
    elif any(value for name, value in status.items() if name != "conditions"):
        faults.invalid("status", _OMITTED, "non-condition status fields must be empty unless the request is issued")


def _issued(spec: Mapping[str, Any], status: Mapping[str, Any], faults: FieldErrors) -> None:
    from controlplane.api.rules.x509_checks import issued_validity

    path, chain = "status.certificateChain", status.get("certificateChain") or ""
    if len(chain) > _CHAIN_BYTES_MAX:
        faults.too_long(path, _CHAIN_BYTES_MAX)
        return
    try:
        start, end = issued_validity(chain, base64.b64decode(spec["stubPKCS10Request"]))
    except ValueError as error:
        faults.invalid(path, _OMITTED, str(error))
        return
    lifetime_s, longest_s = int((end - start).total_seconds()), spec.get("maxExpirationSeconds", _DAY_S)
    if not _HOUR_S <= lifetime_s <= longest_s:
        why = f"leaf certificate lifetime must be >= 1 hour and <= spec.maxExpirationSeconds ({longest_s})"
        faults.invalid(path, f"{lifetime_s}s", why)
        return
    for name, earliest, latest, rule in (
        ("notBefore", start, start, "must be set to the NotBefore time encoded in the leaf certificate"),
        ("notAfter", end, end, "must be set to the NotAfter time encoded in the leaf certificate"),
        (
            "beginRefreshAt",
            start + _REFRESH_MARGIN,
            end - _REFRESH_MARGIN,
            "must be at least 10 minutes after status.notBefore and before status.notAfter",
        ),
    ):
        if not status.get(name):
            faults.required(f"status.{name}", rule)
        elif not _is_between(status[name], earliest, latest):
            faults.invalid(f"status.{name}", status[name], rule)


def _is_between(text: str, earliest: datetime, latest: datetime) -> bool:
    try:
        return earliest <= datetime.fromisoformat(text) <= latest
    except (TypeError, ValueError):  # the time has no zone, or is malformed
        return False


def validate_outcome(new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
    """Refuse a change of a PodCertificateRequest's status after the request was answered."""
    if old is not None and new.status != old.status and true_conditions(fields_of(old)):
        faults.invalid("status", _OMITTED, "immutable after PodCertificateRequest is issued, denied, or failed")
