"""Makes the TLS handshakes of simulated clients as expensive as those of the programs that they stand for."""

from __future__ import annotations

import ssl

__all__ = ["with_fast_curve"]


def with_fast_curve(tls: ssl.SSLContext) -> ssl.SSLContext:
    """Let a client's context offer only the curve X25519, and return it.

    client-go and grpcio use X25519, whatever ``openssl.cnf`` says. Python follows that file, and if it prefers P-384,
    a server has four times the work for each connection.
    """
    tls.set_ecdh_curve("X25519")
    return tls
