"""The client side of joining a cluster: the requests to a machine that has a replica, and the errors that a first
attempt can meet.

The first request accepts an answer from any server. The client compares the certificate authority in the answer with
the digest in the token. Only if they match does it send the token, over a second connection, to a server with a
replica's certificate of that authority. So an attacker in between never learns the token.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp
from aiohttp.connector import Connection
from google.protobuf.json_format import ParseDict
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.presence import exists
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.base.releases import why_too_old
from controlplane.base.security import identity
from controlplane.base.security.identity import IdentityKind
from controlplane.base.security.pki import KeyPair, read_certificate, write_private, write_public
from controlplane.base.security.revocations import Revocations
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess
from controlplane.qd.machine.backups import BACKUP_KEY
from controlplane.qd.machine.cluster_settings import ClusterSettings
from controlplane.qd.machine.etcd_access import choose_store
from controlplane.qd.machine.requirements import HostFacts, check_machine, check_pod_range
from controlplane.qd.machine.rotation import RETIRED_FILE
from controlplane.qd.machine.routes import is_loopback
from controlplane.qd.machine.running import check_ports
from controlplane.qd.machine.settings import PORT, MachineSettings, pki_of
from controlplane.qd.machine.succession import save_proofs
from controlplane.qd.machine.tokens import JoinToken, authorities_of, authority_digest
from controlplane.transport.builds import build_at
from controlplane.transport.tls import Reloader, TlsFiles, client_context, identity_of, revoked_names_of

__all__ = [
    "MOUNT_ADVICE",
    "JoinError",
    "JoinIntent",
    "TrustedMachine",
    "ask_anonymously",
    "ask_authorities",
    "ask_member",
    "ask_replicas",
    "check_admission",
    "entrance_at",
    "forget_join_secret",
    "holder_at",
    "identify",
    "join",
    "renew",
    "save_pair",
    "save_trusted",
    "verify_machine",
]

log = logging.getLogger("quarterdeck.machine")

MOUNT_ADVICE: Final = (
    "If its data disk is not mounted, mount it, and run `qd server`. If its data is in another folder, add --data-dir. "
    "Only if its data is lost, add --replace"
)
#: The file that lets a machine repeat an unfinished join with a replica's token, which that join has used up.
_SECRET_FILE: Final = "join-secret"  # noqa: S105 - the name of a file
_CONNECT_S: Final = 5.0
#: A membership change may have to wait for an earlier one.
_ANSWER_S: Final = 60.0
_ANSWER_BYTES_MAX: Final = 1024 * 1024
#: Certificates are valid from five minutes before their creation.
_SKEW_MS_MAX: Final = 240_000


class JoinError(QuarterdeckError):
    """The machine cannot join. The message says what to do. ``status`` is that of the answer, if there was one."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class JoinIntent(StrEnum):
    """Why a machine asks to join. This decides whether it may replace a silent machine with its name and address."""

    #: The machine has no data.
    NEW = "new"
    #: The data folder is empty, although a systemd unit names it.
    UNMOUNTED = "unmounted"
    #: The data folder is empty, and the owner has given ``--replace``.
    REPLACE = "replace"
    #: The machine has its data, but the cluster no longer accepts it.
    RETURN = "return"
    #: Only the data of its replica is missing, which may be a disk of its own.
    REPAIR = "repair"
    #: The machine has its data, and the owner has given ``--rejoin``.
    REJOIN = "rejoin"

    @property
    def has_data(self) -> bool:
        return self in (JoinIntent.RETURN, JoinIntent.REPAIR, JoinIntent.REJOIN)


class TrustedMachine:
    """A machine whose certificate authority matches the token. ``own_address`` is this machine's address on that
    connection."""

    def __init__(self, entrance: str, authorities: str, own_address: str) -> None:
        self.entrance = entrance
        self.authorities = authorities
        self.own_address = own_address


async def ask_authorities(entrance: str) -> tuple[Any, str]:
    """Return a server's answer to ``GET /v1/ca``, and this machine's address on that connection. Raises JoinError."""
    # This answer is not trusted, so the server's certificate is not verified.
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname = False
    anybody.verify_mode = ssl.CERT_NONE
    return await _call(entrance, anybody, _own_address, "/v1/ca")


async def verify_machine(address: str, token: JoinToken, clock: Clock) -> TrustedMachine:
    """Ask a machine for its certificate authority, and compare it with the token.

    Raises:
        JoinError: no machine answers, it belongs to another cluster, its release is too old, or the clocks differ.
    """
    entrance = entrance_at(address)
    answer, own_address = await ask_authorities(entrance)
    try:
        authorities, now_ms = str(answer["ca"]), int(answer["now_ms"])
        same = authority_digest(authorities.encode()) == token.authority
    except (KeyError, ValueError, TypeError, ConfigError) as error:
        raise JoinError(f"{entrance} does not answer like `qd server`: {error!r}") from error
    if not same:
        raise JoinError(
            f"the token does not belong to the cluster at {entrance}, or this cluster has replaced its CA "
            "since. Make a new token there: qd token create, with --replica for a replica"
        )
    behind_ms = now_ms - clock.wall_ms()
    if abs(behind_ms) > _SKEW_MS_MAX:
        raise JoinError(
            f"this machine's clock is {abs(behind_ms) / 60000:.0f} minutes "
            f"{'behind' if behind_ms > 0 else 'ahead of'} that of {entrance}, so certificates would be refused: set "
            "the clock, then join"
        )
    if why := why_too_old(f"the machine at {entrance}", str(answer.get("build") or await _build_beside(entrance))):
        raise JoinError(f"nothing was changed: {why}")
    return TrustedMachine(entrance, authorities, own_address)


async def _build_beside(entrance: str) -> str:
    """Ask the replica beside a join server for its build, which join servers up to 0.9.0 do not state."""
    host, port = split_address(entrance)
    address = MachineSettings("", host, port).http
    if build := await build_at(address):
        return build
    raise JoinError(
        f"the replica at {address} does not tell its release, so nothing was changed: check that it runs and that "
        "this port is open, or use the address of another machine"
    )


def forget_join_secret(folder: Path) -> None:
    """Mark a join as finished. From then on, not even this machine can use its replica's token again."""
    (folder / _SECRET_FILE).unlink(missing_ok=True)


def _request(token: JoinToken, machine: MachineSettings, folder: Path, intent: JoinIntent, word: str) -> dict[str, Any]:
    secret = folder / _SECRET_FILE
    return {
        "name": machine.name, "address": machine.address, "port": machine.port, "replica": machine.replica,
        "node": machine.node, "token": str(token), "word": word, "follows": {}, "non_voting": machine.non_voting,
        "intent": intent, "build": version(), "secret": secret.read_text() if exists(secret) else "",
        "knows_etcd": True, "knows_revocations": True,  # a join server of 0.9.0 asks for these
    }  # fmt: skip


def _check_settings(machine: MachineSettings, answer: Mapping[str, Any], host: HostFacts) -> None:
    following = _with_settings(machine, answer["settings"])
    check_machine(following, host)
    if following.cluster_cidr != machine.cluster_cidr:  # a machine that returns has routes to these pods
        check_pod_range(following, host)


async def check_admission(
    met: TrustedMachine, token: JoinToken, machine: MachineSettings, folder: Path, intent: JoinIntent
) -> None:
    """Send only the first request of :func:`join`, which changes nothing and needs no ports. Raises like it."""
    request = _request(token, machine, folder, intent, "unused")
    answer = await _ask(met.entrance, _of_authority(met.authorities), "/v1/join", request)
    _check_settings(machine, answer, HostFacts.inspect())


async def join(
    met: TrustedMachine,
    token: JoinToken,
    machine: MachineSettings,
    folder: Path,
    *,
    rand: Rand,
    host: HostFacts | None = None,
    intent: JoinIntent = JoinIntent.NEW,
    before_saving: Callable[[], None] = lambda: None,
) -> MachineSettings:
    """Join the cluster. When this returns, the machine's certificates are in the folder. Return the machine's complete
    settings. ``before_saving`` is called between the cluster's consent and the first change of the machine's data.
    Call :func:`forget_join_secret` when the join need not be repeated any more.

    Raises:
        JoinError: the cluster refuses, or cannot reach this machine.
        ConfigError: this machine cannot follow the cluster's settings, a port is in use, or the folder cannot be
            written.
    """
    word = rand.token(16).hex()
    request = _request(token, machine, folder, intent, word)
    async with _answering(machine, word.encode()):
        ask = partial(_ask, met.entrance, _of_authority(met.authorities), "/v1/join")
        answer = await ask(request)
        _check_settings(machine, answer, host or HostFacts.inspect())
        if machine.replica and not request["secret"]:
            request["secret"] = rand.token(16).hex()
            write_private(folder / _SECRET_FILE, request["secret"].encode())
        answer = await ask({**request, "follows": answer["settings"]})
    if answer.get("replaces") and not intent.has_data:
        log.warning("event=former_machine_removed name=%s reason=this machine has its name and address", machine.name)
    before_saving()
    pki = pki_of(folder)
    try:
        joined = replace(
            _with_settings(machine, answer), cluster_token=answer["cluster_token"],
            endpoints=tuple(answer["endpoints"]), cluster_flags=tuple(answer.get("cluster_flags", ())),
        )  # fmt: skip
        access = ParseDict(answer["etcd"], EtcdAccess(), ignore_unknown_fields=True) if answer.get("etcd") else None
        await choose_store(folder, access, is_new_cluster=False)
        save_trusted(answer, folder)
        if machine.replica:
            write_private(pki.ca.with_suffix(".key"), answer["ca_key"].encode())
            if backup_key := answer.get("backup_key"):
                write_private(pki.folder / BACKUP_KEY, backup_key.encode())
            pki.issue(identity.user("admin", (identity.ADMINS,)))
        else:
            save_pair(answer, pki.files(identity.node(machine.name)))
    except (KeyError, TypeError, AttributeError) as error:
        raise JoinError(f"{met.entrance} runs another release: {error!r}; upgrade the older machine") from error
    joined.save(folder)
    return joined


def save_trusted(answer: Mapping[str, Any], folder: Path) -> None:
    """Save the authorities and the revocations in the answer of a join server."""
    pki = pki_of(folder)
    write_public(pki.ca, answer["ca"].encode())
    if answer["revoked"]:
        write_public(pki.revoked, answer["revoked"].encode())
    else:
        pki.revoked.unlink(missing_ok=True)  # OpenSSL would miss the list of a new authority in it
    if proofs := answer.get("successors"):
        save_proofs(folder, proofs)
    if retired := answer.get("retired"):
        write_public(pki.folder / RETIRED_FILE, retired.encode())
    if names := answer.get("revoked_names"):
        Revocations.decode(names.encode(), "the list of revoked names").add_to(pki.revoked_names)


def _with_settings(machine: MachineSettings, settings: Mapping[str, Any]) -> MachineSettings:
    shared = ClusterSettings.decode(settings["cluster"])
    return replace(
        machine, cluster_cidr=settings["cluster_cidr"], service_cidr=settings["service_cidr"], cluster=shared
    )


async def renew(entrances: Sequence[str], files: TlsFiles, *, certificate: bool, address: str = "") -> list[str]:
    """Ask other machines for the client ports of the current replicas. If requested, also renew this machine's
    certificate, and save it in its files. ``address`` replaces the address in the certificate.

    Raises:
        JoinError: none of these machines answered the request.
    """
    answer = await ask_replicas(entrances, files, "/v1/renew", {"certificate": certificate, "address": address})
    try:
        if certificate:
            save_pair(answer, files)
        return [str(one) for one in answer["endpoints"]]
    except (KeyError, TypeError, AttributeError) as error:
        raise JoinError(f"the replicas run another release: {error!r}") from error


async def ask_replicas(entrances: Sequence[str], files: TlsFiles, path: str, request: Mapping[str, Any]) -> Any:
    """Send a request with this machine's certificate to one join server after another, and return the first answer.

    Raises:
        JoinError: the error of the first machine, if none answered.
    """
    failures = []
    for entrance in entrances:
        context = client_context(files)
        context.check_hostname = False  # any machine with a replica's certificate is accepted
        try:
            revocations = Revocations.load(revoked_names_of(files.ca))
            return await _ask(entrance, context, path, request, revocations)
        except JoinError as error:
            failures.append(error)
    raise failures[0] if failures else JoinError("no other machine is known")


async def ask_member(entrance: str, name: str, tls: Reloader, path: str, request: Mapping[str, Any]) -> Any:
    """Send a request to exactly this replica, unless it is revoked. Raises JoinError."""

    def check(transport: asyncio.Transport) -> None:
        if _replica_name(entrance, transport, tls.revocations) != name:
            raise JoinError(f"{entrance} is not the machine {name}")

    answer, _ = await _call(entrance, tls.client, check, path, request)
    return answer


async def identify(entrance: str, authorities: str, *, check_address: bool) -> tuple[str, str]:
    """Return the name in the certificate of the replica at a join server, and its ``cluster_digest``. Raises JoinError
    if no replica of these authorities answers. With ``check_address``, the certificate must name that address."""
    context = _of_authority(authorities)
    context.check_hostname = check_address
    answer, name = await _call(entrance, context, partial(_replica_name, entrance), "/v1/ca")
    return name, str(answer.get("cluster", ""))


async def holder_at(address: str, authorities: str) -> identity.Identity:
    """Return the identity of the server at a TLS port. Raises JoinError unless these authorities have certified it."""
    with _connecting(address):
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address), ssl=_of_authority(authorities))
    with closing(writer):
        return identity_of(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))


async def ask_anonymously(
    entrance: str, authorities: str, revocations: Revocations, path: str, request: Mapping[str, Any]
) -> Any:
    """Send a request without a certificate to a replica of these authorities. Raises JoinError."""
    return await _ask(entrance, _of_authority(authorities), path, request, revocations)


def entrance_at(address: str) -> str:
    """Return ``host:port`` of a join server, from an address whose port is optional."""
    return address if _has_port(address) else f"{address}:{PORT}"


def save_pair(answer: Mapping[str, Any], files: TlsFiles) -> None:
    KeyPair(answer["certificate"].encode(), answer["key"].encode()).save(files.cert, files.key)


def _of_authority(authorities: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the address may have any name; the certificate's owner is checked
    # Load exactly the certificates that the token's digest covers. OpenSSL might find more of them in the text.
    context.load_verify_locations(cadata=authorities_of(authorities.encode()))
    return context


async def _ask(
    entrance: str,
    context: ssl.SSLContext,
    path: str,
    request: Mapping[str, Any],
    revocations: Revocations | None = None,
) -> Any:
    """Send a request to a machine with a replica's certificate, and to no other. Raises JoinError."""
    check = partial(_replica_name, entrance, revocations=revocations)
    answer, _ = await _call(entrance, context, check, path, request)
    return answer


def _own_address(transport: asyncio.Transport) -> str:
    return str(transport.get_extra_info("sockname")[0])


def _replica_name(entrance: str, transport: asyncio.Transport, revocations: Revocations | None = None) -> str:
    shown = read_certificate(transport.get_extra_info("ssl_object").getpeercert(binary_form=True))
    if revocations and shown.is_revoked_by(revocations):
        raise JoinError(f"the certificate of {entrance} was revoked, according to this machine's pki/ca.crt.revoked")
    if (who := shown.identity).kind is not IdentityKind.MEMBER:
        raise JoinError(f"{entrance} has no control-plane replica: use the address of a machine with a replica")
    return who.name


class _InspectingConnector[T](aiohttp.TCPConnector):
    """Calls ``inspect`` after each TLS handshake, and keeps the result in ``found``. If ``inspect`` raises an error,
    the server gets no request."""

    found: T

    def __init__(self, entrance: str, context: ssl.SSLContext, inspect: Callable[[asyncio.Transport], T]) -> None:
        super().__init__(ssl=context, force_close=True)
        self._entrance = entrance
        self._inspect = inspect

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        with _connecting(self._entrance):
            async with asyncio.timeout(_CONNECT_S):
                try:
                    connection = await super().connect(*arguments, **options)
                except aiohttp.ClientConnectorError as error:
                    raise error.os_error from None
        try:
            if connection.transport is None:
                raise aiohttp.ServerDisconnectedError
            self.found = self._inspect(connection.transport)
        except BaseException:
            connection.close()
            raise
        return connection


@contextmanager
def _connecting(entrance: str) -> Iterator[None]:
    """Turn the errors of a connection attempt into JoinError."""
    host, port = split_address(entrance)
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise JoinError(
            f"the certificate of {entrance} is not valid for its cluster: {error.verify_message}"
        ) from error
    except ssl.SSLError as error:
        raise JoinError(f"{entrance} does not answer like `qd server`: {error.reason or error}") from error
    except ValueError as error:
        raise JoinError(
            f"{host!r} is not a valid address or host name: use the address that `qd server` prints"
        ) from error
    except OSError as error:
        raise JoinError(_why_unreachable(entrance, host, port, error)) from error


def _why_unreachable(entrance: str, host: str, port: int, error: OSError) -> str:
    if is_loopback(host):
        return (
            f"{entrance} is this machine itself, and nothing answers there: use the address that `qd server` prints "
            "on the other machine"
        )
    if isinstance(error, socket.gaierror):
        return f"the host name {host} cannot be resolved: {error.strerror}. Use the address that `qd server` prints"
    if isinstance(error, ConnectionRefusedError):
        return f"nothing listens at port {port} of {host}: check that `qd server` runs there, and its port"
    if isinstance(error, TimeoutError):
        return f"no answer from {entrance}: a firewall may block port {port}, or the address is wrong"
    return f"{entrance} cannot be reached: {os.strerror(error.errno) if error.errno else error}"


async def _call[T](
    entrance: str,
    context: ssl.SSLContext,
    inspect: Callable[[asyncio.Transport], T],
    path: str,
    request: Mapping[str, Any] | None = None,
) -> tuple[Any, T]:
    """Open a connection and pass it to ``inspect``. Then POST the request, or GET the path if there is no request.

    Returns:
        the answer, and the result of ``inspect``.
    """
    host, port = split_address(entrance)
    with _connecting(entrance):
        url = URL.build(scheme="https", host=host, port=port, path=path)
    connector = _InspectingConnector(entrance, context, inspect)
    method = "GET" if request is None else "POST"
    try:
        async with (
            asyncio.timeout(_ANSWER_S),
            aiohttp.ClientSession(connector=connector, auto_decompress=False) as session,
            session.request(method, url, json=request, allow_redirects=False) as response,
        ):
            length = response.content_length
            if length is None or length > _ANSWER_BYTES_MAX:
                raise ValueError(f"the response has no length, or is too large: {length}")
            answer = parse_json(await response.read())
    except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError) as error:
        raise JoinError(
            f"{entrance} closed the connection. This may be another port of the cluster: machines join at the first "
            f"of its six ports, by default {PORT}. Otherwise, run the command again; this is safe"
        ) from error
    except OSError as error:
        raise JoinError(f"no answer from {entrance}: {error!r}; run the command again, which is safe") from error
    except (aiohttp.ClientError, ValueError) as error:
        raise JoinError(f"{entrance} does not answer like `qd server`: {error}") from error
    if response.status != 200:
        said = answer.get("error") if isinstance(answer, dict) else None
        raise JoinError(str(said or f"{entrance} answers HTTP {response.status}"), response.status)
    return answer, connector.found


def _has_port(address: str) -> bool:
    return address.rpartition(":")[2].isdecimal() and (address.count(":") == 1 or address.startswith("["))


@asynccontextmanager
async def _answering(machine: MachineSettings, word: bytes) -> AsyncIterator[None]:
    """Answer with the word on every port that the machine will use, so that the cluster can check the ports before it
    changes anything. Other machines may also be calling, if this address had a machine before."""
    check_ports(machine)
    servers = []

    def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(word)
        writer.close()

    try:
        for address in machine.serving:
            servers.append(await asyncio.start_server(greet, *split_address(address)))  # noqa: PERF401
        yield
    finally:
        for server in servers:
            server.close()
