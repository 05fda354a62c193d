"""Decides when agents back up volumes, read them back for the trial, and delete old backups.

The key ``plan`` makes all decisions. A key ``node|NAME`` exchanges jobs and results with one agent.

restic deletes data only while no other program uses the repository, and a check must not see it change. So the
controller starts such a job only when no other job runs, and cancels it when a user waits for other work.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.restic import INSTALL_HINT, repository_in
from controlplane.client.backup_objects import claim_place, read_settings, write_status
from controlplane.client.interface import ApiError
from controlplane.controllers.backups.agents import AgentJob, AgentJobs
from controlplane.controllers.backups.backups_decide import expired, groups
from controlplane.controllers.backups.inventory import VolumeInventory, saved_volume
from controlplane.controllers.backups.restores import ORDER_JOB, VolumeRestores
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.storage.volumes import NodeCalls
from controlplane.kube.backups import (
    DIRECTORY_MISSING,
    NAME,
    NAMESPACE,
    RESTORE,
    RESTORED,
    SUSPENDED,
    BackupPlan,
    BackupReport,
    BackupSettings,
    BackupStatus,
    RestoreTrial,
    VolumeBackup,
    claim_of,
    handle_of,
    is_trial_due,
    node_of,
    order_of,
    wants_failover,
)
from controlplane.kube.objects import pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolume
from controlplane.pb.quarterdeck.v1.backup_pb2 import ForgetBackups, ReadBackups, ResticRepository, VolumeJob

__all__ = ["BackupController"]

log = logging.getLogger("quarterdeck.backup")

_PLAN: Final = "plan"
_NODE: Final = "node|"
#: The time between two decisions while there is work, and while there is none.
_BUSY_S: Final = 0.5
_IDLE_S: Final = 2.0
#: The time between two requests to an agent with jobs, which delays its answers, and to an agent without.
_AGAIN_S: Final = 0.01
_AGENT_IDLE_S: Final = 10.0
#: Users may change the Secret and delete VolumeBackups, so both are read again after this time.
_RELOAD_S: Final = 300.0
_RETRY_S: Final = 120.0
_SAVES_AT_ONCE: Final = 6
_FORGET_S_MIN: Final = 30.0
_PRUNE_S: Final = 6 * 3_600.0
_FORGOTTEN_MAX: Final = 1_000
#: The report has at most this many messages of each kind.
_MESSAGES_MAX: Final = 100
_CLEANUP: Final = "old backups"


@dataclass(slots=True)
class _Term:
    """The state of the backup controller during one term.

    Attributes:
        request: the request of ``qd backup now`` that is being carried out, or was last.
        requested: the volumes that the request still waits for.
        failures: why the last backup of a volume has failed, by claim.
        retry_at_s: the earliest time for the next scheduled backup after a failure, by volume.
        saving: the volumes of each job that saves, as they were at its start.
        forgetting: the backups that the running job deletes.
        abandoned: the snapshots that failed backups have left.
        trial: the last trial, which the cache may not show yet.
        fenced: the handles of the volumes that can fail over, for each node that has volumes.
        seen: the handle of each volume when its agent was last asked for its directories.
    """

    agents: AgentJobs
    restores: VolumeRestores
    plan: BackupPlan | None = None
    settings: BackupSettings = field(default_factory=BackupSettings)
    loaded_s: float = 0.0
    request: int = 0
    requested: set[str] = field(default_factory=set)
    failures: dict[str, str] = field(default_factory=dict)
    retry_at_s: dict[str, float] = field(default_factory=dict)
    saving: dict[str, list[PersistentVolume]] = field(default_factory=dict)
    forgetting: list[VolumeBackup] = field(default_factory=list)
    abandoned: set[str] = field(default_factory=set)
    forgotten_s: float = 0.0
    pruned_s: float | None = None
    trial: RestoreTrial = field(default_factory=RestoreTrial)
    trial_request: int = 0
    fenced: dict[str, list[str]] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)


class BackupController(Controller):
    """Back up, restore and move persistent volumes. It does nothing until ``qd backup enable`` has run."""

    name = "backup"
    workers = 10  # a request to an agent with jobs waits for their end

    def __init__(self, env: Environment, agents: NodeCalls, cluster_id: Callable[[], str]) -> None:
        super().__init__(env)
        self._calls = agents
        self._cluster_id = cluster_id
        self._inventory = VolumeInventory(env, self._storage_changed)
        self._config_maps = env.caches.of(ConfigMap)
        self._config_maps.on_change(lambda _, new: self.enqueue(_PLAN) if new and new.metadata.name == NAME else None)
        self.on_lead()

    def on_lead(self) -> None:
        agents = AgentJobs(self._calls, self._cluster_id, self.env.clock, lambda node: self.enqueue(_NODE + node))
        self._term = _Term(agents, VolumeRestores(self.env, self._inventory, agents))

    def keys(self) -> Iterable[str]:
        return [_PLAN] if self._status() is not None else []

    def _status(self) -> BackupStatus | None:
        found = self._config_maps.get(NAME, NAMESPACE)
        return None if found is None else BackupStatus.of(found.data)

    def _storage_changed(self, changed: Any) -> None:
        if isinstance(changed, PersistentVolume) and not {RESTORE, RESTORED}.isdisjoint(changed.metadata.annotations):
            self.enqueue(_PLAN)

    async def reconcile(self, key: str) -> float | None:
        if key != _PLAN:
            return await self._exchange(key.removeprefix(_NODE))
        if (status := self._status()) is None:
            self.on_lead()
            return None
        await self._load(status)
        term, volumes = self._term, self._inventory.volumes()
        term.agents.give_up_silent()
        await term.restores.advance(volumes)
        await self._collect()
        if term.settings.is_active_in(self._cluster_id()):
            await term.restores.fail_over(volumes)
            self._start_work(status, volumes)
        self._follow_nodes(volumes)
        if (report := self._report(status, volumes)) != status.volumes:
            await write_status(self.env.client, "volumes", report)
        return _BUSY_S if term.agents.jobs or term.restores.progress else _IDLE_S

    async def _load(self, status: BackupStatus) -> None:
        term, now_s = self._term, self.env.clock.monotonic()
        if term.plan == status.plan and now_s - term.loaded_s < _RELOAD_S:
            return
        settings = await read_settings(self.env.client) or BackupSettings(enabled=False)
        if settings.enabled and not settings.cluster_id:
            await claim_place(self.env.client, self._cluster_id())
        await self._inventory.load(settings.place_id)
        if term.plan is None:
            term.request, term.trial, term.forgotten_s = status.volumes.request, status.volumes_trial, now_s
        if term.plan != status.plan:
            term.retry_at_s.clear()
            term.failures.clear()
            for job in [job for key, job in term.agents.jobs.items() if not key.startswith(ORDER_JOB)]:
                term.agents.drop(job)  # it may write to another place
            term.saving.clear()
        term.plan, term.settings, term.loaded_s = status.plan, settings, now_s

    # -- agents ------------------------------------------------------------------------------------------------------

    def _follow_nodes(self, volumes: Mapping[str, PersistentVolume]) -> None:
        """Tell the agents about new volumes, and about the volumes that can fail over."""
        term = self._term
        fenced: dict[str, list[str]] = {node: [] for node in map(node_of, volumes.values()) if node}
        for volume in volumes.values():
            claim, node = self._inventory.claim(volume), node_of(volume)
            if node and claim is not None and wants_failover(claim):
                fenced[node].append(handle_of(volume))
        for node in {*fenced, *term.fenced}:
            if fenced.get(node) != term.fenced.get(node):
                self.enqueue(_NODE + node)
        term.fenced = fenced

    async def _exchange(self, name: str) -> float | None:
        term, node = self._term, self._inventory.nodes.get(name)
        has_jobs = any(job.node == name for job in term.agents.jobs.values())
        idle_s = _AGENT_IDLE_S if name in term.fenced else None
        if node is None or not self._inventory.is_ready(name):
            term.agents.handles.pop(name, None)
            return _IDLE_S if has_jobs else idle_s
        # The answer can tell only about directories that the volumes named before the request.
        volumes = self._inventory.volumes().items()
        seen = {key: handle_of(one) for key, one in volumes if node_of(one) == name and order_of(one) is None}
        try:
            await term.agents.exchange(node, self._repository(), term.fenced.get(name, ()))
        except (ApiError, ConfigError) as error:
            log.debug("event=volume_jobs_not_sent node=%s reason=%r", name, str(error))
            has_ended = False
        else:
            term.seen |= seen
            has_ended = any(job.node == name and job.status.done for job in term.agents.jobs.values())
        if has_ended:
            self.enqueue(_PLAN)
        if not has_jobs:
            return idle_s
        return _BUSY_S if has_ended or name not in term.agents.handles else _AGAIN_S

    def _repository(self) -> ResticRepository:
        settings = self._term.settings
        location, environment = repository_in(settings.place, settings.environment)
        return ResticRepository(
            location=location, password=settings.node_password, key_hint=settings.node_key_id, environment=environment
        )

    # -- starting jobs -----------------------------------------------------------------------------------------------

    def _protected(self, volumes: Mapping[str, PersistentVolume]) -> dict[str, PersistentVolume]:
        """The volumes that get backups."""
        inventory = self._inventory
        wanted = ((name, one) for name, one in volumes.items() if inventory.claim(one) is not None)
        return {name: one for name, one in wanted if order_of(one) is None and not inventory.has_opted_out(one)}

    def _obstacle(self, volume: PersistentVolume) -> str:
        """Why a volume cannot be backed up now, or an empty string."""
        term, node, handle = self._term, node_of(volume), handle_of(volume)
        if not term.settings.node_key_id:
            return f"{INSTALL_HINT}; then run `qd backup enable` again"
        if not self._inventory.is_ready(node):
            return f"its node {node} is not ready; if it is lost for good, run `qd backup move {node}`"
        if term.seen.get(volume.metadata.name) == handle and handle not in term.agents.handles.get(node, (handle,)):
            return f"{DIRECTORY_MISSING} on {node}; to restore it, run `qd backup move {node}`"
        return ""

    def _start_work(self, status: BackupStatus, volumes: Mapping[str, PersistentVolume]) -> None:
        term, protected = self._term, self._protected(volumes)
        agents, now_ms = term.agents, self.env.clock.wall_ms()
        if status.requests.volumes != term.request:
            term.request, term.requested = status.requests.volumes, set(protected)
        possible = {name: volume for name, volume in protected.items() if not self._obstacle(volume)}
        term.requested &= possible.keys()
        is_restoring = any(key.startswith(ORDER_JOB) for key in agents.jobs)
        for job in agents.of_kind("forget") + agents.of_kind("read"):
            if not (term.requested or (is_restoring and job.kind == "forget")):
                return
            agents.drop(job)
        is_trial_next = is_trial_due(term.settings, term.trial, status.requests, now_ms)
        # Scheduled backups must not delay other work for ever, so they wait when it is due.
        self._start_saves(possible, scheduled=not (is_trial_next or (agents.jobs and self._is_cleanup_late())))
        if not agents.of_kind("save") and is_trial_next:
            self._start_trial(status, protected)
        elif not agents.jobs:
            self._start_cleanup(volumes)

    def _start_saves(self, volumes: Mapping[str, PersistentVolume], *, scheduled: bool) -> None:
        term, inventory, clock = self._term, self._inventory, self.env.clock

        def saved_ms(name: str) -> int:
            backup = inventory.current(volumes[name])
            return backup.time_ms if backup is not None and backup.handle == handle_of(volumes[name]) else 0

        def is_due(name: str) -> bool:
            is_old = scheduled and clock.wall_ms() - saved_ms(name) >= 1000 * term.settings.every_s
            may_retry = clock.monotonic() >= term.retry_at_s.get(name, 0)
            return name in term.requested or (may_retry and (is_old or not saved_ms(name)))

        if not any(map(is_due, volumes)):
            return
        users = {
            name: [(node_of(one), pod.metadata.uid) for pod in inventory.pods(one) if not pod_is_finished(pod)]
            for name, one in volumes.items()
        }
        for names in sorted(
            groups(users), key=lambda group: (term.requested.isdisjoint(group), min(map(saved_ms, group)))
        ):
            group, running = [volumes[name] for name in names], term.agents.of_kind("save")
            node = node_of(group[0])
            if any(map(is_due, names)) and len(running) < _SAVES_AT_ONCE and all(job.node != node for job in running):
                prefix = "requested" if not term.requested.isdisjoint(names) else "scheduled"
                job_id = f"{prefix}-{term.request}-{self.env.rand.token(4).hex()}"
                term.saving[job_id] = group
                term.agents.start(node, inventory.save_job(job_id, group, [handle_of(one) for one in group]), names)

    def _some_agent(self) -> str:
        """A node for work on the whole repository. A node that has made a backup has restic and reaches the place."""
        ready = {node.metadata.name for node in self._inventory.agents()}
        backups = (one for one in self._inventory.backups.values() if one.node in ready)
        newest = max(backups, key=lambda one: one.time_ms, default=None)
        return newest.node if newest is not None else min(ready, default="")

    def _start_trial(self, status: BackupStatus, protected: Mapping[str, PersistentVolume]) -> None:
        backups = [one for one in map(self._inventory.current, protected.values()) if one is not None]
        message = VolumeJob(id=self.env.rand.token(8).hex(), read=ReadBackups(volumes=map(saved_volume, backups)))
        node = self._some_agent()
        self._term.trial_request = status.requests.trial
        result = self._term.agents.start(node, message).status
        if missing := [claim_of(one) for one in protected.values() if self._inventory.current(one) is None]:
            result.done, result.error = True, f"{', '.join(missing[:5])} has no backup"
        elif not self._inventory.backups:
            result.done, result.progress = True, "there are no volumes"
        elif not node:
            result.done, result.error = True, "no node is ready"

    def _is_cleanup_late(self) -> bool:
        term = self._term
        return self.env.clock.monotonic() - term.forgotten_s >= 4 * max(_FORGET_S_MIN, term.settings.every_s)

    def _start_cleanup(self, volumes: Mapping[str, PersistentVolume]) -> None:
        term, inventory, now_s = self._term, self._inventory, self.env.clock.monotonic()
        if now_s - term.forgotten_s < max(_FORGET_S_MIN, term.settings.every_s):
            return
        term.forgotten_s = now_s
        if term.trial.ended_ms and not term.trial.passed:
            return  # the old backups may be the only good ones
        needed = {one.name for one in map(inventory.current, volumes.values()) if one is not None}
        old = expired(inventory.backups.values(), term.settings, volumes, needed, self.env.clock.wall_ms())
        term.forgetting = old[:_FORGOTTEN_MAX]
        gone = {one.name for one in term.forgetting}
        kept = {one.snapshot for name, one in inventory.backups.items() if name not in gone}
        drafts = islice((one.draft for one in inventory.backups.values() if one.draft), _FORGOTTEN_MAX)
        snapshots = sorted(
            {*drafts, *islice(term.abandoned, _FORGOTTEN_MAX), *(one.snapshot for one in term.forgetting)} - kept
        )
        if (snapshots or gone) and (node := self._some_agent()):
            prune = term.pruned_s is None or now_s - term.pruned_s >= _PRUNE_S
            message = VolumeJob(id=self.env.rand.token(8).hex(), forget=ForgetBackups(snapshots=snapshots, prune=prune))
            term.agents.start(node, message).status.done = not snapshots

    # -- results -----------------------------------------------------------------------------------------------------

    async def _collect(self) -> None:
        term = self._term
        for key, job in list(term.agents.jobs.items()):
            if not job.status.done or key.startswith(ORDER_JOB):
                continue
            if job.kind == "save":
                await self._saved(job)
            elif job.kind == "forget":
                await self._forgotten(job)
            else:
                clock, status = self.env.clock, job.status
                took_ms = round(1000 * (clock.monotonic() - job.began_s))
                result = status.error or status.progress
                term.trial = RestoreTrial(clock.wall_ms(), took_ms, not status.error, result, term.trial_request)
                await write_status(self.env.client, "volumes-trial", term.trial)
            term.agents.drop(job)

    async def _saved(self, job: AgentJob) -> None:
        term, error = self._term, job.status.error
        volumes = term.saving[job.message.id]
        if error:
            term.abandoned.update(one.snapshot for one in job.status.saved.volumes)
        else:
            await self._inventory.record(volumes, job.node, job.status.saved)
        for volume in volumes:
            term.failures.pop(claim_of(volume), None)
            term.retry_at_s.pop(volume.metadata.name, None)
            if error:
                term.failures[claim_of(volume)] = f"the backup on {job.node} failed: {error}"
                term.retry_at_s[volume.metadata.name] = self.env.clock.monotonic() + min(
                    _RETRY_S, term.settings.every_s
                )
                self.env.events.event(self._inventory.claim(volume) or volume, "Warning", "BackupFailed", error)
        if job.message.id.startswith(f"requested-{term.request}-"):  # an earlier job may lack the latest writes
            term.requested -= set(job.volumes)
        del term.saving[job.message.id]

    async def _forgotten(self, job: AgentJob) -> None:
        term, inventory = self._term, self._inventory
        term.failures.pop(_CLEANUP, None)
        if job.status.error:
            term.failures[_CLEANUP] = f"cannot be deleted: {job.status.error}"
            return
        if job.message.forget.prune:
            term.pruned_s = self.env.clock.monotonic()
        for backup in term.forgetting:
            await inventory.remove(backup)
        forgotten = set(job.message.forget.snapshots)
        term.abandoned -= forgotten
        for backup in [one for one in inventory.backups.values() if one.draft in forgotten]:
            await inventory.clear_draft(backup)

    def _report(self, status: BackupStatus, volumes: Mapping[str, PersistentVolume]) -> BackupReport:
        term, inventory, protected = self._term, self._inventory, self._protected(volumes)
        claims = {_CLEANUP, *map(claim_of, protected.values())}
        failures = {claim: why for claim, why in term.failures.items() if claim in claims}
        if term.settings.enabled:
            failures |= {claim_of(one): why for one in protected.values() if (why := self._obstacle(one))}
        if term.settings.enabled and not term.settings.is_active_in(self._cluster_id()):
            why = "the cluster was restored, and makes no backups until you run `qd backup enable` again"
            failures[SUSPENDED] = why
        progress = {
            claim_of(volume): term.agents.jobs[key].status.progress
            for key, group in term.saving.items()
            for volume in group
        }
        for job in term.agents.of_kind("read"):
            progress["trial"] = job.status.progress
        notes = {claim_of(one): "has opted out of backups" for one in volumes.values() if inventory.has_opted_out(one)}
        notes |= dict.fromkeys(inventory.foreign_claims(), "is not backed up: agents do not manage its volume")
        for node, handles in term.agents.handles.items() if not term.restores.progress else ():
            if unused := sorted(set(handles) - set(map(handle_of, volumes.values()))):
                notes[f"node {node}"] = (
                    f"has directories that no volume uses, in its folder volumes: {' '.join(unused[:5])}"
                )
        backups = {name: inventory.current(volume) for name, volume in protected.items()}
        made = [one for one in backups.values() if one is not None]
        created_ms = {name: 1000 * volume.metadata.creationTimestamp.seconds for name, volume in protected.items()}
        since = (max(backup.time_ms if backup else 0, created_ms[name]) for name, backup in backups.items())
        return BackupReport(
            point_ms=min((one.time_ms for one in made), default=0),
            waiting_since_ms=min(since, default=0),
            pause_ms=max((one.pause_ms for one in made), default=0),
            request=status.volumes.request if term.requested else term.request,
            progress=_limited(progress | term.restores.progress),
            failures=_limited(failures | term.restores.failures),
            notes=_limited(notes),
        )


def _limited(messages: Mapping[str, str]) -> dict[str, str]:
    return {key: messages[key][:1_000] for key in sorted(messages)[:_MESSAGES_MAX]}
