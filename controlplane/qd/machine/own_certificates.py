"""Keeps a machine's own certificates valid, and keeps a copy of a machine from running beside it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from controlplane.base.agent_state.duplicates import check_not_duplicate, mark_duplicate
from controlplane.base.files.presence import is_file
from controlplane.base.security import identity
from controlplane.base.security.pki import issuers_of, read_certificate, signature_of, split_certificates
from controlplane.local.pki import ADMIN
from controlplane.qd.machine.hardware import is_same_computer
from controlplane.qd.machine.newcomer import (
    JoinError,
    ask_anonymously,
    ask_authorities,
    ask_replicas,
    holder_at,
    identify,
    save_pair,
    save_trusted,
)
from controlplane.qd.machine.removed import return_advice
from controlplane.qd.machine.settings import MachineSettings, entrance_beside, pki_of
from controlplane.qd.machine.succession import successors_of
from controlplane.qd.machine.tokens import JoinToken

__all__ = [
    "TOKEN_ADVICE",
    "Expulsion",
    "expulsion_of",
    "if_answered",
    "is_accepted",
    "may_be_copy",
    "proof_text",
    "recertify",
    "refuse_duplicate",
    "renew_expired",
    "renew_remotely",
]


TOKEN_ADVICE: Final = return_advice(replica=False)
#: A start waits this long for a machine that may be off.
_ANSWER_S: Final = 2.0


async def renew_remotely(folder: Path, machine: MachineSettings, who: identity.Identity) -> None:
    """Get a new certificate from a machine with the authority's key. Raises JoinError."""
    pki = pki_of(folder)
    shown = pki.files(identity.member(machine.name) if who == ADMIN else who)
    request = {"certificate": True, "administrator": who == ADMIN}
    answer = await ask_replicas(machine.entrances, shown, "/v1/renew", request)
    if read_certificate(answer["certificate"].encode()).identity != who:
        raise JoinError(f"the other machines run a release that cannot renew the certificate of {who}: upgrade them")
    save_pair(answer, pki.files(who))


def proof_text(machine: MachineSettings) -> bytes:
    """Return the text that a node signs in :func:`recertify`."""
    return f"quarterdeck 1 recertify {machine.name} at {machine.address}".encode()


async def recertify(
    folder: Path, machine: MachineSettings, entrance: str, authorities: str, token: JoinToken | None = None
) -> None:
    """Replace the certificate of a machine without a replica, which the cluster no longer accepts. Raises JoinError."""
    files = pki_of(folder).files(identity.node(machine.name))
    request = {
        "certificate": split_certificates(files.cert.read_bytes())[0].decode(), "token": token and str(token),
        "signature": signature_of(files.key.read_bytes(), proof_text(machine)).hex(), "address": machine.address,
        "port": machine.port,
    }  # fmt: skip
    answer = await ask_anonymously(entrance, authorities, pki_of(folder).revocations(), "/v1/recertify", request)
    save_trusted(answer, folder)
    save_pair(answer, files)


async def renew_expired(folder: Path, machine: MachineSettings) -> None:
    """If the certificate of a machine without a replica has expired, ask for a new one. Raises JoinError."""
    pki, failures = pki_of(folder), []
    if pki.left_s(pki.files(identity.node(machine.name)).cert) > 0:
        return None
    for entrance in machine.entrances:
        try:
            return await recertify(folder, machine, entrance, pki.ca.read_text())
        except JoinError as error:
            failures.append(str(error))
    reasons = "; ".join(dict.fromkeys(failures))
    raise JoinError(f"this machine's certificate has expired, or its clock is wrong: {reasons}")


async def if_answered[T](question: Awaitable[T]) -> T | None:
    """Return the answer of another machine, or None if it is off or slow, or refuses."""
    try:
        async with asyncio.timeout(_ANSWER_S):
            return await question
    except JoinError, TimeoutError:
        return None


async def refuse_duplicate(folder: Path, saved: MachineSettings) -> None:
    """Raise DuplicateMachineError if another host answers as this machine at the address in the saved settings."""
    check_not_duplicate(folder / "node")
    if _is_own_address(saved.address) or not pki_of(folder).exists:
        return
    port = saved.entrance if saved.replica else saved.agent
    if await if_answered(holder_at(port, pki_of(folder).ca.read_text())) == saved.identities[0]:
        mark_duplicate(folder / "node", f"another machine runs as {saved.name} at {saved.address}")


def may_be_copy(folder: Path, saved: MachineSettings) -> bool:
    """Whether the machine last ran on another computer. The folder of an earlier release has only its address."""
    is_same = is_same_computer(folder)
    return not (_is_own_address(saved.address) if is_same is None else is_same)


def _is_own_address(host: str) -> bool:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


class Expulsion(StrEnum):
    """Why a cluster no longer accepts a machine. The values continue the sentence "this machine"."""

    REMOVED = "was removed from the cluster"
    REVOKED = "was revoked"
    LEFT_BEHIND = "has missed `qd certs rotate`"


async def is_accepted(folder: Path, machine: MachineSettings) -> bool:
    """Whether :func:`expulsion_of` finds nothing."""
    return await expulsion_of(folder, machine) is None


async def expulsion_of(folder: Path, machine: MachineSettings, *, asks_all: bool = False) -> Expulsion | None:
    """Ask the other machines about this one. Only an authenticated answer of its own cluster counts, never silence.

    Args:
        asks_all: do not rely on the first answer, which may come from a machine that is outdated too.

    Raises:
        DuplicateMachineError: a replica with its name has taken its place while it was off.
    """
    if not is_file(own := pki_of(folder).files(machine.identities[0]).cert):
        return None
    certificate = own.read_bytes()
    questions = [
        asyncio.create_task(if_answered(_ask_about(folder, machine, certificate, one))) for one in machine.entrances
    ]
    try:
        for question in asyncio.as_completed(questions):
            if (answer := await question) is None or answer["cluster"] != machine.cluster_digest:
                continue
            if own.read_bytes() != certificate:  # it was renewed meanwhile
                break
            if read_certificate(certificate).generation < answer["generation"]:
                is_gone = machine.replica and machine.client not in answer["endpoints"]
                return Expulsion.REMOVED if is_gone else Expulsion.REVOKED
            if answer.get("has_retired_issuer"):
                return Expulsion.LEFT_BEHIND
            if not asks_all:
                await _refuse_successor(folder, machine, answer["endpoints"])
                break
        return None
    finally:
        for task in questions:
            task.cancel()


async def _refuse_successor(folder: Path, machine: MachineSettings, endpoints: list[str]) -> None:
    for endpoint in set(endpoints) - set(machine.replicas) if machine.replica else ():
        found = await if_answered(
            identify(entrance_beside(endpoint), pki_of(folder).ca.read_text(), check_address=True)
        )
        if found == (machine.name, machine.cluster_digest):
            mark_duplicate(folder / "node", f"another machine runs as {machine.name} at {endpoint}")


async def _ask_about(folder: Path, machine: MachineSettings, certificate: bytes, entrance: str) -> Mapping[str, Any]:
    """Ask a replica of this machine's CA, or of a proven successor. Raises JoinError."""
    pki = pki_of(folder)
    trusted, (public, _) = split_certificates(pki.ca.read_bytes()), await ask_authorities(entrance)
    proofs = str(public.get("successors", "")) if isinstance(public, dict) else ""
    later = [new for one in trusted if issuers_of(one, certificate) for new in successors_of(one, proofs)]
    authorities = b"".join(dict.fromkeys([*trusted, *later])).decode()
    answer = await ask_anonymously(entrance, authorities, pki.revocations(), "/v1/machine", {"name": machine.name})
    is_retired = "ca" in answer and set(split_certificates(answer["ca"].encode())) <= set(later)
    return {**answer, "has_retired_issuer": is_retired}
