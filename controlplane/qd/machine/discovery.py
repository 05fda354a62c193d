"""Finds the replicas of a cluster after their addresses have changed.

A machine that reaches no replica sends a UDP broadcast to the number of the client port. Each machine with a replica of
that cluster answers with the address of its join server. Answers are not trusted: an address counts only if it presents
a replica's certificate for that address. Broadcasts do not pass routers, so a machine in another network must be given
one address, with ``qd join ADDRESS``.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.processes.options import split_address
from controlplane.base.security.pki import write_private
from controlplane.qd.machine.newcomer import identify
from controlplane.qd.machine.routes import is_loopback
from controlplane.qd.machine.settings import MachineSettings, pki_of

__all__ = ["answering", "find_replicas", "find_restored", "forget_moved", "load_moved", "locate", "save_moved"]

log = logging.getLogger("quarterdeck.machine")

_EVERYBODY: Final = "255.255.255.255"
_ANSWERS_S: Final = 1.0
_ANSWERS_MAX: Final = 16
#: Questions are padded to this size, so that a forged sender address cannot amplify traffic.
_DATAGRAM_BYTES: Final = 300
_MOVED: Final = "moved.json"


def _question(machine: MachineSettings) -> bytes:
    return f"quarterdeck 1 replicas of {machine.cluster_digest}".encode().ljust(_DATAGRAM_BYTES)


@asynccontextmanager
async def answering(machine: MachineSettings) -> AsyncIterator[None]:
    """Answer the broadcasts of this cluster's machines. If the port is not available, only log a warning."""
    loop = asyncio.get_running_loop()
    question = _question(machine)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as listener:

        def answer() -> None:
            with suppress(OSError):  # the sender repeats its question
                data, sender = listener.recvfrom(_DATAGRAM_BYTES)
                if data == question and is_loopback(sender[0]) == is_loopback(machine.address):
                    listener.sendto(machine.entrance.encode(), sender)

        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # several machines may share a host
        try:
            listener.bind((_EVERYBODY, split_address(machine.client)[1]))
        except OSError as error:
            log.warning("event=not_discoverable reason=%r", error.strerror)
        else:
            loop.add_reader(listener, answer)
        try:
            yield
        finally:
            loop.remove_reader(listener)


async def find_replicas(machine: MachineSettings, folder: Path, clock: Clock) -> dict[str, MachineSettings]:
    """Return the other replicas in this machine's network, by name. Only their names, addresses and ports are set."""
    entrances = await _broadcast(machine, clock) - {machine.entrance}
    return await _verified(entrances, machine, folder)


async def _broadcast(machine: MachineSettings, clock: Clock) -> set[str]:
    found: set[str] = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as asker:
        asker.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        try:
            asker.bind((machine.address, 0))  # this selects the interface
            for port in {split_address(endpoint)[1] for endpoint in (machine.client, *machine.endpoints)}:
                asker.sendto(_question(machine), (_EVERYBODY, port))
        except OSError as error:  # for example, the machine has an IPv6 address
            log.info("event=no_broadcast reason=%r", error.strerror)
        await clock.sleep(_ANSWERS_S)
        with suppress(BlockingIOError):
            for _ in range(_ANSWERS_MAX):
                found.add(asker.recv(_DATAGRAM_BYTES).decode(errors="replace"))
    return found


async def _verified(entrances: Iterable[str], machine: MachineSettings, folder: Path) -> dict[str, MachineSettings]:
    found: dict[str, MachineSettings] = {}

    async def verify(entrance: str) -> None:
        try:
            other, digest = await locate(entrance, folder, check_address=True)
        except QuarterdeckError as error:
            log.warning("event=answer_ignored address=%r reason=%r", entrance, str(error))
        else:
            if digest == machine.cluster_digest and other.name != machine.name:
                found[other.name] = other

    await asyncio.gather(*map(verify, entrances))
    return found


async def find_restored(machine: MachineSettings, folder: Path) -> str | None:
    """Return the address of a known machine that now runs another cluster with the same CA, as after a restore."""
    for entrance in set(machine.entrances) - {machine.entrance}:
        with suppress(QuarterdeckError):
            if (await locate(entrance, folder))[1] != machine.cluster_digest:
                return entrance
    return None


async def locate(entrance: str, folder: Path, *, check_address: bool = False) -> tuple[MachineSettings, str]:
    """Return the replica at the address of a join server, and its ``cluster_digest``. With ``check_address``, a host
    that forwards connections to a replica is refused.

    Raises:
        JoinError, ConfigError: no replica with a certificate of this machine's authority answers there.
    """
    host, port = split_address(entrance)
    MachineSettings("unknown", host, port).validate()  # the address may be any text
    name, digest = await identify(entrance, pki_of(folder).ca.read_text(), check_address=check_address)
    other = MachineSettings(name, host, port)
    other.validate()
    return other, digest


def load_moved(folder: Path) -> dict[str, MachineSettings]:
    """Return the replicas whose new addresses this machine's replica may not know yet."""
    try:
        saved = json.loads((folder / _MOVED).read_bytes())
        return {name: MachineSettings(name, address, port) for name, (address, port) in saved.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ConfigError(f"cannot read {folder / _MOVED}: {error}; remove the file") from error


def save_moved(machine: MachineSettings, folder: Path, found: Mapping[str, MachineSettings]) -> MachineSettings:
    """Save the new addresses of replicas for the next start of this machine's processes. Return the new settings."""
    if machine.replica:
        taken = {one.entrance for one in (machine, *found.values())}
        moved = {name: one for name, one in load_moved(folder).items() if one.entrance not in taken} | dict(found)
        write_private(folder / _MOVED, json.dumps({n: [one.address, one.port] for n, one in moved.items()}).encode())
    endpoints = dict.fromkeys([*(one.client for one in found.values()), *machine.endpoints])
    changed = replace(machine, endpoints=tuple(endpoints))
    changed.save(folder)
    return changed


def forget_moved(folder: Path) -> None:
    """Remove the saved addresses. A replica that serves has the current ones in its list of members."""
    (folder / _MOVED).unlink(missing_ok=True)
