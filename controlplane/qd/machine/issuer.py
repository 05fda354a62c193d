"""The routes of the join server that keep the certificates of joined machines valid."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web

from controlplane.api.nodes.agents import agent_address
from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.files.presence import exists, glob, is_file
from controlplane.base.security import identity
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.base.security.pki import Authority, Certificate, has_signed, read_certificate
from controlplane.base.security.revocations import Revocations
from controlplane.kube.objects import node_is_ready
from controlplane.local.pki import ADMIN
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine.api_address import host_of
from controlplane.qd.machine.cluster import JoinableCluster
from controlplane.qd.machine.own_certificates import TOKEN_ADVICE, proof_text, renew_remotely
from controlplane.qd.machine.removed import return_advice
from controlplane.qd.machine.requests import RefusedError, check_administrator, json_body, machine_certificate
from controlplane.qd.machine.rotation import RETIRED_FILE, Rotation, follow_rotation, is_rotating, position_of
from controlplane.qd.machine.running import served_names
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.qd.machine.succession import load_proofs
from controlplane.qd.machine.tokens import NODE, REPLICA, JoinToken, StoredToken, authority_digest
from controlplane.transport.tls import Reloader

__all__ = ["CertificateIssuer"]

log = logging.getLogger("quarterdeck.entrance")


class CertificateIssuer:
    """All methods raise RefusedError, and StatusError if the cluster does not answer."""

    def __init__(
        self, folder: Path, machine: MachineSettings, cluster: JoinableCluster, tls: Reloader, clock: Clock
    ) -> None:
        self._folder = folder
        self._pki = pki_of(folder)
        self._machine = machine
        self._cluster = cluster
        self._tls = tls
        self._clock = clock
        #: How far the nodes that ask this machine have followed the replacement of the authority.
        self._positions: dict[str, tuple[int, int]] = {}
        self._rotating = asyncio.Lock()

    async def check_token(self, token: JoinToken, role: str) -> StoredToken:
        if token.authority != authority_digest(self._pki.ca.read_bytes()):
            raise RefusedError(
                "the token belongs to another cluster, or is older than this cluster's CA: make a new one"
            )
        found = await self._cluster.known(token)
        if found is None:
            raise RefusedError(
                f"the token has expired or was revoked{', or was used' if role == REPLICA else ''}; make a new one "
                f"with `qd token create --{role}` on a machine with a replica"
            )
        if role not in found.allows:
            hint = "add --node, or make" if found.allows == (NODE,) else "make"
            raise RefusedError(
                f"the token allows a machine to join as {' or '.join(found.allows)}, not as {role}: {hint} "
                f"one with `qd token create --{role}`"
            )
        return found

    async def check_newer_than_revocation(self, token: StoredToken, name: str, role: str) -> None:
        """Otherwise a revoked machine would return as soon as its first set-up line is repeated."""
        revoked = (await self._cluster.revocations()).generation_of(identity.NODE_PREFIX + name)
        generation = 0 if token.is_estimated else token.generation
        if generation < revoked and not await self._cluster.was_lost(name, token.id):
            advice = return_advice(replica=role != NODE)
            raise RefusedError(f"{name} was revoked after this token was made. To admit it again, {advice}")

    def check_authority(self) -> None:
        """Check that this machine can admit another one now."""
        self.check_key()
        if is_rotating(self._folder):
            raise RefusedError("the cluster is replacing its CA: first finish `qd certs rotate`; see `qd status`", 503)

    def check_key(self) -> None:
        if not has_authority_key(self._folder):
            raise RefusedError(
                f"machine {self._machine.name} does not have the CA's key. Join through a machine that has it, "
                f"or put the key back meanwhile: {self._pki.ca.with_suffix('.key')}"
            )

    def signed(self, who: Identity, names: Sequence[str], generations: Revocations) -> dict[str, str]:
        self.check_key()
        authority = Authority.load(self._pki.ca, self._pki.ca.with_suffix(".key"), generations)
        pair = authority.issue(who, names=names, now_ms=self._clock.wall_ms())
        return {"certificate": pair.certificate.decode(), "key": pair.key.decode()}

    def trusted_files(self, revocations: Revocations) -> dict[str, str]:
        """Return the files by which a machine checks the certificates of others."""
        lists = self._pki.revoked.read_text() if is_file(self._pki.revoked) else ""
        retired = self._pki.folder / RETIRED_FILE
        return {
            "ca": self._pki.ca.read_text(), "revoked": lists, "revoked_names": revocations.encode().decode(),
            "successors": load_proofs(self._folder), "retired": retired.read_text() if exists(retired) else "",
        }  # fmt: skip

    async def endpoints(self) -> list[str]:
        found = [one.client for one in await self._cluster.replicas() if one.client]
        return list(dict.fromkeys([self._machine.client, *found]))

    async def renew(self, request: web.Request) -> Mapping[str, Any]:
        shown, body = machine_certificate(request), await json_body(request)
        match body.get("position"):
            case [int(number), int(step)]:
                self._positions[shown.identity.name] = number, step
        renewed = await self._renewed(shown, body, request.remote) if body.get("certificate") else {}
        rotation = Rotation.load(self._folder)
        endpoints = await self.endpoints()
        await self._cluster.forget_loss(shown.identity.name)
        return {
            "endpoints": endpoints, "cluster_token": self._machine.cluster_token,
            "rotation": rotation and asdict(rotation), **renewed,
        }  # fmt: skip

    async def _renewed(self, shown: Certificate, body: Mapping[str, Any], remote: str | None) -> dict[str, str]:
        who, names = shown.identity, list(shown.names)
        if address := body.get("address"):
            _check_origin(address, remote)
            names = served_names(replace(self._machine, name=who.name, address=address), who)
        if who.kind is IdentityKind.NODE:
            if await self._cluster.node(who.name) is None:
                raise RefusedError(f"the cluster has no node {who.name}: {TOKEN_ADVICE}")
        elif not await self._is_member(who.name):
            raise RefusedError(f"the cluster has no member {who.name}: {return_advice(replica=True)}")
        elif body.get("administrator"):  # a replica can change the whole store anyway
            return self.signed(ADMIN, (), await self._cluster.revocations())
        elif api_address := await self._cluster.api_address():  # kubelets reach every replica there
            names = [*dict.fromkeys([*names, host_of(api_address)])]
        return self.signed(who, names, Revocations({shown.common_name: shown.generation}))

    async def _is_member(self, name: str) -> bool:
        return any(one.name == name for one in await self._cluster.replicas())

    async def recertify(self, request: web.Request) -> Mapping[str, Any]:
        """Replace a certificate of a node that TLS refuses. A signature proves that the caller has the old key."""
        body = await json_body(request)
        try:
            old = ssl.PEM_cert_to_DER_cert(body["certificate"])
            shown, token = read_certificate(old), JoinToken.parse(body["token"]) if body.get("token") else None
            machine = MachineSettings(shown.identity.name, body["address"], int(body["port"]), replica=False)
            machine.validate()
            is_proven = has_signed(old, proof_text(machine), bytes.fromhex(body["signature"]))
        except (QuarterdeckError, KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise RefusedError("invalid request; `qd join` must be of the same release", 400) from error
        name, who = machine.name, identity.node(machine.name)
        is_proven = is_proven and shown.identity == who and self._tls.trusts(old)
        if token is not None:
            await self.check_newer_than_revocation(await self.check_token(token, NODE), name, NODE)
        elif not is_proven:
            raise RefusedError(f"the certificate of {name} is revoked, or its CA was replaced: {TOKEN_ADVICE}")
        revocations, node = await self._cluster.revocations(), await self._cluster.node(name)
        is_proven = is_proven and not shown.is_revoked_by(revocations)
        if not is_proven or machine.address not in shown.names:
            _check_origin(machine.address, request.remote)
        if token is None:
            if not (is_proven and request.remote in shown.names and _was_ready_at(node, shown.not_after_s)):
                raise RefusedError(f"the certificate of {name} has expired: {TOKEN_ADVICE}")
        elif not is_proven and (
            _is_taken(node, machine) or await self._is_member(name) or not await self._cluster.claim(name, machine.peer)
        ):
            raise RefusedError(
                f"machine {name} exists already. If it is this one, first run: qd delete node {name}", 409
            )
        log.info("event=recertified machine=%s token=%s", name, token and token.id)
        if token is not None:
            await self._cluster.report_join(name, token.id)
        return {**self.trusted_files(revocations), **self.signed(who, served_names(machine, who), revocations)}

    async def describe(self, request: web.Request) -> Mapping[str, Any]:
        """Tell a starting machine whether it is revoked, and where the replicas are. This needs no majority, and no
        certificate, which the machine may have lost."""
        name = str((await json_body(request)).get("name"))
        machine = MachineSettings.load(self._folder) or self._machine
        generation = self._tls.revocations.generation_of(identity.NODE_PREFIX + name)
        return {
            "generation": generation,
            "endpoints": machine.replicas,
            "cluster": machine.cluster_digest,
            "ca": self._pki.ca.read_text(),
        }

    async def rotate(self, request: web.Request) -> Mapping[str, Any]:
        """Take the step in the request, if there is one. Return the positions of this machine and of its nodes, and the
        users whose certificates it has issued."""
        check_administrator(request)
        if (body := await json_body(request)).get("rotation"):
            machine = MachineSettings.load(self._folder) or self._machine
            renew = partial(renew_remotely, self._folder, machine)
            async with self._rotating:
                await follow_rotation(
                    self._folder, machine, Rotation.decode(body["rotation"]), body.get("key", ""), renew
                )
        positions = {**self._positions, self._machine.name: position_of(self._folder)}
        users = [path.stem for path in glob(self._pki.folder, "users/*.crt")]
        return {"positions": positions, "has_key": has_authority_key(self._folder), "users": users}


def _is_taken(node: Node | None, machine: MachineSettings) -> bool:
    """Whether a node belongs to another address, or to an agent that still has a session."""
    return node is not None and (agent_address(node) != machine.agent or node_is_ready(node))


def _check_origin(address: object, remote: str | None) -> None:
    """Otherwise a node could pose as another machine."""
    if address != remote:
        raise RefusedError(
            f"the request for {address!r:.80} came from {remote}: use that address with --address, or join again"
        )


def _was_ready_at(node: Node | None, time_s: float) -> bool:
    """A node that was ready when its certificate expired could not renew it, because the whole cluster was off."""
    ready = [one for one in node.status.conditions if one.type == "Ready"] if node is not None else []
    return any(one.status == "True" or one.lastTransitionTime.seconds >= time_s for one in ready)
