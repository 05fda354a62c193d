"""Defaults and validation of CertificateSigningRequests, ClusterTrustBundles and PodCertificateRequests.

``x509_checks`` is slow to load, so the rules import it only when they need it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_subdomain, check_signer_name
from controlplane.kube.validation import validate_conditions
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest

__all__ = [
    "OUTCOMES",
    "default_pod_request",
    "keep_decision",
    "keep_spec",
    "set_condition_times",
    "validate_decision",
    "validate_issue_time",
    "validate_outcome",
    "validate_pod_request",
    "validate_pod_request_status",
    "validate_request",
    "validate_request_status",
    "validate_trust_bundle",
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
_CLOCK_SKEW_S: Final = 300
#: The refresh of a certificate begins at least this long after its start, and before its end.
_REFRESH_MARGIN_S: Final = 600
_EXPIRATION_S_MIN: Final = 600
#: The conditions of a CertificateSigningRequest that can only be true, and that stay once they are set.
_FINAL: Final = ("Approved", "Denied", "Failed")
_USAGES: Final = (
    *("any", "cert sign", "client auth", "code signing", "content commitment", "crl sign", "data encipherment"),
    *("decipher only", "digital signature", "email protection", "encipher only", "ipsec end system", "ipsec tunnel"),
    *("ipsec user", "key agreement", "key encipherment", "microsoft sgc", "netscape sgc", "ocsp signing", "s/mime"),
    *("server auth", "signing", "timestamping"),
)


def _signer(name: str, faults: FieldErrors) -> None:
    faults.required_name("spec.signerName", name, check_signer_name)


# -- CertificateSigningRequests -------------------------------------------------------------------------------------


def keep_spec(new: CertificateSigningRequest, old: CertificateSigningRequest) -> None:
    """Keep the spec of a request: an update changes its metadata only."""
    new.spec.CopyFrom(old.spec)


def keep_decision(new: CertificateSigningRequest, old: CertificateSigningRequest) -> None:
    """Keep the stored approval or denial in a write of the status. Only the subresource ``approval`` changes them."""
    for decision in ("Approved", "Denied"):
        stored = [one for one in old.status.conditions if one.type == decision]
        sent = [one for one in new.status.conditions if one.type == decision]
        if len(sent) == len(stored):
            for one, before in zip(sent, stored, strict=True):
                one.CopyFrom(before)
        else:
            kept = [one for one in new.status.conditions if one.type != decision]
            new.status.ClearField("conditions")
            new.status.conditions.extend([*kept, *stored])


def set_condition_times(new: CertificateSigningRequest, old: CertificateSigningRequest, now_s: int) -> None:
    """Set the times that a client leaves out in conditions. A condition that has the same type and status as before
    keeps the time of its transition."""
    before = {(one.type, one.status): one.lastTransitionTime.seconds for one in old.status.conditions}
    for one in new.status.conditions if new.status != old.status else ():
        one.lastUpdateTime.seconds = one.lastUpdateTime.seconds or now_s
        one.lastTransitionTime.seconds = one.lastTransitionTime.seconds or before.get((one.type, one.status)) or now_s


def validate_request(request: CertificateSigningRequest, faults: FieldErrors) -> None:
    from controlplane.api.rules.x509_checks import check_signing_request

    spec = request.spec
    try:
        check_signing_request(spec.request.decode(errors="replace"))
    except ValueError as error:
        faults.invalid("spec.request", _OMITTED, str(error))
    if spec.signerName == "kubernetes.io/legacy-unknown":
        faults.invalid("spec.signerName", spec.signerName, "the legacy signerName is not allowed via this API version")
    _signer(spec.signerName, faults)
    if spec.HasField("expirationSeconds"):
        faults.at_least("spec.expirationSeconds", spec.expirationSeconds, _EXPIRATION_S_MIN)
    faults.present("spec.usages", spec.usages)
    usages: set[str] = set()
    for index, usage in enumerate(spec.usages):
        faults.one_of(f"spec.usages[{index}]", usage, _USAGES)
        faults.unique(f"spec.usages[{index}]", usage, usages)


def validate_request_status(request: CertificateSigningRequest, faults: FieldErrors) -> None:
    types: set[str] = set()
    for index, one in enumerate(request.status.conditions):
        at = f"status.conditions[{index}]"
        faults.present(f"{at}.type", one.type)
        faults.unique(f"{at}.type", one.type, types)
        faults.required_one_of(
            f"{at}.status", one.status, ("True",) if one.type in _FINAL else ("False", "True", "Unknown")
        )
    if {"Approved", "Denied"} <= types:
        faults.invalid("status.conditions", "Denied", "Approved and Denied conditions are mutually exclusive")
    if request.status.certificate:
        from controlplane.api.rules.x509_checks import check_certificates

        try:
            check_certificates(request.status.certificate.decode(errors="replace"))
        except ValueError as error:
            faults.invalid("status.certificate", _OMITTED, str(error))


def validate_decision(new: CertificateSigningRequest, old: CertificateSigningRequest, faults: FieldErrors) -> None:
    """Refuse a status that reverses an approval, a denial or a failure, or that replaces an issued certificate."""
    now, before = ({one.type for one in request.status.conditions} for request in (new, old))
    for lost in sorted((before - now).intersection(_FINAL)):
        faults.forbidden("status.conditions", f'updates may not remove a condition of type "{lost}"')
    if old.status.certificate and new.status.certificate != old.status.certificate:
        faults.forbidden("status.certificate", "updates may not modify existing certificate content")


# -- ClusterTrustBundles --------------------------------------------------------------------------------------------


def _check_bundle_name(name: str, signer: str) -> str | None:
    prefix = f"{signer.replace('/', ':')}:" if signer else ""
    if not signer and ":" in name:
        return 'ClusterTrustBundle without signer name must not have ":" in its name'
    if not name.startswith(prefix):
        return f"ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
    return check_name_subdomain(name.removeprefix(prefix))


def validate_trust_bundle(bundle: ClusterTrustBundle, faults: FieldErrors) -> None:
    """Validate a bundle. The name of a signer's bundle starts with the signer's name, with colons for slashes."""
    from controlplane.api.rules.x509_checks import check_trust_anchors

    meta, signer = bundle.metadata, bundle.spec.signerName
    if signer:
        faults.check("spec.signerName", signer, check_signer_name(signer))
    if meta.generateName:
        faults.check("metadata.generateName", meta.generateName, _check_bundle_name(f"{meta.generateName}a", signer))
    if meta.name:
        faults.check("metadata.name", meta.name, _check_bundle_name(meta.name, signer))
    if len(bundle.spec.trustBundle) > _BUNDLE_BYTES_MAX:
        faults.too_long("spec.trustBundle", _BUNDLE_BYTES_MAX)
        return
    try:
        check_trust_anchors(bundle.spec.trustBundle)
    except ValueError as error:
        faults.invalid("spec.trustBundle", _OMITTED, str(error))


# -- PodCertificateRequests -----------------------------------------------------------------------------------------


def default_pod_request(request: PodCertificateRequest) -> None:
    if not request.spec.HasField("maxExpirationSeconds"):
        request.spec.maxExpirationSeconds = _DAY_S


def validate_pod_request(request: PodCertificateRequest, faults: FieldErrors) -> None:
    spec = request.spec
    _signer(spec.signerName, faults)
    for owner in ("pod", "serviceAccount", "node"):
        name, uid = getattr(spec, f"{owner}Name"), getattr(spec, f"{owner}UID")
        faults.check(f"spec.{owner}Name", name, check_name_subdomain(name))
        faults.check(f"spec.{owner}UID", uid, None if uid else "must not be empty")
        faults.at_most_bytes(f"spec.{owner}UID", uid, _UID_MAX)
    domain = spec.signerName.partition("/")[0]
    longest_s = _DAY_S if f".{domain}".endswith(".kubernetes.io") else 91 * _DAY_S
    if not _HOUR_S <= spec.maxExpirationSeconds <= longest_s:
        why = f"must be in the range [{_HOUR_S}, {longest_s}]"
        faults.invalid("spec.maxExpirationSeconds", spec.maxExpirationSeconds, why)
    _key_request(spec.stubPKCS10Request, faults)
    _user_annotations(spec.unverifiedUserAnnotations, faults)


def _user_annotations(annotations: Mapping[str, str], faults: FieldErrors) -> None:
    path = "spec.unverifiedUserAnnotations"
    for key in annotations:
        problem = check_label_key(key.lower()) if "/" in key else 'must be a domain-prefixed key (such as "acme.io/a")'
        faults.check(path, key, problem)
    if sum(len(key) + len(value) for key, value in annotations.items()) > _ANNOTATIONS_BYTES_MAX:
        faults.too_long(path, _ANNOTATIONS_BYTES_MAX)


def _key_request(der: bytes, faults: FieldErrors) -> None:
    from controlplane.api.rules.x509_checks import check_key_request

    try:
        if not der:
            faults.invalid("spec", _OMITTED, "stubPKCS10Request must be set")
        elif len(der) > _REQUEST_BYTES_MAX:
            faults.too_long("spec.stubPKCS10Request", _REQUEST_BYTES_MAX)
        else:
            check_key_request(der)
    except ValueError as error:
        faults.invalid("spec.stubPKCS10Request", _OMITTED, str(error))


def validate_pod_request_status(request: PodCertificateRequest, faults: FieldErrors) -> None:
    status = request.status
    validate_conditions(status.conditions, "status.conditions", faults)
    for index, one in enumerate(status.conditions):
        at = f"status.conditions.[{index}]"  # Kubernetes' path
        if one.type not in OUTCOMES:
            faults.unsupported(f"{at}.type", one.type, OUTCOMES)
            continue
        faults.one_of(f"{at}.status", one.status, ("True",))
        if index:
            why = 'There may be at most one condition with type "Issued", "Denied", or "Failed"'
            faults.invalid(f"{at}.type", one.type, why)
    if faults.causes:
        return
    if any((one.type, one.status) == ("Issued", "True") for one in status.conditions):
        _issued(request, faults)
    elif any(field.name != "conditions" for field, _ in status.ListFields()):
        faults.invalid("status", _OMITTED, "non-condition status fields must be empty unless the request is issued")


def _issued(request: PodCertificateRequest, faults: FieldErrors) -> None:
    from controlplane.api.rules.x509_checks import issued_validity

    path, chain = "status.certificateChain", request.status.certificateChain
    if len(chain) > _CHAIN_BYTES_MAX:
        faults.too_long(path, _CHAIN_BYTES_MAX)
        return
    try:
        start_s, end_s = (int(time.timestamp()) for time in issued_validity(chain, request.spec.stubPKCS10Request))
    except ValueError as error:
        faults.invalid(path, _OMITTED, str(error))
        return
    longest_s = request.spec.maxExpirationSeconds or _DAY_S
    if not _HOUR_S <= end_s - start_s <= longest_s:
        why = f"leaf certificate lifetime must be >= 1 hour and <= spec.maxExpirationSeconds ({longest_s})"
        faults.invalid(path, f"{end_s - start_s}s", why)
        return
    for name, earliest_s, latest_s, rule in (
        ("notBefore", start_s, start_s, "must be set to the NotBefore time encoded in the leaf certificate"),
        ("notAfter", end_s, end_s, "must be set to the NotAfter time encoded in the leaf certificate"),
        (
            "beginRefreshAt",
            start_s + _REFRESH_MARGIN_S,
            end_s - _REFRESH_MARGIN_S,
            "must be at least 10 minutes after status.notBefore and before status.notAfter",
        ),
    ):
        time_s = getattr(request.status, name).seconds
        if faults.present(f"status.{name}", time_s, rule) and not earliest_s <= time_s <= latest_s:
            faults.invalid(f"status.{name}", time_text(time_s), rule)


def validate_issue_time(
    new: PodCertificateRequest, old: PodCertificateRequest, now_s: int, faults: FieldErrors
) -> None:
    """Refuse a new certificate whose validity does not begin about now."""
    start_s = new.status.notBefore.seconds
    if start_s != old.status.notBefore.seconds and abs(start_s - now_s) >= _CLOCK_SKEW_S:
        why = f"must be within {_CLOCK_SKEW_S // 60} minutes of the server's time, {time_text(now_s)}"
        faults.invalid("status.notBefore", time_text(start_s), why)


def validate_outcome(new: PodCertificateRequest, old: PodCertificateRequest, faults: FieldErrors) -> None:
    """Refuse a change of the status after the request was answered."""
    if any(one.status == "True" for one in old.status.conditions) and not same(new.status, old.status):
        faults.invalid("status", _OMITTED, "immutable after PodCertificateRequest is issued, denied, or failed")
