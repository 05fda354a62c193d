"""Helpers for calls to HTTPS servers that objects of the API name, such as webhooks and extension API servers."""

from __future__ import annotations

import base64
import ssl

__all__ = ["bundle_context", "connection_problem"]


def bundle_context(ca_bundle: str) -> ssl.SSLContext:
    """Create a TLS context that trusts a ``caBundle``, or the CA certificates of this machine if it is empty.

    As in Go, every certificate in the bundle is a trust anchor, even if it is not self-signed.

    Raises:
        OSError, ValueError: the bundle is damaged.
    """
    trusted = base64.b64decode(ca_bundle, validate=True).decode("ascii") if ca_bundle else None
    context = ssl.create_default_context(cadata=trusted)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def connection_problem(error: Exception) -> str:
    """Return the cause of a connection error without the internal details that aiohttp adds."""
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
