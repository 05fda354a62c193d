"""Shortens the imports of a process that will run only a control plane. They take most of its start."""

from __future__ import annotations

import gc
import os

__all__ = ["prepare_imports"]

_AUTHORITIES = "SSL_CERT_FILE"


def prepare_imports() -> None:
    """Call this before the other imports."""
    gc.disable()  # imports create no garbage; the control plane enables the collector when it is ready
    # At its import, aiohttp reads all of the machine's certificate authorities twice, for default TLS contexts. Every
    # call of ours brings its own context.
    before = os.environ.get(_AUTHORITIES)
    os.environ[_AUTHORITIES] = os.devnull
    try:
        import aiohttp  # noqa: F401
    finally:
        del os.environ[_AUTHORITIES]
        if before is not None:
            os.environ[_AUTHORITIES] = before
