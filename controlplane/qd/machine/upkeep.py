"""The periodic work of a running machine: certificates, the addresses of replicas, the kubeconfig and backups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first, until_tick_s, wait_event
from controlplane.base.errors import QuarterdeckError
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.client.backup_objects import read_settings
from controlplane.kube.movable_addresses import MovableAddresses
from controlplane.local.pki import ADMIN
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of, save
from controlplane.qd.machine import backups
from controlplane.qd.machine.api_address import host_of
from controlplane.qd.machine.cluster import ClusterClient, JoinedReplica
from controlplane.qd.machine.contexts import contexts_of
from controlplane.qd.machine.discovery import find_replicas, save_moved
from controlplane.qd.machine.movable.standing import MachineAddresses
from controlplane.qd.machine.movable.stored import publish_addresses
from controlplane.qd.machine.newcomer import JoinError, ask_replicas
from controlplane.qd.machine.own_certificates import renew_expired, renew_remotely
from controlplane.qd.machine.rotation import Rotation, RotationStep, follow_rotation, position_of
from controlplane.qd.machine.running import MachineProcesses, certificate, served_names
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of

__all__ = ["NodeUpkeep", "ReplicaUpkeep"]

log = logging.getLogger("quarterdeck.machine")

_MEMBERS_S: Final = 2.0
_ADDRESS_S: Final = 4.0
_PUBLISH_S: Final = 30.0
_NODE_S: Final = 20.0
_ROTATION_POLLS: Final = 100
_BACKUPS_S: Final = 15.0
#: Together they limit how far the archive of a machine without a replica is behind.
_OUTBOX_S: Final = 0.5
_FETCH_S: Final = 2.0
_CERTIFICATES_S: Final = 60.0


class ReplicaUpkeep:
    """The periodic work of a machine with a replica."""

    def __init__(
        self,
        running: MachineProcesses,
        machine: MachineSettings,
        cluster: ClusterClient,
        addresses: MachineAddresses | None = None,
    ) -> None:
        self._folder = running.folder
        self._machine = machine
        self._cluster = cluster
        #: The servers and the certificates in the saved kubeconfig.
        self._kubeconfig: object = None
        self._api_address = ""
        self._has_read_address = asyncio.Event()
        self._requested_address = ""
        self._addresses = addresses
        #: The movable addresses that this machine has published, and when it checks that again.
        self._published: MovableAddresses | None = None
        self._publish_s = 0.0
        self._has_saved_flags = False
        self._revoked_ns = 0
        #: A revocation wakes the two steps that copy the list into the backups.
        self._revoked = asyncio.Event(), asyncio.Event()

    async def run(self, clock: Clock) -> None:
        """Repeat all steps until cancelled."""
        watch = self._cluster.address_watch(self._machine.name, self._unheld_addresses)
        await run_until_first(
            _repeat(self.follow_members, _MEMBERS_S, "members_unknown", clock, on_ticks=True),
            _repeat(partial(self.follow_addresses, clock), 0.0, "addresses_unknown", clock),
            _repeat(self.certify_api_address, _MEMBERS_S, "api_address_not_certified", clock, on_ticks=True),
            _repeat(watch.check, _ADDRESS_S, "api_address_unknown", clock, on_ticks=True),
            _repeat(self.complete_backups, _BACKUPS_S, "backup_incomplete", clock, self._revoked[0]),
            _repeat(self.limit_backups, _BACKUPS_S, "archive_not_shortened", clock),
            _repeat(self.refresh_outbox, _OUTBOX_S, "backup_not_offered", clock, on_ticks=True),
            _repeat(self.save_keys_in_place, _BACKUPS_S, "cluster_keys_not_saved", clock, self._revoked[1]),
            _repeat(partial(self._cluster.forget_loss, self._machine.name), _NODE_S, "members_unknown", clock),
            _repeat(self.renew_certificates, _CERTIFICATES_S, "not_renewed", clock),
            _repeat(self.follow_revocations, _MEMBERS_S, "not_renewed", clock, on_ticks=True),
        )

    async def follow_members(self) -> None:
        """Save the addresses of the current replicas, for ``qd``, for kubectl and for the next start."""
        self._api_address = await self._cluster.polled_api_address()
        self._has_read_address.set()
        machine = self._machine
        replicas = await self._cluster.replicas()
        others = [one for one in replicas if one.client and one.name != machine.name]
        if (endpoints := tuple(one.client for one in others)) != machine.endpoints:
            self._machine = _save_endpoints(self._folder, machine, endpoints)
        self.write_kubeconfig(others, self._api_address)
        await self._cluster.release_names({one.name for one in replicas})

    async def follow_addresses(self, clock: Clock) -> None:
        """Pass the movable addresses on to this machine's elections, to the manager and to the agents. This waits
        until :meth:`follow_members` has read the address of the API."""
        await self._has_read_address.wait()
        self._has_read_address.clear()
        addresses = await self._cluster.movable_addresses(self._api_address)
        if self._addresses is not None:
            self._addresses.follow(addresses)
        is_due = addresses != self._published or clock.monotonic() >= self._publish_s
        if is_due and await publish_addresses(self._cluster.api, addresses):
            self._published, self._publish_s = addresses, clock.monotonic() + _PUBLISH_S

    def _unheld_addresses(self) -> list[str]:
        return self._addresses.keeper.unheld() if self._addresses is not None else []

    def write_kubeconfig(self, others: list[JoinedReplica], api_address: str) -> None:
        """Write the administrator's kubeconfig if it has changed. Its current context is this machine's replica."""
        machine = self._machine
        servers = contexts_of([JoinedReplica(machine.name, machine.peer, machine.client), *others], api_address)
        admin = pki_of(self._folder).admin
        if (
            parts := (servers, admin.ca.read_bytes(), admin.cert.read_bytes(), admin.key.read_bytes())
        ) != self._kubeconfig:
            save(
                self._folder / "kubeconfig", kubeconfig_of(ADMIN.name, admin, servers, current=machine.name, embed=True)
            )
            self._kubeconfig = parts

    async def certify_api_address(self) -> None:
        """Add the cluster's address to the replica's certificate, for kubelets. Without the authority's key, ask the
        other machines once. They may be unable to help for a long time, so only :meth:`renew_certificates` repeats
        the request."""
        pki, who = pki_of(self._folder), identity.member(self._machine.name)
        if not self._lacks_api_address(who):
            return
        if has_authority_key(self._folder):
            pki.reissue(who, [*served_names(self._machine, who), host_of(self._api_address)])
        elif self._requested_address != self._api_address:
            self._requested_address = self._api_address
            await renew_remotely(self._folder, self._machine, who)

    def _lacks_api_address(self, who: identity.Identity) -> bool:
        if not self._api_address or who.kind is not identity.IdentityKind.MEMBER:
            return False
        names = read_certificate(pki_of(self._folder).files(who).cert.read_bytes()).names
        return host_of(self._api_address) not in names

    async def complete_backups(self) -> None:
        """Add the cluster's keys to the backups."""
        backups.save_keys(self._machine, self._folder)

    async def limit_backups(self) -> None:
        """Keep the default archive from filling the disk. An archive that the user has chosen has its own rules."""
        if backups.backup_flags(self._machine, self._folder):
            await asyncio.to_thread(backups.limit_log, self._folder)

    async def refresh_outbox(self) -> None:
        """Bring the encrypted copy of the backups up to date, if a machine without a replica fetches it."""
        if backups.is_outbox_wanted(self._folder):
            await asyncio.to_thread(backups.fill_outbox, self._folder)

    async def save_keys_in_place(self) -> None:
        """Keep the cluster's keys in the place of ``qd backup enable``."""
        settings = await read_settings(self._cluster.api)
        if settings is not None and settings.is_active_in(cluster_id := await self._cluster.cluster_id()):
            own = replace(settings, cluster_id=cluster_id)
            await asyncio.to_thread(
                backups.save_keys_in, own, self._machine, self._folder, keeps_flags=self._has_saved_flags
            )
            self._has_saved_flags = True

    async def renew_certificates(self) -> None:
        """Renew the certificates that are due. Without the authority's key, ask another machine."""
        machine, pki = self._machine, pki_of(self._folder)
        for one in machine.identities:
            if not has_authority_key(self._folder):
                if pki.is_due(pki.files(one).cert) or self._lacks_api_address(one):
                    await renew_remotely(self._folder, machine, one)
            elif one == ADMIN:
                pki.ensure(ADMIN, ())
            else:
                certificate(self._folder, machine, one)

    async def follow_revocations(self) -> None:
        """Replace the administrator's certificate as soon as it is revoked, and back up the list."""
        path = pki_of(self._folder).revoked_names
        if path.exists() and (changed_ns := path.stat().st_mtime_ns) != self._revoked_ns:
            for event in self._revoked:
                event.set()
            await self.renew_certificates()
            self._revoked_ns = changed_ns


class NodeUpkeep:
    """The periodic work of a machine without a replica."""

    def __init__(self, running: MachineProcesses, machine: MachineSettings) -> None:
        self._running = running
        self._machine = machine
        self._files = pki_of(running.folder).files(identity.node(machine.name))

    async def run(self, clock: Clock) -> None:
        """Repeat all steps until cancelled."""
        await run_until_first(
            _repeat(partial(self.follow_replicas, clock), _NODE_S, "not_renewed", clock),
            _repeat(self.fetch_backup, _FETCH_S, "backup_not_copied", clock),
        )

    async def follow_replicas(self, clock: Clock) -> None:
        """Save the addresses of the current replicas, and renew the certificate in time. If no known replica answers,
        search for them, and give their new addresses to a new agent."""
        machine, folder = self._machine, self._running.folder
        try:
            await renew_expired(folder, machine)
            endpoints = await self._follow_authority(clock)
        except JoinError:
            found = await find_replicas(machine, folder, clock)
            if {one.client for one in found.values()} <= set(machine.endpoints):
                raise
            self._machine = save_moved(machine, folder, found)
            self._running.restart_agent(self._machine)
            return
        if endpoints != machine.endpoints:
            self._machine = _save_endpoints(folder, machine, endpoints)
        if pki_of(folder).is_due(self._files.cert):
            await renew_remotely(folder, self._machine, identity.node(machine.name))

    async def _follow_authority(self, clock: Clock) -> tuple[str, ...]:
        """Return the replicas' addresses. While the authority is being replaced, ask more often for a while."""
        machine, folder = self._machine, self._running.folder
        for _ in range(_ROTATION_POLLS):
            position = position_of(folder)
            answer = await ask_replicas(machine.entrances, self._files, "/v1/renew", {"position": position})
            rotation = Rotation.decode(answer["rotation"]) if answer.get("rotation") else None
            if rotation is None or position >= (rotation.number, RotationStep.RETIRE):
                break
            await follow_rotation(folder, machine, rotation, "", partial(renew_remotely, folder, machine))
            await clock.sleep(_FETCH_S)
        return tuple(answer["endpoints"])

    async def fetch_backup(self) -> None:
        """Keep an encrypted copy of a replica's backups."""
        ask = partial(ask_replicas, self._machine.entrances, self._files, "/v1/backup")
        await backups.fetch_copy(self._running.folder, ask)


def _save_endpoints(folder: Path, machine: MachineSettings, endpoints: tuple[str, ...]) -> MachineSettings:
    """Keep the other saved settings, which a repeated set-up line may just have changed."""
    replace(MachineSettings.load(folder) or machine, endpoints=endpoints).save(folder)
    return replace(machine, endpoints=endpoints)


async def _repeat(
    step: Callable[[], Awaitable[None]],
    period_s: float,
    event: str,
    clock: Clock,
    wake: asyncio.Event | None = None,
    *,
    on_ticks: bool = False,
) -> None:
    """Run a step now, after each period, and when ``wake`` is set. A failure is logged when it first occurs.
    Steps ``on_ticks`` share their wake-ups and reads. Nodes must not use ticks, or all would ask at once."""
    said = ""
    while True:
        try:
            await step()
            said = ""
        except (QuarterdeckError, OSError) as error:
            if str(error) != said:
                log.warning("event=%s reason=%r", event, said := str(error))
        if wake is None:
            await clock.sleep(until_tick_s(clock, period_s) if on_ticks else period_s)
        elif await wait_event(wake, clock, period_s):
            wake.clear()
