"""The spec of a valid CertificateSigningRequest."""

from __future__ import annotations

import base64

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

_REQUEST = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(Ed25519PrivateKey.generate(), None)

SIGNING_SPEC = {
    "request": base64.b64encode(_REQUEST.public_bytes(Encoding.PEM)).decode(),
    "signerName": "example.com/s",
    "usages": ["client auth"],
}
