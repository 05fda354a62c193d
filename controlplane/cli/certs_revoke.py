"""Revokes users and machines, for ``qd certs revoke`` and for the commands that remove a machine."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.cli.common import CliSettings, err
from controlplane.client import EtcdClient, GrpcClient, OperatorClient
from controlplane.client.backup_objects import list_objects
from controlplane.client.members_client import MembersClient
from controlplane.kube.objects import is_before_0_7
from controlplane.local.pki import ADMIN, Pki
from controlplane.machine.cluster import JoinedReplica
from controlplane.machine.names import reserved_names
from controlplane.machine.newcomer import identify
from controlplane.machine.own_certificates import if_answered
from controlplane.machine.revoking import names_of_machine, revoke_names
from controlplane.machine.settings import entrance_beside, has_authority_key
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.transport.tls import Reloader

__all__ = [
    "common_names",
    "machine_credentials",
    "old_replicas",
    "replica_statuses",
    "revoke_deleted_nodes",
    "revoke_in_cluster",
    "revoke_removed",
]

#: Replicas read the store each second, and join servers read their replica's file every two seconds.
_SPREAD_S: Final = 3.0
#: A running agent registers its deleted node again within this time.
_REGISTER_S: Final = 3.0


def common_names(name: str, is_machine: bool | None) -> list[str]:
    """Return the common names of a machine or of a user. None: of both."""
    return {True: names_of_machine(name), False: [name], None: [name, *names_of_machine(name)]}[is_machine]


async def replica_statuses(
    endpoints: Sequence[str], tls: Reloader | None
) -> dict[JoinedReplica, StatusResponse | None]:
    """Return each member with its status, or None if it does not answer. Raises ApiError without a majority."""

    async def status_of(member: JoinedReplica) -> StatusResponse | None:
        with suppress(StatusError):
            async with OperatorClient(member.client, credentials=tls) as replica:
                return await replica.status()
        return None

    async with MembersClient(endpoints, credentials=tls) as client:
        members = [JoinedReplica.of(one) for one in await client.members() if one.clientURLs]
    return dict(zip(members, await asyncio.gather(*map(status_of, members)), strict=True))


def old_replicas(statuses: Mapping[JoinedReplica, StatusResponse | None]) -> list[str]:
    """Return the replicas that issue no generations, and ignore the limits of ``--role``."""
    return [one.name for one, status in statuses.items() if status is not None and is_before_0_7(status.version)]


async def revoke_in_cluster(pki: Pki, endpoints: Sequence[str], name: str, is_machine: bool | None) -> None:
    """Revoke a name in the store, and wait until all ports refuse it. Raises ApiError and ConfigError."""
    tls, clock = Reloader(pki.admin), SystemClock()
    statuses = await replica_statuses(endpoints, tls)
    async with EtcdClient(endpoints, credentials=tls) as store, GrpcClient(endpoints, credentials=tls) as api:
        nodes = {one.metadata.name: one.status.nodeInfo.kubeletVersion for one in await list_objects(api, Node)}
        if name == ADMIN.name and (old_replicas(statuses) or not has_authority_key(pki.folder.parent)):
            raise ConfigError("the machines could not replace that certificate: upgrade all, and put ca.key back here")
        has_replica = is_machine is not False and any(one.name == name for one in statuses)
        if has_replica:
            _check_majority(name, statuses)
        if is_machine is None and (has_replica or name in nodes):
            is_machine = True
        (await revoke_names(store, tls, common_names(name, is_machine), clock.wall_ms())).add_to(pki.revoked_names)
    await clock.sleep(_SPREAD_S)
    kind = {True: "machine", False: "user", None: "any user or machine named"}[is_machine]
    err.print(f"revoked all certificates of {kind} {name}", markup=False)
    if absent := [one.name for one, status in statuses.items() if status is None and one.name != name]:
        err.print(f"these replicas do not answer, and learn of it when they return: {', '.join(absent)}")
    if is_machine:
        err.print("it could join again if it has a valid token: see `qd token list`")
    if has_replica:
        err.print(f"a replica has the authority's key, so also run: qd member remove {name}; qd certs rotate")
    versions = nodes | {one.name: status.version for one, status in statuses.items() if status is not None}
    if old := sorted(one for one, version in versions.items() if is_before_0_7(version) and one != name):
        err.print(f"warning: these machines accept the certificates until you upgrade them: {', '.join(old)}")


def _check_majority(name: str, statuses: dict[JoinedReplica, StatusResponse | None]) -> None:
    """A revocation cannot be undone, so it must leave a majority."""
    voters = [one for one in statuses if one.votes]
    left = [one for one in voters if one.name != name and (status := statuses[one]) is not None and status.ready]
    if 2 * len(left) <= len(voters):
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


async def revoke_removed(endpoints: Sequence[str], tls: Reloader, machines: Collection[str]) -> None:
    """Revoke machines that have left the cluster. A failure only prints a warning, because the removal is done."""
    names, listed = [name for machine in machines for name in names_of_machine(machine)], ", ".join(machines)
    try:
        if old := old_replicas(await replica_statuses(endpoints, tls)):
            raise ConfigError(f"first upgrade {', '.join(old)}")
        async with EtcdClient(endpoints, credentials=tls) as store:
            await revoke_names(store, tls, names, SystemClock().wall_ms())
    except (StatusError, ConfigError) as error:
        err.print(f"warning: the certificates of {listed} may still be valid ({error}): use `qd certs revoke`")
    else:
        err.print(f"revoked the certificates of {listed}")


async def revoke_deleted_nodes(settings: CliSettings, nodes: Sequence[str]) -> None:
    """Revoke the machines that are gone for good: they have no replica, and neither register nor join again."""
    if (tls := await machine_credentials(settings)) is None:
        return
    await asyncio.sleep(_REGISTER_S)
    endpoints = settings.resolve_endpoints()
    try:
        async with (
            EtcdClient(endpoints, credentials=tls) as store,
            MembersClient(endpoints, credentials=tls) as members,
            GrpcClient(endpoints, credentials=tls) as api,
        ):
            present = await reserved_names(store) | {one.name for one in await members.members()}
            present |= {one.metadata.name for one in await list_objects(api, Node)}
    except StatusError as error:
        err.print(f"warning: no certificate was revoked ({error.message}): use `qd certs revoke`")
        return
    for name in present.intersection(nodes):
        err.print(f"{name} still runs or has a replica, so it can register again. To end that: qd certs revoke {name}")
    if gone := [name for name in nodes if name not in present]:
        await revoke_removed(endpoints, tls, gone)
