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

``issuer`` serves ``/v1/renew``, and the three routes for expired, revoked and replaced certificates.

A machine asks twice to join. The first answer contains only the cluster's settings. The machine checks that it can
follow them, and repeats them in its second request. So a machine that is refused changes nothing in the cluster.

The data comes from the cluster's own API (``cluster``): tokens, members and nodes. A new replica is added as a learner,
and the leader promotes it when it has caught up, unless it is non-voting. A new replica also gets the authority's key,
because it must be able to admit other machines, so its join uses up its token. A new node gets a certificate and its
private key. Both are created here, because a machine with the authority's key could create them anyway.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from aiohttp import web
from google.protobuf.json_format import MessageToDict

from controlplane.api.nodes.agents import agent_address
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.files.presence import is_file
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import version
from controlplane.base.releases import refusal, why_too_old
from controlplane.base.security import identity
from controlplane.qd.machine.api_address import cannot_hold, host_of, is_movable
from controlplane.qd.machine.backups import BACKUP_KEY, read_outbox, without_default_backups
from controlplane.qd.machine.cluster import TOO_MANY_LEARNERS, JoinableCluster
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.issuer import CertificateIssuer
from controlplane.qd.machine.maintenance_lock import MaintenanceError
from controlplane.qd.machine.names import TTL_S as RESERVATION_S
from controlplane.qd.machine.newcomer import MOUNT_ADVICE, JoinError, JoinIntent
from controlplane.qd.machine.removed import return_advice
from controlplane.qd.machine.requests import RefusedError, json_body, machine_certificate
from controlplane.qd.machine.routes import is_loopback
from controlplane.qd.machine.running import served_names
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.succession import load_proofs
from controlplane.qd.machine.tokens import NODE, REPLICA, JoinToken, StoredToken
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import Reloader

__all__ = ["JoinServer", "RefusedError", "obstacle"]

log = logging.getLogger("quarterdeck.entrance")

#: Maximum number of concurrent join requests. Further requests are refused and can be repeated.
_AT_ONCE: Final = 8
_BODY_BYTES_MAX: Final = 16 * 1024
_DIAL_S: Final = 3.0
_WORD_CHARS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The request of a new machine. ``word`` is what the machine's ports answer while it joins. ``follows``
    contains the settings that the machine has checked. ``build`` is empty up to release 0.9.0. ``secret``
    stays the same when a machine repeats an unfinished join."""

    machine: MachineSettings
    token: JoinToken
    word: str
    follows: object = None
    build: str = ""
    intent: JoinIntent = JoinIntent.NEW
    secret: str = ""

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
            intent = JoinIntent(raw.get("intent", JoinIntent.NEW))
        except ConfigError as error:
            raise RefusedError(str(error), 400) from error
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise RefusedError(f"invalid request; `qd join` must be of the same release: {error!r}", 400) from error
        if not machine.serving or not 0 < len(word) <= _WORD_CHARS_MAX:
            raise RefusedError("invalid request: `qd join` must ask for a role", 400)
        build = str(raw.get("build", ""))
        why = why_too_old(machine.name, build) if "intent" in raw else refusal(machine.name, "0.7.0 or earlier")
        if why:
            raise RefusedError(f"{why}. For a new machine, it is enough to install the cluster's release on it")
        return cls(machine, token, word, raw.get("follows"), build, intent, str(raw.get("secret", "")))

    @property
    def role(self) -> str:
        return REPLICA if self.machine.replica else NODE

    @property
    def digest(self) -> str:
        """Identifies the machine in the record of its token."""
        return hashlib.sha256(f"{self.machine.name}/{self.secret}".encode()).hexdigest()


class JoinServer:
    """The join server of one machine. Call ``await start()``, then ``await stop()``."""

    def __init__(self, folder: Path, machine: MachineSettings, cluster: JoinableCluster, *, clock: Clock) -> None:
        self._folder = folder
        self._machine = machine
        self._cluster = cluster
        self._clock = clock
        version()  # now, because an upgrade may have replaced the files by the first request
        pki = pki_of(folder)
        self._ca = pki.ca
        self._own = Reloader(pki.files(identity.member(machine.name)), clock=clock)
        tls = self._own.server("http/1.1")
        tls.verify_mode = ssl.CERT_OPTIONAL
        self._issuer = issuer = CertificateIssuer(folder, machine, cluster, self._own, clock)
        routes = (
            web.get("/v1/ca", self._tell(self._authorities)),
            web.post("/v1/join", self._tell(self._join)),
            web.post("/v1/renew", self._tell(issuer.renew)),
            web.post("/v1/recertify", self._tell(issuer.recertify)),
            web.post("/v1/machine", self._tell(issuer.describe)),
            web.post("/v1/rotate", self._tell(issuer.rotate)),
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
            except MaintenanceError as error:
                return web.json_response({"error": str(error)}, status=503)
            except (ConfigError, JoinError) as error:
                return web.json_response({"error": f"machine {self._machine.name}: {error}"}, status=500)

        return handle

    async def _authorities(self, _request: web.Request) -> Mapping[str, Any]:
        return {
            "now_ms": self._clock.wall_ms(),
            "ca": self._ca.read_text(),
            "cluster": self._machine.cluster_digest,
            "build": version(),
            "successors": load_proofs(self._folder),
        }

    # -- joining -----------------------------------------------------------------------------------------------------

    async def _join(self, request: web.Request) -> Mapping[str, Any]:
        newcomer = JoinRequest.read(await json_body(request))  # read before the limit applies
        machine = newcomer.machine
        if self._asking >= _AT_ONCE:
            raise RefusedError("too many machines are joining now; try again", 503)
        self._asking += 1
        try:
            token = await self._issuer.check_token(newcomer.token, newcomer.role)
            if not token.admits(newcomer.digest):
                raise _used_up(token)
            self._issuer.check_authority()
            _check_build(newcomer, replaces=await self._check_consent(newcomer, token))
            if newcomer.follows != self._settings():
                # `qd join` of 0.9.0 asks for `non_voting` and `knows_intent`.
                return {"settings": self._settings(), "non_voting": machine.non_voting, "knows_intent": True}
            await self._check_reached(newcomer, request.remote or "")
            if not await self._cluster.claim(machine.name, machine.peer):
                raise RefusedError(
                    f"{_taken(machine.name)}. If the machine that has just joined under this name does not start, the "
                    f"name is free again within {RESERVATION_S} s",
                    409,
                )
            replaces = await self._check_consent(newcomer, token)  # again, because its name may be in use by now
            _check_build(newcomer, replaces=replaces)
            if machine.replica:
                await self._check_api_address(machine)
                await self._use(token, newcomer)
            if replaces or await self._cluster.is_being_removed(machine.name):
                log.warning("event=machine_replaced machine=%s token=%s", machine.name, newcomer.token.id)
                await self._cluster.remove_machine(machine.name, token.id, keeps_node=newcomer.intent.has_data)
            revocations = await self._cluster.revocations()
            if machine.replica:
                granted = await self._as_replica(machine)
            else:
                who = identity.node(machine.name)
                granted = self._issuer.signed(who, served_names(machine, who), revocations)
            log.info("event=joined machine=%s as=%s token=%s", machine.name, newcomer.role, newcomer.token.id)
            await self._cluster.report_join(machine.name, token.id)
            return {
                **self._issuer.trusted_files(revocations),
                "cluster_token": self._machine.cluster_token,
                **self._settings(),
                "endpoints": await self._issuer.endpoints(),
                "replaces": replaces,
                **granted,
            }
        finally:
            self._asking -= 1

    async def _use(self, token: StoredToken, newcomer: JoinRequest) -> None:
        if not newcomer.secret:
            raise RefusedError("invalid request; `qd join` must be of the same release", 400)
        if not await self._cluster.use_token(token.id, newcomer.digest):
            raise _used_up(token)

    def _settings(self) -> dict[str, Any]:
        own = self._machine
        return {"cluster_cidr": own.cluster_cidr, "service_cidr": own.service_cidr, "cluster": own.cluster.encode()}

    async def _check_consent(self, newcomer: JoinRequest, token: StoredToken) -> bool:
        """Like :meth:`_check_name`. A silent machine may only lack its disk, so its replacement needs the owner's word:
        an option, or a token that is newer than its loss."""
        name, intent, replaces = newcomer.machine.name, newcomer.intent, await self._check_name(newcomer.machine)
        if intent in (JoinIntent.RETURN, JoinIntent.REPAIR) or (intent is JoinIntent.UNMOUNTED and not replaces):
            await self._issuer.check_newer_than_revocation(token, name, newcomer.role)
        if not replaces:
            return False
        if intent is JoinIntent.REPAIR and not await self._cluster.was_lost(name, token.id):
            advice = f"Mount its disk, or {return_advice(replica=True)}"
            raise RefusedError(f"the replica's data is missing, and the token is older than that loss. {advice}", 409)
        if intent is JoinIntent.UNMOUNTED or (
            intent is JoinIntent.NEW and not await self._cluster.was_lost(name, token.id)
        ):
            volumes = "".join(f"\n{line}" for line in await self._cluster.volumes_on(name))
            raise RefusedError(
                f"machine {name} is part of the cluster, but the data folder here is empty, so nothing was changed. "
                f"{MOUNT_ADVICE}{volumes}",
                409,
            )
        if name == self._machine.name:
            raise RefusedError(f"{name} cannot admit itself: use the address of another machine", 409)
        await self._cluster.check_removable(name)
        return True

    async def _check_name(self, machine: MachineSettings) -> bool:
        """Return whether a reinstalled machine takes the place of its former self, which must then be removed.

        Invariant: no running machine is removed. The former one has the same name, address and ports, at which the new
        one has to answer. A token for a node never removes a member.
        """
        name = machine.name
        member = next((one for one in await self._cluster.replicas() if one.name == name), None)
        if member is not None and (machine.replica, machine.peer) != (True, member.peer):
            raise _taken(name, f"qd member remove {name}; qd delete node {name}")
        node = await self._cluster.node(name)
        if member is None and node is not None and (machine.node, machine.agent) != (True, agent_address(node)):
            raise _taken(name, f"qd delete node {name}")
        return member is not None or node is not None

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
        there = next((one for one in await self._cluster.replicas() if one.peer == machine.peer), None)
        if there is not None and there.client:
            raise RefusedError(
                f"member {there.name} already uses {machine.peer}. If it was this machine and has lost its data, "
                f"first run: qd member remove {there.name}",
                409,
            )
        if (etcd := etcd_of(self._folder)) is None:  # on etcd, a replica registers itself
            async with self._changing:
                if there is not None:  # an interrupted request has added it, perhaps in the other role
                    await self._cluster.remove_unstarted(machine.peer)
                await self._add(machine.peer, votes=not machine.non_voting)
        # The operator's copy of this key must still open the backups when the new replica is the only one.
        backup_key = self._ca.with_name(BACKUP_KEY)
        return {
            "ca_key": self._ca.with_suffix(".key").read_text(),
            "backup_key": backup_key.read_text() if is_file(backup_key) else "",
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
                "take that address over. Join with --node, or first give `qd address api` a name instead"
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

    async def _backup(self, request: web.Request) -> Mapping[str, Any]:
        machine_certificate(request)
        try:
            return await asyncio.to_thread(read_outbox, self._folder, await json_body(request))
        except (ValueError, OSError) as error:
            raise RefusedError(f"cannot read the copy of the backups: {error}", 404) from error


def _check_build(newcomer: JoinRequest, *, replaces: bool) -> None:
    """Refuse a machine of an unknown release if its join would add or remove a member or a Node.

    The requests of 0.8.0 and 0.9.0 are the same. A new node only gets a certificate here, and its session is checked.
    """
    if not newcomer.build and (newcomer.machine.replica or replaces):
        raise RefusedError(
            f"`qd join` of 0.9.0 or earlier can only add a new node to this cluster, so nothing was changed. Install "
            f"the cluster's release on {newcomer.machine.name}, which is {version()}, and join again"
        )


def _used_up(token: StoredToken) -> RefusedError:
    why = "is from release 0.9.0 or earlier, so it may have been used" if token.used_by is None else "was used already"
    return RefusedError(
        f"a replica's token admits one machine, and this token {why}; make a new one with `qd token create --replica` "
        "on a machine with a replica"
    )


def _taken(name: str, removal: str = "") -> RefusedError:
    advice = f". If that machine is gone and this one replaces it, first run: {removal}" if removal else ""
    return RefusedError(f"machine {name} exists already: give this one another name with --name{advice}", 409)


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
