"""Helpers that ``test_certificate_kinds`` shares with other test files."""

from __future__ import annotations

import base64
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

GROUP = "certificates.k8s.io/v1"
BUNDLES = f"/apis/{GROUP}/clustertrustbundles"
REQUESTS = f"/apis/{GROUP}/namespaces/default/podcertificaterequests"
KEY, OTHER_KEY = (ec.derive_private_key(number, ec.SECP256R1()) for number in (1, 2))
START = datetime(2030, 1, 1, tzinfo=UTC)


def certificate(key: ec.EllipticCurvePrivateKey = KEY, *, ca: bool = True, hours: float = 2) -> str:
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, START, START + timedelta(hours=hours))
    signed = builder.add_extension(x509.BasicConstraints(ca, None), critical=True).sign(key, hashes.SHA256())
    return signed.public_bytes(Encoding.PEM).decode()


def key_request(key: ec.EllipticCurvePrivateKey = KEY) -> bytes:
    return x509.CertificateSigningRequestBuilder(x509.Name([])).sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


ANCHOR = certificate()


def bundle(name: str = "roots", **spec: Any) -> dict[str, Any]:
    head = {"apiVersion": GROUP, "kind": "ClusterTrustBundle", "metadata": {"name": name}}
    return {**head, "spec": {"trustBundle": ANCHOR, **spec}}


def request(der: bytes = key_request(), **spec: Any) -> dict[str, Any]:
    owners = {f"{owner}{part}": "a" for owner in ("pod", "serviceAccount", "node") for part in ("Name", "UID")}
    spec = {"signerName": "example.com/s", "stubPKCS10Request": base64.b64encode(der).decode(), **owners, **spec}
    return {"apiVersion": GROUP, "kind": "PodCertificateRequest", "metadata": {"name": "r"}, "spec": spec}


def outcome(*types: str) -> dict[str, Any]:
    common = {"status": "True", "reason": "Decided", "lastTransitionTime": "2030-01-01T00:00:00Z"}
    return {"conditions": [{"type": one, **common} for one in types]}


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
