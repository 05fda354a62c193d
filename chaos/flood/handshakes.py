"""Makes the TLS handshakes of simulated clients as expensive as those of the programs that they stand for."""

from __future__ import annotations

import ssl
from functools import cache
from pathlib import Path

from controlplane.base import identity
from controlplane.base.clock import SystemClock
from controlplane.base.key_loading import load_key_pair
from controlplane.base.pki import Authority

__all__ = ["tls_of_node", "with_fast_curve"]


def with_fast_curve(tls: ssl.SSLContext) -> ssl.SSLContext:
    """Let a client's context offer only the curve P-256, and return it.

    client-go and grpcio use X25519, whatever ``openssl.cnf`` says. Python follows that file, and if it prefers P-384,
    a server has four times the work for each connection. Python 3.11 cannot choose X25519; P-256 is a little slower.
    """
    tls.set_ecdh_curve("prime256v1")
    return tls


@cache
def tls_of_node(authority: str, name: str) -> ssl.SSLContext:
    """Return TLS settings with a new certificate of a node, whose key stays in memory. Replicas share their time by
    certificate, so agents with a common certificate would count as one caller, and not as nodes."""
    issuer = Authority.load(Path(authority), Path(authority).with_suffix(".key"))
    pair = issuer.issue(identity.node(name), names=[name], now_ms=SystemClock().wall_ms(), days=1)
    tls = with_fast_curve(ssl.create_default_context(cafile=authority))
    tls.set_alpn_protocols(["h2"])
    load_key_pair(tls, pair.certificate + pair.key)
    return tls
