"""Check the certificates and keys in objects. This module does no I/O and reads no clock.

Each function raises ValueError with a message for the client. The module is slow to load, so rules import it only when
they need it.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from controlplane.base.event_loop.cooperative import let_others_run

__all__ = [
    "check_certificates",
    "check_key_request",
    "check_signing_request",
    "check_trust_anchors",
    "has_certificate",
    "issued_validity",
]

_BEGIN: Final = re.compile(r"-----BEGIN ([^\n]{0,64}?)-----[ \t\r]*\n")
_CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_RSA_BITS: Final = (3072, 4096)
_UNREADABLE: Final = (
    ValueError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


def _certificates(text: str) -> Iterator[x509.Certificate]:
    """Yield the certificates of a PEM text. Text between the blocks is ignored."""
    parts = _BEGIN.split(text)
    for index, (label, rest) in enumerate(zip(parts[1::2], parts[2::2], strict=True)):
        let_others_run()
        body, end, _ = rest.partition(f"-----END {label}-----")
        if label != "CERTIFICATE":
            raise ValueError(f"entry {index} has bad block type: {label}")
        if ":" in body:
            raise ValueError(f"entry {index} has PEM block headers")
        try:
            certificate = x509.load_der_x509_certificate(base64.b64decode(body) if end else b"")
            _ = certificate.extensions  # they are parsed on first use
        except _UNREADABLE as error:
            raise ValueError(f"entry {index} does not parse as X.509") from error
        yield certificate


def check_certificates(text: str) -> None:
    """Check that a PEM text contains only certificates, and at least one."""
    if not list(_certificates(text)):
        raise ValueError("must contain at least one CERTIFICATE PEM block")


def has_certificate(text: str) -> bool:
    """Return whether a PEM text contains certificates that can be read. Other blocks are ignored."""
    try:
        return bool(x509.load_pem_x509_certificates(text.encode()))
    except _UNREADABLE:
        return False


def check_signing_request(text: str) -> None:
    """Check that the first block of a PEM text is a PKCS#10 request, and that its own key signed it."""
    _, *block = _BEGIN.split(text, maxsplit=1)
    body, end, _ = block[1].partition("-----END CERTIFICATE REQUEST-----") if block else ("", "", "")
    if not end or block[0] != "CERTIFICATE REQUEST":
        raise ValueError("PEM block type must be CERTIFICATE REQUEST")
    try:
        is_signed = x509.load_der_x509_csr(base64.b64decode(body)).is_signature_valid
    except _UNREADABLE as error:
        raise ValueError("must be a valid PKCS#10 CSR") from error
    if not is_signed:
        raise ValueError("invalid signature")


def check_trust_anchors(text: str) -> None:
    """Check that a PEM text contains only certificates of authorities, at least one, and none twice."""
    seen: dict[x509.Certificate, int] = {}
    for index, certificate in enumerate(_certificates(text)):
        if not any(isinstance(one.value, x509.BasicConstraints) and one.value.ca for one in certificate.extensions):
            raise ValueError(f"entry {index} does not have the CA bit set")
        if seen.setdefault(certificate, index) != index:
            raise ValueError(f"duplicate trust anchor (indices [{seen[certificate]} {index}])")
    if not seen:
        raise ValueError("at least one trust anchor must be provided")


def check_key_request(der: bytes) -> None:
    """Check that a PKCS#10 request has a key of a supported type, and that this key signed it."""
    try:
        request = x509.load_der_x509_csr(der)
        key = request.public_key()
    except _UNREADABLE as error:
        raise ValueError("must be a valid PKCS#10 CSR") from error
    if not isinstance(key, ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey | rsa.RSAPublicKey):
        raise ValueError("unknown public key type; supported types are Ed25519, ECDSA, and RSA")
    if isinstance(key, ec.EllipticCurvePublicKey) and not isinstance(key.curve, _CURVES):
        raise ValueError("elliptic public keys must use curve P256, P384, or P521")
    if isinstance(key, rsa.RSAPublicKey) and key.key_size not in _RSA_BITS:
        raise ValueError("RSA keys must have modulus size 3072 or 4096")
    if not request.is_signature_valid:
        raise ValueError("invalid signature")


def issued_validity(chain: str, request_der: bytes) -> tuple[datetime, datetime]:
    """Check a PEM chain that was issued for a PKCS#10 request. Return the start and the end of the leaf's validity."""
    certificates = list(_certificates(chain))
    if not certificates:
        raise ValueError("issued certificate chain must contain at least one certificate")
    leaf = certificates[0]
    try:
        is_for_key = leaf.public_key() == x509.load_der_x509_csr(request_der).public_key()
    except _UNREADABLE as error:
        raise ValueError("the public key of the leaf certificate or of the request cannot be read") from error
    if not is_for_key:
        raise ValueError("leaf certificate was not issued to the requested public key")
    for extension in leaf.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            for name in extension.value.get_values_for_type(x509.DNSName):
                if "" in name.split("."):
                    raise ValueError(f'leaf certificate has a DNS name with an empty label: "{name[:253]}"')
    return leaf.not_valid_before_utc, leaf.not_valid_after_utc
