"""Revokes users and machines, for ``qd certs revoke`` and for the commands that remove a machine."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from enum import StrEnum
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.client.backup_objects import list_objects
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.local.pki import ADMIN, Pki
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.cli_common.common import CliSettings, err, fail
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.cluster import JoinedReplica, has_majority_without, replica_statuses
from controlplane.qd.machine.newcomer import ask_member, identify
from controlplane.qd.machine.own_certificates import if_answered
from controlplane.qd.machine.revoking import SPREAD_S, list_bindings, names_of_machine, revoke_names
from controlplane.qd.machine.settings import entrance_beside, has_authority_key
from controlplane.transport.tls import Reloader

__all__ = [
    "Holder",
    "machine_credentials",
    "revoke_in_cluster",
]


#: A name that resembles a known one this much is probably a typing error.
_SIMILARITY: Final = 0.65


class Holder(StrEnum):
    """What a revoked name stands for. The values appear in messages."""

    MACHINE = "machine"
    USER = "user"
    EITHER = "any user or machine named"

    def common_names(self, name: str) -> list[str]:
        """Return the common names in the certificates of such a holder."""
        if self is Holder.USER:
            return [name]
        if self is Holder.MACHINE:
            return names_of_machine(name)
        return [name, *names_of_machine(name)]


async def revoke_in_cluster(pki: Pki, endpoints: Sequence[str], name: str, holder: Holder) -> None:
    """Revoke a name in the store, and wait until all ports refuse it. Raises ApiError and ConfigError."""
    tls, clock = Reloader(pki.admin), SystemClock()
    statuses = await replica_statuses(endpoints, tls)
    async with ClusterAdmin(endpoints, tls, err.print) as admin:
        store, api = admin.store, admin.api
        nodes = {one.metadata.name for one in await list_objects(api, Node)}
        if name == ADMIN.name and not has_authority_key(pki.folder.parent):
            raise ConfigError("the machines could not replace that certificate: put ca.key back here")
        has_replica = holder is not Holder.USER and any(one.name == name for one in statuses)
        if has_replica:
            _check_majority(name, statuses)
        if holder is Holder.EITHER and (has_replica or name in nodes):
            holder = Holder.MACHINE
        known = await _known_names(admin, tls, statuses) | nodes if holder is Holder.EITHER else {name}
        (await revoke_names(store, tls, holder.common_names(name), clock.wall_ms())).add_to(pki.revoked_names)
        await admin.report(f"revoked all certificates of {name}")
    await clock.sleep(SPREAD_S)
    if name not in known:
        doubt = f"no certificate, role binding or machine named {name} is known, so this may have ended nobody's access"
        if similar := get_close_matches(name, known, 1, _SIMILARITY):
            fail(f"{doubt}. Did you mean {similar[0]}? The name {name} is revoked anyway; --user skips this check")
        err.print(f"warning: {doubt}. Check the spelling")
    err.print(f"revoked all certificates of {holder} {name}", markup=False)
    if absent := [one.name for one, status in statuses.items() if status is None and one.name != name]:
        err.print(f"these replicas do not answer, and learn of it when they return: {', '.join(absent)}")
    if holder is Holder.MACHINE:
        err.print("it could join again if it has a valid token: see `qd token list`")
    if has_replica:
        err.print(f"a control-plane replica has the CA's key, so also run: qd member remove {name}; qd certs rotate")


async def _known_names(admin: ClusterAdmin, tls: Reloader, members: Collection[JoinedReplica]) -> set[str]:
    """Return the members, the users that they have certified or revoked, and the subjects of role bindings."""
    questions = (ask_member(entrance_beside(one.client), one.name, tls, "/v1/rotate", {}) for one in members)
    answers = filter(None, await asyncio.gather(*map(if_answered, questions)))
    known = {one.name for one in members} | {user for answer in answers for user in answer.get("users", ())}
    known |= {name.rpartition(":")[2] for name in tls.revocations.of_certificates}
    return known | {
        one.get("name", "")
        for binding in await list_bindings(admin.api)
        for one in fields_of(binding).get("subjects") or ()
    }


def _check_majority(name: str, statuses: dict[JoinedReplica, StatusResponse | None]) -> None:
    """A revocation cannot be undone, so it must leave a majority."""
    if not has_majority_without(name, statuses):
        raise ConfigError(
            f"the other replicas have no majority without {name}, so nothing was revoked. `qd member remove {name}` "
            "removes and revokes it"
        )


async def machine_credentials(settings: CliSettings) -> Reloader | None:
    """Return the caller's certificate if the cluster has join servers. Other clusters use the certificate of a removed
    replica or node again."""
    endpoints = settings.resolve_endpoints()
    if settings.local_at(endpoints) is not None or (tls := settings.credentials()) is None:
        return None
    if (tls.files.ca.parent.parent / "machine.json").exists():
        return tls
    authorities = tls.authorities.decode()
    questions = (identify(entrance_beside(one), authorities, check_address=False) for one in endpoints)
    return tls if any(await asyncio.gather(*map(if_answered, questions))) else None
