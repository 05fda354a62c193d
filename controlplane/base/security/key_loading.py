"""Loads a private key into a TLS context, and keeps it off the disk.

Python loads keys only from paths. Pipes have paths on every system, while some builds of Python lack ``memfd_create``.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["load_key_pair"]


def load_key_pair(context: ssl.SSLContext, pem: bytes) -> None:
    """Load certificates that are followed by their key. Raises OSError if they are invalid, or need a passphrase."""
    with _piped(pem) as certificate, _piped(pem) as key:
        try:
            context.load_cert_chain(certificate, key, password=b"")  # None would ask at the terminal
        except OSError as error:  # for a pipe, its text may be a misleading "Illegal seek"
            raise OSError("OpenSSL refuses the certificate or its key") from error


@contextmanager
def _piped(data: bytes) -> Iterator[str]:
    """Yield a path from which the data can be read once. Data that does not fit into a pipe is cut off."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb", buffering=0) as pipe:
            os.set_blocking(writing, False)
            pipe.write(data)
        yield f"/dev/fd/{reading}"
