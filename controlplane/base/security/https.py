"""Helpers for calls to HTTPS servers that users name, such as webhooks, registries and buckets."""

from __future__ import annotations

import base64
import ssl
from pathlib import Path

__all__ = ["bundle_context", "connection_problem", "verifying_context"]


def verifying_context(*, cafile: str | Path | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Create a TLS context that trusts the given CA certificates, or else those of this machine. Raises OSError.

    The context verifies as Go does: every given certificate is a trust anchor, even if it is not self-signed. Python's
    default would refuse a CA without a key usage, which is what ``openssl req -x509`` makes.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def bundle_context(ca_bundle: str) -> ssl.SSLContext:
    """Create a TLS context that trusts a ``caBundle``, or the CA certificates of this machine if it is empty.

    Raises:
        OSError, ValueError: the bundle is damaged.
    """
    trusted = base64.b64decode(ca_bundle, validate=True).decode("ascii") if ca_bundle else None
    return verifying_context(cadata=trusted)


def connection_problem(error: Exception) -> str:
    """Return the cause of a connection error without the internal details that aiohttp adds."""
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
