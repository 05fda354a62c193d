"""Helpers that ``test_special_writes`` shares with other test files."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

PEM = (
    x509.CertificateSigningRequestBuilder(x509.Name.from_rfc4514_string("CN=mary"))
    .sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    .public_bytes(Encoding.PEM)
)
