"""Check that the certificate and the key in a TLS Secret belong together."""

from __future__ import annotations

from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

__all__ = ["check_key_pair"]

#: Longer keys are not examined, because the time to load a key grows faster than its size.
_KEY_BYTES_MAX: Final = 16 * 1024


def check_key_pair(certificates: bytes, key: bytes) -> str | None:
    """Return why a TLS server could not use two PEM texts, or None. The prefixes are those of Go's libraries."""
    if b"-----BEGIN CERTIFICATE-----" not in certificates:
        return "tls: tls.crt contains no certificate in PEM format"
    if b"PRIVATE KEY-----" not in key:
        return "tls: tls.key contains no private key in PEM format"
    try:
        public = x509.load_pem_x509_certificate(certificates).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        return "x509: the certificate in tls.crt is malformed"
    if len(key) > _KEY_BYTES_MAX:
        return None
    try:
        private = load_pem_private_key(key, None, unsafe_skip_rsa_key_validation=True)
        return None if private.public_key() == public else "tls: the private key does not match the certificate"
    except ValueError, TypeError, UnsupportedAlgorithm:
        return "tls: the private key in tls.key is malformed or encrypted"
