"""Takes members and nodes out of a cluster under the maintenance lock, and revokes their certificates.

Invariant: a removal counts as unfinished until the certificates are revoked. It deletes no volume.
All functions raise MaintenanceError, ApiError and ConfigError.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError, StatusError
from controlplane.client import NotFoundError, UnavailableError
from controlplane.client.backup_objects import list_objects
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.maintenance_lock import MaintenanceError, MaintenanceLock, read_maintenance
from controlplane.qd.machine.names import reserved_names
from controlplane.qd.machine.own_certificates import may_be_copy
from controlplane.qd.machine.removed import mark_removed
from controlplane.qd.machine.revoking import names_of_machine, revoke_names
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.uninstall import member_of, stop_machine
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["delete_nodes", "is_being_removed", "leave_cluster", "remove_member", "revoke_absent", "revoke_machines"]

#: A running agent registers its deleted node again within this time.
_REGISTER_S: Final = 3.0


async def is_being_removed(admin: ClusterAdmin, names: Sequence[str]) -> bool:
    """Whether an earlier command has left the removal of exactly these machines unfinished."""
    with suppress(StatusError):  # this user may not use the etcd API
        return bool((await read_maintenance(admin.store)).unfinished_work(MaintenanceKind.REMOVAL, _subject(names)))
    return False


def _subject(names: Sequence[str]) -> str:
    return ", ".join(sorted(names))


async def revoke_machines(admin: ClusterAdmin, machines: Collection[str]) -> None:
    """Revoke machines that have left. Only warn if the user's rights do not allow that."""
    assert admin.tls is not None
    names, listed = [name for machine in machines for name in names_of_machine(machine)], ", ".join(machines)
    try:
        await revoke_names(admin.store, admin.tls, names, admin.clock.wall_ms())
    except UnavailableError:
        admin.say(f"the certificates of {listed} may still be valid; `qd status` shows how to finish the removal")
        raise
    except (StatusError, ConfigError) as error:
        admin.say(f"warning: the certificates of {listed} may still be valid ({error}): use `qd certs revoke`")
    else:
        admin.say(f"revoked the certificates of {listed}")


async def remove_member(admin: ClusterAdmin, name: str, member_id: int, qd: str = "qd", *, revokes: bool) -> None:
    """Remove a member, unless it is gone already. ``qd`` is the beginning of the command that continues the work."""
    async with admin.lock(MaintenanceKind.REMOVAL, f"{qd} member remove {name}", name) as lock:
        members = await admin.members.members()
        if any(one.name == name and member_id != one.ID for one in members):
            raise MaintenanceError(f"{name} has joined again meanwhile, so nothing was removed")
        _continue_elsewhere(lock, members)
        await lock.step("remove the member", must_finish=revokes)
        if any(member_id == one.ID for one in members):
            await lock.first_change(admin.members.remove(member_id))
            admin.say(f"member {name} ({member_id:x}) removed")
        if revokes:
            await lock.step("revoke its certificates")
            await revoke_machines(admin, [name])


def _continue_elsewhere(lock: MaintenanceLock, members: Sequence[Member]) -> None:
    """A machine that removes itself loses its keys, so another one must finish an interrupted removal."""
    if (host := lock.record.host) == lock.record.subject:
        other = min((one.name for one in members if one.name not in ("", host)), default="")
        lock.record = replace(lock.record, continued_on=other)


async def delete_nodes(
    admin: ClusterAdmin, names: Sequence[str], delete: Callable[[], Awaitable[None]], qd: str = "qd"
) -> None:
    """Call ``delete``, which deletes the nodes of machines, and then :func:`revoke_absent`."""
    command = f"{qd} delete node {' '.join(names)} --ignore-not-found"
    async with admin.lock(MaintenanceKind.REMOVAL, command, _subject(names)) as lock:
        await lock.step("delete the node")
        await (lock.first_change(delete()) if len(names) == 1 and lock.earlier_run is None else delete())
        await lock.step("revoke its certificates")
        await revoke_absent(admin, names)


async def revoke_absent(admin: ClusterAdmin, names: Sequence[str]) -> None:
    """Revoke the machines of deleted nodes that have no replica, and neither register nor join again."""
    await admin.clock.sleep(_REGISTER_S)
    try:
        present = await reserved_names(admin.store) | {one.name for one in await admin.members.members()}
        present |= {one.metadata.name for one in await list_objects(admin.api, Node)}
    except UnavailableError:
        raise
    except StatusError as error:
        admin.say(f"warning: no certificate was revoked ({error.message}): use `qd certs revoke`")
        return
    for name in present.intersection(names):
        admin.say(
            f"{name} still runs or has a control-plane replica, so it can register again. "
            f"To end that: qd certs revoke {name}"
        )
    if gone := [name for name in names if name not in present]:
        await revoke_machines(admin, gone)


async def leave_cluster(
    folder: Path, machine: MachineSettings, say: Callable[[str], None], confirm_last: Callable[[], None]
) -> None:
    """Take this machine's replica and node out of the cluster, and stop the machine.

    Args:
        confirm_last: is called if no other replica is left, and may raise.
    """
    own = pki_of(folder).admin
    if not own.key.is_file():
        raise ConfigError(f"this machine cannot leave its cluster without {own.key}: add --force")
    with tempfile.TemporaryDirectory(dir=own.key.parent) as scratch:
        # The running machine deletes its key files as soon as it learns of its removal.
        tls = Reloader(TlsFiles(own.ca, own.cert, Path(shutil.copy(own.key, Path(scratch) / "admin"))))
        async with ClusterAdmin([*machine.endpoints, machine.client], tls, say) as admin:
            try:
                is_last = await _leave(admin, folder, machine)
            except StatusError as error:
                raise MaintenanceError(
                    f"this machine cannot leave its cluster: {error.message}. Its data is unchanged. Start a majority "
                    "of the replicas, or add --force if the cluster is no longer needed"
                ) from error
    if is_last:
        confirm_last()
    stop_machine(folder, machine, say)


async def _leave(admin: ClusterAdmin, folder: Path, machine: MachineSettings) -> bool:
    """Remove the member while it still votes, because the others may have no majority without it. Delete the node after
    its agent has stopped, because the agent would register it again. Return whether the member is the last one."""
    name = machine.name
    async with admin.lock(MaintenanceKind.REMOVAL, f"qd member remove {name}", name) as lock:
        members = await admin.members.members()
        ours = member_of(folder, machine, members)
        if ours is not None and may_be_copy(folder, machine):
            admin.say(
                f"this disk may be a copy, because {name} last ran on another computer: the cluster is not changed"
            )
            admin.say(f"if {name} is gone, run on another machine: qd member remove {name}; qd delete node {name}")
        elif ours is None and (lock.earlier_run is None or any(one.name == name for one in members)):
            admin.say(f"no member of the cluster has its data in {folder}, so none is removed; see `qd member list`")
        elif ours is not None and len(members) == 1:
            return True
        else:
            _continue_elsewhere(lock, members)
            await lock.step("remove the member for `qd uninstall`")
            if ours is not None:
                await lock.first_change(admin.members.remove(ours.ID))
                admin.say(f"member {name} has left the cluster")
            with suppress(ConfigError):  # a full disk must not prevent the removal
                mark_removed(folder)
            await asyncio.to_thread(stop_machine, folder, machine, admin.say)
            await lock.step("revoke its certificates, and delete its node")
            await revoke_machines(admin, [name])
            if machine.node:
                with suppress(NotFoundError):
                    await admin.api.delete(Node, name)
    return False
