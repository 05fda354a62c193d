"""Keeps a machine's own certificates valid, and keeps a copy of a machine from running beside it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

from controlplane.base import identity
from controlplane.base.duplicates import check_not_duplicate, mark_duplicate
from controlplane.base.pki import read_certificate, signature_of, split_certificates
from controlplane.base.revocations import Revocations
from controlplane.local.pki import ADMIN
from controlplane.machine.newcomer import (
    JoinError,
    ask_anonymously,
    ask_replicas,
    holder_at,
    identify,
    save_pair,
    save_trusted,
)
from controlplane.machine.settings import MachineSettings, entrance_beside, pki_of
from controlplane.machine.tokens import JoinToken

__all__ = [
    "TOKEN_ADVICE",
    "if_answered",
    "is_accepted",
    "proof_text",
    "recertify",
    "refuse_duplicate",
    "renew_expired",
    "renew_remotely",
]

T = TypeVar("T")

TOKEN_ADVICE: Final = "run `qd token create --node` on a machine with a replica, and the printed command here"  # noqa: S105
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


async def if_answered(question: Awaitable[T]) -> T | None:
    """Return the answer of another machine, or None if it is off, slow, or of an earlier release."""
    try:
        async with asyncio.timeout(_ANSWER_S):
            return await question
    except (JoinError, TimeoutError):
        return None


async def refuse_duplicate(folder: Path, saved: MachineSettings) -> None:
    """Raise DuplicateMachineError if another host answers as this machine at the address in the saved settings."""
    check_not_duplicate(folder / "node")
    if _is_own_address(saved.address) or not pki_of(folder).exists:
        return
    port = saved.entrance if saved.replica else saved.agent
    if await if_answered(holder_at(port, pki_of(folder).ca.read_text())) == saved.identities[0]:
        mark_duplicate(folder / "node", f"another machine runs as {saved.name} at {saved.address}")


def _is_own_address(host: str) -> bool:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


async def is_accepted(folder: Path, machine: MachineSettings) -> bool:
    """Ask the other machines about this one, and return False if they have revoked it.

    Raises:
        DuplicateMachineError: a replica with its name has taken its place while it was off.
    """
    pki = pki_of(folder)
    authorities, own = pki.ca.read_text(), pki.files(machine.identities[0]).cert
    if not own.is_file() or (answer := await _first_answer(machine, authorities, pki.revocations())) is None:
        return True
    if read_certificate(own.read_bytes()).generation < answer["generation"]:
        return False
    if machine.replica:
        for endpoint in set(answer["endpoints"]) - set(machine.replicas):
            found = await if_answered(identify(entrance_beside(endpoint), authorities, check_address=True))
            if found == (machine.name, machine.cluster_digest):
                mark_duplicate(folder / "node", f"another machine runs as {machine.name} at {endpoint}")
    return True


async def _first_answer(
    machine: MachineSettings, authorities: str, revocations: Revocations
) -> Mapping[str, Any] | None:
    async def ask(entrance: str) -> Mapping[str, Any] | None:
        return await if_answered(
            ask_anonymously(entrance, authorities, revocations, "/v1/machine", {"name": machine.name})
        )

    questions = [asyncio.create_task(ask(entrance)) for entrance in machine.entrances]
    try:
        for question in asyncio.as_completed(questions):
            if (answer := await question) is not None and answer["cluster"] == machine.cluster_digest:
                return answer
        return None
    finally:
        for task in questions:
            task.cancel()
