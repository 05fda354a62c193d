"""Checks that the cluster still accepts a machine. Open ports and unexpired certificates do not show that.

``own_certificates.expulsion_of`` stops pods, so it needs the proof of a rotation, which 0.7.0 does not make. This check
only advises, and needs none.
"""

from __future__ import annotations

import json
import ssl
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.base.security.pki import issuers_of, read_certificate, split_certificates
from controlplane.qd.doctor.check import CheckReport, Host, MachineRole
from controlplane.qd.machine.removed import is_removed, return_advice
from controlplane.qd.machine.settings import MachineSettings, pki_of

__all__ = ["membership"]

_TIMEOUT_S: Final = 2.0
_ANSWER_BYTES_MAX: Final = 1024 * 1024


def membership(role: MachineRole, host: Host) -> CheckReport:
    """Check that the machine was neither removed nor revoked, and has not missed a rotation. Raises ConfigError."""
    advice = return_advice(replica=role.replica)
    if is_removed(role.folder):
        return CheckReport.bad("the cluster has removed this machine", advice)
    machine, pki = MachineSettings.load(role.folder), pki_of(role.folder)
    if machine is None or not (path := pki.files(machine.identities[0]).cert).is_file():
        return CheckReport("this machine has no certificate of a cluster yet")
    own, accepting = read_certificate(path.read_bytes()), []
    if own.is_revoked_by(pki.revocations()):
        return CheckReport.bad("the cluster has revoked this machine", advice)
    for entrance in machine.entrances:
        # A machine that is off, or another program at its address, says nothing about this machine.
        with suppress(OSError, HTTPException, ValueError, LookupError, TypeError, ConfigError):
            public = _ask(entrance, "/v1/ca")
            if public["cluster"] != machine.cluster_digest:
                continue
            if _is_left_behind(path.read_bytes(), pki.ca.read_bytes(), str(public["ca"]).encode()):
                return CheckReport.bad(f"this machine missed a rotation of the CA, so {entrance} refuses it", advice)
            if own.generation < _ask(entrance, "/v1/machine", json.dumps({"name": machine.name}), pki.ca)["generation"]:
                return CheckReport.bad(f"this machine was revoked or removed, so {entrance} refuses it", advice)
            accepting.append(entrance)
    if not machine.entrances:
        return CheckReport("there is no other control-plane replica")
    if not accepting:
        return CheckReport("unknown: no other replica confirms it", is_checked=False)
    return CheckReport(f"accepted by {', '.join(accepting)}")


def _is_left_behind(certificate: bytes, our_cas: bytes, their_cas: bytes) -> bool:
    """If the other machine has only older CAs, then that machine has missed the rotation, and not this one."""
    ours_s = max((one.not_before_s for one in issuers_of(our_cas, certificate)), default=0)
    is_newer = any(read_certificate(one).not_before_s > ours_s for one in split_certificates(their_cas))
    return is_newer and not issuers_of(their_cas, certificate)


def _ask(entrance: str, path: str, body: str | None = None, ca: Path | None = None) -> Any:
    """Ask a join server. Without ``ca``, accept any server, because a machine cannot verify a CA that it has missed.
    The request contains no secret, and the answer only leads to advice."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    if ca is None:
        tls.verify_mode = ssl.CERT_NONE
    else:
        tls.load_verify_locations(ca)
    with closing(HTTPSConnection(*split_address(entrance), timeout=_TIMEOUT_S, context=tls)) as connection:
        connection.request("POST" if body else "GET", path, body)
        return json.loads(connection.getresponse().read(_ANSWER_BYTES_MAX))
