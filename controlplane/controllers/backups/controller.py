"""Runs the parts of the backup controller, and reports their state.

The key ``plan`` makes all decisions, and waits only for the API. The key ``place`` reads and writes the place, the
key ``packs`` lists its data files, and a key ``node|NAME`` exchanges jobs and results with one agent. So a place or an
agent that hangs delays no decision.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse
from typing import Any, Final

from controlplane.base.timing.witnessed_time import WitnessedTime, is_future, known_ms
from controlplane.client.backup_objects import claim_place, read_settings, write_status
from controlplane.client.interface import ApiError
from controlplane.controllers.backups.agents import GATEWAY, AgentJobs
from controlplane.controllers.backups.catalog import BackupCatalog, OpenPlace, open_place
from controlplane.controllers.backups.failover import VolumeFailovers
from controlplane.controllers.backups.gateway import GatewayCalls
from controlplane.controllers.backups.inventory import VolumeInventory
from controlplane.controllers.backups.pack_watch import PackSummary
from controlplane.controllers.backups.replaced import ReplacedDirectories
from controlplane.controllers.backups.restores import VolumeRestores
from controlplane.controllers.backups.saves import VolumeSaves
from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.controllers.backups.upkeep import PlaceUpkeep
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.storage.volumes import NodeCalls
from controlplane.kube.backups import (
    EXCLUDE,
    NAME,
    NAMESPACE,
    RESTORE,
    RESTORED,
    SUSPENDED,
    BackupPlan,
    BackupReport,
    BackupSettings,
    BackupStatus,
    VolumeBackup,
    claim_of,
    handle_of,
    is_overdue,
    moment_text,
    node_of,
    order_of,
)
from controlplane.kube.volume_groups import home_of
from controlplane.kube.volume_history import history_of
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolume

__all__ = ["BackupController"]

log = logging.getLogger("quarterdeck.backup")

_PLAN: Final = "plan"
_PLACE: Final = "place"
#: Also the key of the ConfigMap with the ``PackSummary``.
_PACKS: Final = "packs"
_NODE: Final = "node|"
#: The key of the ConfigMap with the ``WitnessedTime``.
_TIME: Final = "time"
#: The time between two decisions while there is work, and while there is none.
_BUSY_S: Final = 0.5
_IDLE_S: Final = 2.0
#: The time between two requests to an agent with jobs, which delays its answers, and to an agent without.
_AGAIN_S: Final = 0.01
_AGENT_IDLE_S: Final = 10.0
_PLACE_AGAIN_S: Final = 10.0
#: Users may change the Secret and delete VolumeBackups, so both are read again after this time.
_RELOAD_S: Final = 300.0
#: The report has at most this many messages of each kind.
_MESSAGES_MAX: Final = 100
_FOREIGN: Final = (
    "only volumes of the StorageClass local are backed up; move its data to one, or save it in another way and "
    f"annotate the claim with {EXCLUDE}=true"
)


class _Parts:
    """The parts of the controller during one term. ``nodes`` has the nodes to ask, each with its fenced handles."""

    def __init__(self, term: BackupTerm, status: BackupStatus) -> None:
        self.term = term
        self.saves = VolumeSaves(term, status.volumes.request)
        self.restores = VolumeRestores(term)
        self.failovers = VolumeFailovers(term, status.volumes.silences)
        self.replaced = ReplacedDirectories(term)
        self.upkeep = PlaceUpkeep(term, self.saves, status.volumes_trial)
        self.nodes: dict[str, list[str]] = {}
        self.has_synced = False
        self.knows_nodes = False


class BackupController(Controller):
    """Back up, restore and move persistent volumes. It does nothing until ``qd backup enable`` has run."""

    name = "backup"
    workers = 32  # a request to an agent waits for the end of its jobs, or for a timeout

    def __init__(
        self,
        env: Environment,
        agents: NodeCalls,
        cluster_id: Callable[[], str],
        open_gateway: Callable[[BackupSettings], GatewayCalls],
        open_place: OpenPlace = open_place,
    ) -> None:
        super().__init__(env)
        self._calls = agents
        self._open_gateway = open_gateway
        self._cluster_id = cluster_id
        self._open_place = open_place
        self._parts: _Parts | None = None
        self._loaded: tuple[BackupPlan | None, float] = None, 0.0
        self._inventory = VolumeInventory(env, self._storage_changed)
        self._config_maps = env.caches.of(ConfigMap)
        self._config_maps.on_change(self._status_changed)

    def on_lead(self) -> None:
        self.on_stop()
        self._inventory.forget_writes()

    def on_stop(self) -> None:
        if self._parts is not None:
            self._parts.term.catalog.close()
            self._parts.term.agents.gateway.close()
        self._parts = None

    def keys(self) -> Iterable[str]:
        return [_PLAN] if self._config_maps.get(NAME, NAMESPACE) is not None else []

    def _status_changed(self, old: ConfigMap | None, new: ConfigMap | None) -> None:
        if new is None or new.metadata.name != NAME:
            return
        if old is None or any(old.data.get(key) != new.data.get(key) for key in ("plan", "requests")):
            self.enqueue(_PLAN)

    def _storage_changed(self, changed: Any) -> None:
        if isinstance(changed, PersistentVolume) and not {RESTORE, RESTORED}.isdisjoint(changed.metadata.annotations):
            self.enqueue(_PLAN)

    async def reconcile(self, key: str) -> float | None:
        if key == _PLAN:
            return await self._plan()
        if (parts := self._parts) is None:
            return None
        if key == _PACKS:
            return await parts.upkeep.watch_packs()
        return await (self._sync(parts) if key == _PLACE else self._exchange(parts, key.removeprefix(_NODE)))

    # -- decisions ---------------------------------------------------------------------------------------------------

    async def _plan(self) -> float | None:
        if (stored := self._config_maps.get(NAME, NAMESPACE)) is None:
            self.on_stop()
            return None
        status = BackupStatus.of(stored.data)
        time = WitnessedTime.decode(stored.data.get(_TIME, ""))
        packs = PackSummary.decode(stored.data.get(_PACKS, "")) or PackSummary()
        parts = await self._load(status, time, packs)
        if not parts.has_synced:  # the objects may have been rewound, which only the place can tell
            return _IDLE_S
        term, is_active = parts.term, parts.term.settings.is_active_in(self._cluster_id())
        term.report = BackupReport()
        term.agents.enforce_deadlines()
        await parts.saves.collect()
        parts.saves.forget_deleted_volumes()
        rewound = await parts.restores.advance()
        await parts.replaced.advance(is_active=is_active)
        groups = term.groups()
        await parts.failovers.advance(groups, is_active=is_active)
        self._follow_nodes(parts)
        protected = parts.saves.protected([one for one in groups if one[0].spec.claimRef.namespace not in rewound])
        if is_active:
            # A failed node gets no new backup, so a mark would only prevent its fail-over.
            living = [one for group in protected for one in group if self._inventory.is_ready(node_of(one))]
            with term.isolating(living, "the time of its backup cannot be checked"):
                await term.catalog.mark_misdated(living)
            parts.saves.follow_request(status.requests.volumes, protected)
            parts.saves.start(protected, scheduled=await parts.upkeep.advance(status.requests, protected))
        if (report := self._report(parts, protected)).encode() != stored.data.get("volumes"):
            await write_status(self.env.client, "volumes", report)
        if term.catalog.watch.is_outdated(time):
            await write_status(self.env.client, _TIME, term.catalog.watch.read())
        if term.catalog.packs.summary != packs and not parts.upkeep.is_in_doubt:  # the next manager must doubt too
            await write_status(self.env.client, _PACKS, term.catalog.packs.summary)
        return _BUSY_S if term.agents.jobs or parts.restores.is_active else _IDLE_S

    async def _load(self, status: BackupStatus, time: WitnessedTime | None, packs: PackSummary) -> _Parts:
        env, parts, now_s = self.env, self._parts, self.env.clock.monotonic()
        if parts is not None and self._loaded[0] == status.plan and now_s - self._loaded[1] < _RELOAD_S:
            return parts
        settings = await read_settings(env.client) or BackupSettings(enabled=False)
        if settings.enabled and not settings.cluster_id:
            await claim_place(env.client, self._cluster_id())
            settings = replace(settings, cluster_id=self._cluster_id())
        if parts is None or parts.term.settings != settings:  # the running jobs may write to another place
            self.on_stop()
            agents = AgentJobs(self._calls, self._open_gateway(settings), self._cluster_id, env.clock, self._wake)
            catalog = BackupCatalog(
                env, self._inventory, settings, await self._open_place(settings), self._cluster_id(),
                lambda: self.enqueue(_PLACE),
            )  # fmt: skip
            if time is not None:
                catalog.watch.resume(time)
            catalog.packs.summary = packs
            self._loaded = None, now_s
            parts = self._parts = _Parts(BackupTerm(env, settings, self._inventory, agents, catalog, now_s), status)
        await parts.term.catalog.load()
        self._loaded = status.plan, now_s
        return parts

    async def _sync(self, parts: _Parts) -> float | None:
        if self._loaded[0] is None:
            return None
        if parts.term.settings.place:  # empty if a user has deleted the Secret
            await parts.upkeep.sync()
        if not parts.has_synced:
            self.enqueue(_PACKS)
        parts.has_synced = True
        self.enqueue(_PLAN)
        for node in (at for one in self._inventory.volumes().values() for at in history_of(one).unused.values()):
            self.enqueue(_NODE + node)
        return _PLACE_AGAIN_S if parts.term.catalog.failure else parts.upkeep.clean_up_every_s

    # -- agents ------------------------------------------------------------------------------------------------------

    def _wake(self, node: str) -> None:
        self.enqueue(_NODE + node)

    def _follow_nodes(self, parts: _Parts) -> None:
        """Ask the agents that have directories of volumes, and tell them which volumes can fail over."""
        names = {*parts.failovers.witnesses(), *(one.node for one in (parts.term.catalog.histories or {}).values())}
        for volume in self._inventory.volumes().values():
            history = history_of(volume)
            names |= {node_of(volume), home_of(volume)[0], *history.unused.values()}
            names |= {one.node for one in history.replaced if one.handle}
        names |= {job.node for job in parts.term.agents.jobs.values()}
        nodes = {name: parts.failovers.fenced.get(name, []) for name in names - {"", GATEWAY}}
        for name in sorted({*nodes, *parts.nodes}):
            if nodes.get(name) != parts.nodes.get(name):
                self.enqueue(_NODE + name)
        parts.nodes, parts.knows_nodes = nodes, True
        known = {*nodes, *(node.metadata.name for node in self._inventory.nodes.list())}
        parts.term.agents.keep_only(known)
        parts.failovers.confirmed = {name: one for name, one in parts.failovers.confirmed.items() if name in known}

    async def _exchange(self, parts: _Parts, name: str) -> float | None:
        if name == GATEWAY:
            return await self._exchange_with_gateway(parts.term.agents)
        if not parts.knows_nodes:  # an empty list of handles would open the agent's fence
            return _BUSY_S
        agents, node, fenced = parts.term.agents, self._inventory.nodes.get(name), parts.nodes.get(name, [])
        # A node without a session may still answer. Then its volumes must not fail over.
        if node is None or not (fenced or self._inventory.is_ready(name)):
            agents.handles.pop(name, None)
            return _IDLE_S if name in parts.nodes else None
        # The answer can tell only about directories that the volumes named before the request.
        volumes = self._inventory.volumes().items()
        seen = {key: handle_of(one) for key, one in volumes if node_of(one) == name and order_of(one) is None}
        try:
            await agents.exchange(node, fenced)
            parts.saves.seen |= seen
            parts.failovers.confirmed[name] = fenced
            parts.saves.grant_turns()
            for handle in parts.replaced.removable(name):
                await agents.remove_directory(node, handle)
                self.enqueue(_PLAN)
        except ApiError as error:
            log.debug("event=volume_jobs_not_sent node=%s reason=%r", name, str(error))
        jobs = [job for job in agents.jobs.values() if job.node == name]
        if any(job.status.done for job in jobs):
            self.enqueue(_PLAN)
        if name in agents.handles and not all(job.status.done for job in jobs):
            return _AGAIN_S
        if jobs or (name in agents.handles and agents.paused[name]):
            return _BUSY_S
        if name in parts.nodes:
            return _AGENT_IDLE_S if name in agents.handles else _IDLE_S
        agents.handles.pop(name, None)
        return None

    async def _exchange_with_gateway(self, agents: AgentJobs) -> float | None:
        await agents.exchange_with_gateway()
        jobs = [job for job in agents.jobs.values() if job.node == GATEWAY]
        if any(job.status.done for job in jobs):
            self.enqueue(_PLAN)
        return _BUSY_S if jobs else None

    # -- the report --------------------------------------------------------------------------------------------------

    def _report(self, parts: _Parts, protected: Sequence[VolumeGroup]) -> BackupReport:
        term, inventory, report, catalog = parts.term, self._inventory, parts.term.report, parts.term.catalog
        parts.replaced.report()
        if term.settings.enabled:
            parts.saves.report(protected)
            unprotected = filterfalse(inventory.has_opted_out, inventory.foreign_volumes())
            report.failures.update(dict.fromkeys(map(claim_of, unprotected), _FOREIGN))
            if not catalog.is_own:
                why = "the cluster was restored, and makes no backups until you run `qd backup enable` again"
                report.failures[SUSPENDED] = why
            elif catalog.failure:
                report.failures["the list of backups"] = f"cannot be compared with the location: {catalog.failure}"
        points = self._recovery_points(term, [volume for group in protected for volume in group])
        if term.settings.enabled and parts.upkeep.is_in_doubt:
            report.warnings["the backup location"] = "lacks a data file that it had; a trial is checking the backups"
            points = replace(points, has_unknown_point=True)
        notes = report.notes
        opted_out = filter(inventory.has_opted_out, (*inventory.volumes().values(), *inventory.foreign_volumes()))
        notes |= dict.fromkeys(map(claim_of, opted_out), "has opted out of backups")
        for other in catalog.others:
            notes[f"cluster {other}"] = f"keeps backups in this location; if it is gone, run `qd backup adopt {other}`"
        return replace(
            points,
            request=parts.saves.answered,
            settled_ms=parts.replaced.settled_ms(),
            progress=_limited(report.progress),
            failures=_limited(report.failures),
            notes=_limited(notes),
            losses=_limited(report.losses),
            warnings=_limited(report.warnings),
            silences=_limited(parts.failovers.silences()),
        )

    def _recovery_points(self, term: BackupTerm, volumes: VolumeGroup) -> BackupReport:
        """Return a report with the ages of the backups of these volumes."""
        now_ms = self.env.clock.wall_ms()
        enabled_ms = known_ms(term.settings.since_ms, now_ms)
        made: list[VolumeBackup] = []
        waiting_ms = []
        overdue = {}
        for volume in volumes:
            backup = term.catalog.current(volume)
            since_ms = _unsaved_since_ms(volume, backup, now_ms)
            if since_ms is None:
                overdue[claim_of(volume)] = "has had no backup for an unknown time, because a clock is or was wrong"
                continue
            waiting_ms.append(since_ms)
            if backup is not None:
                made.append(backup)
            if is_overdue(max(since_ms, enabled_ms), term.settings.every_s, now_ms):
                overdue[claim_of(volume)] = f"has had no backup since {moment_text(since_ms)}"
        return BackupReport(
            point_ms=min((one.time_ms for one in made), default=0),
            waiting_since_ms=min(waiting_ms, default=0),
            pause_ms=max((one.pause_ms for one in made), default=0),
            overdue=_limited(overdue),
            has_unknown_point=len(waiting_ms) < len(volumes),
        )


def _unsaved_since_ms(volume: PersistentVolume, backup: VolumeBackup | None, now_ms: int) -> int | None:
    """Return the time of the oldest write that the volume's backup may lack, or None if that is unknown."""
    created_ms = 1000 * volume.metadata.creationTimestamp.seconds
    if backup is None:
        return None if is_future(created_ms, now_ms) else created_ms
    if not (point_ms := backup.point_ms(now_ms)):
        return None
    return point_ms if backup.volume == volume.metadata.name else max(point_ms, known_ms(created_ms, now_ms))


def _limited(messages: Mapping[str, str]) -> dict[str, str]:
    keys = sorted(messages, key=lambda key: ("/" in key, key))  # messages about claims displace no others
    return {key: messages[key][:1_000] for key in keys[:_MESSAGES_MAX]}
