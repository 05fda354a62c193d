"""The join server: the HTTPS port at which machines ask to join. Every machine with a replica has one.

===================  ==========================  =============================================================
Request              Allowed for                 Answer
===================  ==========================  =============================================================
``GET /v1/ca``       everybody                   the certificate authorities, and this machine's time
``POST /v1/join``    holders of a token          what the new machine needs to start, if it can be reached
``POST /v1/renew``   replicas and nodes, with    a new certificate, and the current replicas
                     their certificate
``POST /v1/backup``  the same                    the encrypted copy of the backups (``backups``)
===================  ==========================  =============================================================

A machine asks twice to join. The first answer contains only the cluster's settings. The machine checks that it can
follow them, and repeats them in its second request. So a machine that is refused changes nothing in the cluster.

The data comes from the cluster's own API (``cluster``): tokens, members and nodes. A new replica is added as a learner,
and the leader promotes it when it has caught up, unless it is non-voting. A new replica also gets the authority's key,
because it must be able to admit other machines. A new node gets a certificate and its private key. Both are created
here, because a machine with the authority's key could create them anyway.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Self

from aiohttp import web
from google.protobuf.json_format import MessageToDict

from controlplane.base import identity
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.base.http import ObservabilityServer
from controlplane.base.identity import IdentityKind
from controlplane.base.options import split_address
from controlplane.base.pki import Authority, read_certificate
from controlplane.machine.api_address import cannot_hold, host_of, is_movable
from controlplane.machine.backups import BACKUP_KEY, read_outbox, without_default_backups
from controlplane.machine.cluster import TOO_MANY_LEARNERS, JoinableCluster
from controlplane.machine.etcd_access import etcd_of
from controlplane.machine.routes import is_loopback
from controlplane.machine.running import served_names
from controlplane.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.machine.tokens import NODE, REPLICA, JoinToken, authority_digest
from controlplane.transport.tls import Reloader, identity_of

__all__ = ["JoinServer", "RefusedError", "obstacle"]

log = logging.getLogger("quarterdeck.entrance")

#: Maximum number of concurrent join requests. Further requests are refused and can be repeated.
_AT_ONCE: Final = 8
_BODY_BYTES_MAX: Final = 16 * 1024
_BODY_S: Final = 10.0
_DIAL_S: Final = 3.0
_WORD_CHARS_MAX: Final = 64


class RefusedError(QuarterdeckError):
    """A refused request. The new machine gets the message, and ``status`` as the HTTP status code."""

    def __init__(self, message: str, status: int = 403) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The request of a new machine. ``word`` is what the machine's ports answer while it joins. ``follows``
    contains the settings that the machine has checked. It is None if the machine's release does not check them."""

    machine: MachineSettings
    token: JoinToken
    word: str
    follows: object = None
    knows_etcd: bool = False

    @classmethod
    def read(cls, raw: Any) -> Self:
        """Parse a request. Raises RefusedError if it is invalid."""
        try:
            machine = MachineSettings(
                str(raw["name"]), str(raw["address"]), int(raw["port"]),
                replica=bool(raw["replica"]), node=bool(raw["node"]), non_voting=bool(raw.get("non_voting")),
            )  # fmt: skip
            machine.validate()
            token, word = JoinToken.parse(str(raw["token"])), str(raw["word"])
        except ConfigError as error:
            raise RefusedError(str(error), 400) from error
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise RefusedError(f"invalid request; `qd join` must be of the same release: {error!r}", 400) from error
        if not machine.serving or not 0 < len(word) <= _WORD_CHARS_MAX:
            raise RefusedError("invalid request: `qd join` must ask for a role", 400)
        return cls(machine, token, word, raw.get("follows"), bool(raw.get("knows_etcd")))

    @property
    def role(self) -> str:
        return REPLICA if self.machine.replica else NODE


class JoinServer:
    """The join server of one machine. Call ``await start()``, then ``await stop()``."""

    def __init__(self, folder: Path, machine: MachineSettings, cluster: JoinableCluster, *, clock: Clock) -> None:
        self._folder = folder
        self._machine = machine
        self._cluster = cluster
        self._clock = clock
        pki = pki_of(folder)
        self._ca = pki.ca
        self._own = Reloader(pki.files(identity.member(machine.name)), clock=clock)
        tls = self._own.server("http/1.1")
        tls.verify_mode = ssl.CERT_OPTIONAL
        routes = (
            web.get("/v1/ca", self._tell(self._authorities)),
            web.post("/v1/join", self._tell(self._join)),
            web.post("/v1/renew", self._tell(self._renew)),
            web.post("/v1/backup", self._tell(self._backup)),
        )
        self._server = ObservabilityServer(
            machine.entrance, ready={}, routes=routes, tls=tls, body_bytes_max=_BODY_BYTES_MAX
        )
        self._asking = 0
        #: Allows only one membership change at a time.
        self._changing = asyncio.Lock()
        self._reloading: asyncio.Task[None] | None = None

    @property
    def port(self) -> int:
        """The port in use, after :meth:`start`."""
        return self._server.port

    async def start(self) -> None:
        """Open the port. Raises ConfigError if the port is in use."""
        await self._server.start()
        self._reloading = asyncio.create_task(self._own.run())

    async def stop(self) -> None:
        """Close the port and its connections."""
        if self._reloading is not None:
            self._reloading.cancel()
        await self._server.stop()

    def _tell(
        self, answer: Callable[[web.Request], Awaitable[Mapping[str, Any]]]
    ) -> Callable[[web.Request], Awaitable[web.Response]]:
        async def handle(request: web.Request) -> web.Response:
            try:
                if not request.secure:
                    raise RefusedError("this port needs HTTPS", 400)
                return web.json_response(await answer(request))
            except RefusedError as error:
                log.warning("event=newcomer_refused remote=%s reason=%r", request.remote, str(error))
                return web.json_response({"error": str(error)}, status=error.status)
            except StatusError as error:
                return web.json_response(
                    {"error": f"the cluster cannot serve this machine now: {error.message}"}, status=503
                )
            except ConfigError as error:
                return web.json_response({"error": f"machine {self._machine.name}: {error}"}, status=500)

        return handle

    async def _authorities(self, _request: web.Request) -> Mapping[str, Any]:
        return {"now_ms": self._clock.wall_ms(), "ca": self._ca.read_text(), "cluster": self._machine.cluster_digest}

    # -- joining -----------------------------------------------------------------------------------------------------

    async def _join(self, request: web.Request) -> Mapping[str, Any]:
        newcomer = JoinRequest.read(await _body(request))  # read before the limit applies
        machine = newcomer.machine
        if self._asking >= _AT_ONCE:
            raise RefusedError("too many machines are joining now; try again", 503)
        self._asking += 1
        try:
            await self._check_token(newcomer)
            await self._check_name(machine)
            if not self._follows_settings(newcomer):
                return {"settings": self._settings(), "non_voting": machine.non_voting}
            await self._check_reached(newcomer, request.remote or "")
            if not await self._cluster.claim(machine.name, machine.peer):
                raise _taken(machine.name)
            await self._check_name(machine)  # another machine may have started, and ended its reservation meanwhile
            if machine.replica:
                granted = await self._as_replica(machine)
            else:
                who = identity.node(machine.name)
                granted = self._signed(who, served_names(machine, who))
            log.info("event=joined machine=%s as=%s token=%s", machine.name, newcomer.role, newcomer.token.id)
            return {
                "ca": self._ca.read_text(),
                "revoked": self._own.files.revoked.read_text() if self._own.files.revoked.is_file() else "",
                "cluster_token": self._machine.cluster_token,
                **self._settings(),
                "endpoints": await self._endpoints(),
                **granted,
            }
        finally:
            self._asking -= 1

    def _settings(self) -> dict[str, Any]:
        own = self._machine
        return {"cluster_cidr": own.cluster_cidr, "service_cidr": own.service_cidr, "cluster": own.cluster.encode()}

    def _follows_settings(self, newcomer: JoinRequest) -> bool:
        """Whether the new machine has checked the cluster's settings. Raises RefusedError if its release cannot."""
        if newcomer.machine.replica and not newcomer.knows_etcd and etcd_of(self._folder):
            raise RefusedError("this release of `qd join` cannot use the cluster's etcd: install the cluster's release")
        if newcomer.follows is not None:
            return newcomer.follows == self._settings()
        # A replica of such a release still gets the shared flags of replicas, as ``cluster_flags``.
        if newcomer.machine.node and (flags := self._machine.cluster.agent_flags()):
            raise RefusedError(
                f"the agents of this cluster need {' '.join(flags)}, which this release of `qd join` does not set: "
                "install the release that the cluster runs"
            )
        return True

    async def _check_token(self, newcomer: JoinRequest) -> None:
        if newcomer.token.authority != authority_digest(self._ca.read_bytes()):
            raise RefusedError(
                "the token belongs to another cluster, or is older than this cluster's authority: make a new one"
            )
        found = await self._cluster.known(newcomer.token)
        if found is None:
            raise RefusedError(
                "the token has expired or was revoked; make a new one with `qd token create` on a machine with a "
                "replica"
            )
        if newcomer.role not in found.allows:
            hint = "add --node, or make" if found.allows == (NODE,) else "make"
            raise RefusedError(
                f"the token allows a machine to join as {' or '.join(found.allows)}, not as {newcomer.role}: {hint} "
                f"one with `qd token create --{newcomer.role}`"
            )

    async def _check_name(self, machine: MachineSettings) -> None:
        if any(one.name == machine.name for one in await self._cluster.replicas()):
            raise _taken(machine.name)
        if not await self._cluster.has_node(machine.name):
            return
        raise RefusedError(
            f"node {machine.name} exists already: give this machine another name with --name. If it was that node "
            f"and has lost its data, first run: qd delete node {machine.name}",
            409,
        )

    async def _check_reached(self, newcomer: JoinRequest, remote: str) -> None:
        """Check that this machine can reach the new machine at the given address. Its ports must answer with the word
        from the request."""
        machine = newcomer.machine
        if is_loopback(machine.address) and not is_loopback(remote):
            raise RefusedError(
                f"{machine.address} is a loopback address, which other machines cannot reach: "
                "use another address with --address"
            )
        for address in machine.serving:
            if why := await obstacle(address, newcomer.word):
                raise RefusedError(
                    f"machine {self._machine.name} cannot connect to this one at {address}: {why}. Open ports "
                    f"{machine.port} to {machine.port + 5} between the machines, or use another address with "
                    "--address"
                )

    async def _as_replica(self, machine: MachineSettings) -> Mapping[str, Any]:
        if not has_authority_key(self._folder):
            raise RefusedError(self._no_key())
        there = next((one for one in await self._cluster.replicas() if one.peer == machine.peer), None)
        if there is not None and there.client:
            raise RefusedError(
                f"member {there.name} already uses {machine.peer}. If it was this machine and has lost its data, "
                f"first run: qd member remove {there.name}",
                409,
            )
        await self._check_api_address(machine)
        if (etcd := etcd_of(self._folder)) is None:  # on etcd, a replica registers itself
            async with self._changing:
                if there is not None:  # an interrupted request has added it, perhaps in the other role
                    await self._cluster.remove_unstarted(machine.peer)
                await self._add(machine.peer, votes=not machine.non_voting)
        # The operator's copy of this key must still open the backups when the new replica is the only one.
        backup_key = self._ca.with_name(BACKUP_KEY)
        return {
            "ca_key": self._ca.with_suffix(".key").read_text(),
            "backup_key": backup_key.read_text() if backup_key.is_file() else "",
            "cluster_flags": without_default_backups(await self._cluster.flags(), self._folder),
            "etcd": etcd and MessageToDict(etcd),
        }

    async def _check_api_address(self, machine: MachineSettings) -> None:
        """Refuse a replica that could not hold the cluster's address while it leads."""
        address = await self._cluster.api_address()
        if not is_movable(address) or machine.non_voting:
            return
        host = host_of(address)
        try:
            outside = await asyncio.to_thread(cannot_hold, host, [self._machine.peer, machine.peer])
        except ConfigError:  # this machine does not know that network; `qd status` tells if the address is missing
            return
        if machine.address in outside:
            raise RefusedError(
                f"{machine.address} is outside the network of the cluster's API address {host}, so it could not "
                "take that address over. Join with --node, or first give `qd api-address` a name instead"
            )

    async def _add(self, peer: str, *, votes: bool) -> None:
        try:
            await self._cluster.add(peer, votes=votes)
        except StatusError as error:
            if TOO_MANY_LEARNERS in error.message:
                raise RefusedError(
                    "the cluster already has four replicas that do not vote: remove or promote one with `qd member`",
                    409,
                ) from error
            absent = [one.peer for one in await self._cluster.replicas() if not one.client and one.peer != peer]
            if not absent:
                raise
            raise RefusedError(
                f"only one machine can join at a time, and the machine at {absent[0]} has joined but not started: "
                "run its `qd join` again. If it will never start, remove it with the ID from `qd member list`: qd "
                "member remove ID",
                503,
            ) from error

    async def _endpoints(self) -> list[str]:
        found = [one.client for one in await self._cluster.replicas() if one.client]
        return list(dict.fromkeys([self._machine.client, *found]))

    # -- certificates ------------------------------------------------------------------------------------------------

    def _signed(self, who: identity.Identity, names: Sequence[str]) -> Mapping[str, Any]:
        if not has_authority_key(self._folder):
            raise RefusedError(self._no_key())
        authority = Authority.load(self._ca, self._ca.with_suffix(".key"))
        pair = authority.issue(who, names=names, now_ms=self._clock.wall_ms())
        return {"certificate": pair.certificate.decode(), "key": pair.key.decode()}

    def _no_key(self) -> str:
        return (
            f"machine {self._machine.name} does not have the authority's key. Join through a machine that has it, "
            f"or put the key back meanwhile: {self._ca.with_suffix('.key')}"
        )

    async def _renew(self, request: web.Request) -> Mapping[str, Any]:
        shown, body = _machine_certificate(request), await _body(request)
        names = list(read_certificate(shown).names)
        if address := body.get("address"):
            if address != request.remote:  # otherwise a node could pose as another machine
                raise RefusedError(
                    f"the request for {address!r:.80} came from {request.remote}: use that address with --address, or "
                    "join again"
                )
            who = identity_of(shown)
            names = served_names(replace(self._machine, name=who.name, address=address), who)
        if body.get("certificate") and identity_of(shown).kind is IdentityKind.MEMBER:
            names = await self._with_api_address(names)
        renewed = self._signed(identity_of(shown), names) if body.get("certificate") else {}
        return {"endpoints": await self._endpoints(), "cluster_token": self._machine.cluster_token, **renewed}

    async def _with_api_address(self, names: list[str]) -> list[str]:
        """Return the names for a replica's certificate. Kubelets reach every replica at the cluster's address."""
        address = await self._cluster.api_address()
        return [*dict.fromkeys([*names, host_of(address)])] if address else names

    async def _backup(self, request: web.Request) -> Mapping[str, Any]:
        _machine_certificate(request)
        try:
            return await asyncio.to_thread(read_outbox, self._folder, await _body(request))
        except (ValueError, OSError) as error:
            raise RefusedError(f"cannot read the copy of the backups: {error}", 404) from error


def _machine_certificate(request: web.Request) -> bytes:
    """Return the caller's certificate. Raises RefusedError unless it belongs to a replica or a node."""
    assert request.transport is not None
    shown: bytes | None = request.transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    if shown is None or identity_of(shown).kind not in (IdentityKind.MEMBER, IdentityKind.NODE):
        raise RefusedError("the caller needs the certificate of a replica or node", 401)
    return shown


def _taken(name: str) -> RefusedError:
    return RefusedError(f"machine {name} exists already: give this one another name with --name", 409)


async def obstacle(address: str, word: str) -> str | None:
    """Return why the port at ``host:port`` does not answer with that word, or None if it does."""
    try:
        async with asyncio.timeout(_DIAL_S):
            reader, writer = await asyncio.open_connection(*split_address(address))
            try:
                said = await reader.read(_WORD_CHARS_MAX)
            finally:
                writer.close()
    except TimeoutError:
        return "no answer"
    except socket.gaierror as error:
        return f"{error.strerror}: use an address, not a name"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    return None if said == word.encode() else "another program or machine answers there"


async def _body(request: web.Request) -> Any:
    try:
        async with asyncio.timeout(_BODY_S):
            found = json.loads(await request.read())
    except TimeoutError as error:
        raise RefusedError(f"the request was incomplete after {_BODY_S:g} s", 408) from error
    except (ValueError, RecursionError) as error:
        raise RefusedError("want JSON", 400) from error
    if not isinstance(found, dict):
        raise RefusedError("must be a JSON object", 400)
    return found
