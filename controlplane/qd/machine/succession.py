"""Proofs that one CA has replaced another: the old CA's signature of the new CA's certificate.

A machine that has missed a rotation cannot verify the others with TLS. With these proofs, it still knows that they are
its cluster, and not a stranger that wants it to stop. The proofs are public.
"""

from __future__ import annotations

import ssl
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_public
from controlplane.base.files.presence import exists
from controlplane.base.security.pki import has_signed, signature_of, split_certificates
from controlplane.qd.machine.settings import pki_of

__all__ = ["load_proofs", "prove_successor", "save_proofs", "successors_of"]

#: Each line has a certificate (PEM) and a signature, both in Base64.
_FILE: Final = "ca-successors"
_PROOFS_MAX: Final = 32
_PURPOSE: Final = b"quarterdeck 1 successor "


def load_proofs(folder: Path) -> str:
    path = pki_of(folder).folder / _FILE
    return path.read_text() if exists(path) else ""


def save_proofs(folder: Path, proofs: str) -> None:
    write_public(pki_of(folder).folder / _FILE, "\n".join(proofs.strip().splitlines()[-_PROOFS_MAX:]).encode())


def prove_successor(folder: Path, certificate: bytes) -> None:
    """Sign a new CA with the machine's present CA, unless both are the same. Raises ConfigError."""
    pki = pki_of(folder)
    if split_certificates(pki.ca.read_bytes())[0] != certificate:
        signature = signature_of(pki.ca.with_suffix(".key").read_bytes(), _PURPOSE + certificate)
        save_proofs(folder, f"{load_proofs(folder)}\n{b64encode(certificate).decode()} {b64encode(signature).decode()}")


def successors_of(authority: bytes, proofs: str) -> list[bytes]:
    """Return the CAs that have replaced this one, directly or not. The proofs may come from anybody."""
    known = [authority]
    for line in proofs.splitlines()[:_PROOFS_MAX]:
        with suppress(ValueError, ConfigError):  # an invalid line proves nothing
            certificate, signature = map(b64decode, line.split())
            if any(
                has_signed(ssl.PEM_cert_to_DER_cert(one.decode()), _PURPOSE + certificate, signature) for one in known
            ):
                known += split_certificates(certificate)
    return [one for one in known if one != authority]
