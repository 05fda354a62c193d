"""Replaces the running release on this machine with the installed one, while the cluster serves.

``upgrade`` decides what to do and whether it is safe. This module reads the state of the cluster and carries out the
steps.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

from controlplane.api.columns import node_status
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.formats.wording import some_of
from controlplane.base.processes.process import version
from controlplane.base.releases import has_holes
from controlplane.base.security.pki import write_private
from controlplane.diagnosis.maintenance import LOCK_TTL_S, MaintenanceKind
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.backups import refuse_plain_archive
from controlplane.qd.machine.maintenance_lock import MaintenanceError, MaintenanceLock
from controlplane.qd.machine.programs import command_of, is_installed_build, is_serving, try_programs
from controlplane.qd.machine.running import AGENT, COMMAND, MAKE_ROOM, REPLICA, processes_of
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.status import ClusterStatus, read_status
from controlplane.qd.machine.unit import renew as renew_unit
from controlplane.qd.machine.upgrade import (
    MachineState,
    UpgradePlan,
    UpgradeStep,
    describe_missing,
    plan,
    successor,
    to_do,
    too_old,
)
from controlplane.qd.old_access.decision import OldAccess, decide
from controlplane.qd.old_access.granting import write_grants
from controlplane.qd.old_access.grants import Grant
from controlplane.qd.old_access.review import review_snapshot
from controlplane.recovery.download import download_snapshot
from controlplane.transport.builds import build_at
from controlplane.transport.tls import Reloader

__all__ = ["UpgradeCaller", "upgrade_machine"]

#: Time between two status requests, each of which asks all replicas.
_POLL_S: Final = 1.0
#: How long to wait for temporary problems, such as an election, before an upgrade is refused.
_PATIENCE_S: Final = 15.0
#: This file is in the machine's folder from the start of the replacement of its processes until the machine is
#: complete again.
_PROGRESS: Final = "upgrade.json"
_PROGRESS_FORMAT: Final = 1
#: Number of snapshots from before upgrades that are kept in a machine's folder.
_SNAPSHOTS_KEPT: Final = 2
#: Only the running release can change the settings of a machine.
_ADD_RECIPIENTS: Final = (
    "install the running release again, and run `qd server --replica-arg=--archive-recipients=/PATH/TO/RECIPIENTS` on "
    "each machine with a replica, before you upgrade. Repeat all other --replica-arg options of the machine in that "
    "command, because 0.9.0 removes those that it is not given"
)


@dataclass(frozen=True, slots=True)
class UpgradeCaller:
    """The command that upgrades: its line, its time limit, how it prints progress and results, and its choice."""

    command: str
    timeout_s: float
    say: Callable[[str], None]
    show: Callable[[str], None]
    old_access: OldAccess | None = None


async def upgrade_machine(folder: Path, machine: MachineSettings, caller: UpgradeCaller, *, dry_run: bool) -> None:
    """Carry out the remaining steps, or only print them. Raises MaintenanceError, ConfigError and ApiError."""
    refuse_plain_archive(machine, _ADD_RECIPIENTS)
    with _alone(folder):
        if machine.replica:
            async with await _connect(folder, machine, caller) as admin:
                await _Run(folder, machine, admin, caller).replica_and_agent(dry_run=dry_run)
        else:
            await _agent_alone(folder, machine, caller, dry_run=dry_run)
        if not dry_run:
            renew_unit(folder, machine, caller.say)


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError("another `qd upgrade` runs on this machine") from None
        yield
    finally:
        os.close(handle)


@dataclass(frozen=True, slots=True)
class _Begun:
    """The state of the machine before its processes were replaced: the old build, and the uids of pods that were Ready.
    It is saved in a file."""

    build: str
    ready: tuple[str, ...]

    def save(self, path: Path) -> None:
        content = {"version": _PROGRESS_FORMAT, "from": self.build, "ready": self.ready}
        write_private(path, json.dumps(content).encode())

    @classmethod
    def load(cls, path: Path) -> _Begun | None:
        try:
            raw: dict[str, Any] = json.loads(path.read_bytes())
            return cls(str(raw["from"]), tuple(map(str, raw["ready"])))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError) as error:
            raise ConfigError(f"{path} is damaged: {error!r}; remove it") from error


async def _connect(folder: Path, machine: MachineSettings, caller: UpgradeCaller) -> ClusterAdmin:
    admin = pki_of(folder).admin
    if not os.access(admin.key, os.R_OK):
        raise ConfigError(
            f"cannot read {admin.key}, the administrator's key: run this as the user who runs `qd server`"
        )
    found = await _led(machine.replicas, tls := Reloader(admin))
    # This machine's replica will be unavailable for a moment, and it may not know all other replicas yet.
    return ClusterAdmin(
        [machine.client, *filter(None, (one.client_endpoint for one in found.replicas))], tls, caller.say
    )


async def _led(endpoints: list[str], tls: Reloader) -> ClusterStatus:
    """Wait until the cluster has a leader. Return the cluster's status."""
    clock = SystemClock()
    deadline_s = clock.monotonic() + _PATIENCE_S
    while (found := await read_status(endpoints, tls)).leader is None:
        if clock.monotonic() > deadline_s:
            reasons = "".join(f"\n! {one}" for one in found.findings if one.blocks_upgrade)
            raise MaintenanceError(f"the cluster has no leader, so nothing was changed{reasons or '; see `qd status`'}")
        await clock.sleep(_POLL_S)
    return found


@dataclass(slots=True)
class _Run:
    """One run of the command on a machine with a replica."""

    folder: Path
    machine: MachineSettings
    admin: ClusterAdmin
    caller: UpgradeCaller
    #: The build of this machine's replica when the plan was made.
    before: str = ""
    begun: _Begun | None = field(init=False)
    lock: MaintenanceLock = field(init=False)

    def __post_init__(self) -> None:
        self.begun = _Begun.load(self.folder / _PROGRESS)
        self.lock = self.admin.lock(MaintenanceKind.UPGRADE, self.caller.command, self.machine.name)

    async def replica_and_agent(self, *, dry_run: bool) -> None:
        """Carry out the remaining steps, or only print them."""
        name = self.machine.name
        if dry_run:
            decided = await self._plan()
            _tell(name, decided, self.caller.show)
            await self.lock.check_free()
            _refuse(name, decided)
            if UpgradeStep.TRY in decided.steps:
                await try_programs(self.folder, self.machine)
            await self._review(decided)
            return
        with suppress(StatusError):  # the plan checks this again, and waits for an election
            parts, _ = await self._look()
            if not any(part.name == name and part.replica == version() for part in parts):
                _refuse(name, UpgradePlan(refusals=tuple(too_old(parts))))
        async with self.lock:
            decided = await self._safe_plan()
            _refuse(name, decided)
            grants = await self._review(decided)
            for warning in decided.warnings:
                self.caller.say(f"! {warning}")
            for step in decided.steps:
                self.caller.say(f"{name}: {step.value}")
                try:
                    await self._do(step)
                    if step is UpgradeStep.SNAPSHOT:  # the snapshot is the way back from the grants, too
                        await self._grant(grants)
                except asyncio.CancelledError:
                    # The old replica may still look healthy and be about to stop. No other one may stop at that time.
                    self.lock.must_expire = step in (UpgradeStep.REPLACE, UpgradeStep.WAIT)
                    self.caller.say(_interrupted(name, replaced=self.lock.must_expire))
                    raise
            (self.folder / _PROGRESS).unlink(missing_ok=True)
            self._remove_old_snapshots()
        await self._tell_next(has_changed=bool(decided.steps) or self.begun is not None)

    # -- the state of the cluster ------------------------------------------------------------------------------------

    async def _look(self) -> tuple[list[MachineState], list[str]]:
        """Return the state of all machines, and the problems that make an upgrade unsafe. Raises StatusError if there
        is no quorum."""
        found = await read_status(self.admin.endpoints, self.admin.tls)
        learners = {member.name for member in await self.admin.members.members() if member.isLearner}
        # A kubelet reports the version of Kubernetes, so it would never count as upgraded.
        nodes = {node.metadata.name: node for node in (await self.admin.api.list(Node)).items if not has_kubelet(node)}
        replicas = {replica.name: replica for replica in found.replicas}
        parts = []
        for name in dict.fromkeys([*replicas, *nodes]):
            replica, node = replicas.get(name), nodes.get(name)
            parts.append(
                MachineState(
                    name,
                    replica=replica.version if replica else None,
                    agent=node.status.nodeInfo.kubeletVersion.removeprefix("v") if node else None,
                    serves=replica is None or replica.healthy,
                    ready=node is None or node_status(node) in ("Ready", "Ready,SchedulingDisabled"),
                    leads=name == found.leader,
                    votes=replica is not None and name not in learners,
                    applied=replica.applied_index if replica else 0,
                )
            )
        # The plan has its own rule for silent replicas.
        return parts, [str(one) for one in found.findings if one.blocks_upgrade and one.cause != "replica_down"]

    async def _plan(self) -> UpgradePlan:
        parts, problems = await self._look()
        self.before = next((part.replica or "" for part in parts if part.name == self.machine.name), "")
        return plan(self.machine.name, version(), parts, problems, await self._unready())

    async def _safe_plan(self) -> UpgradePlan:
        """Return the plan. If it contains refusals, wait some seconds for them to disappear."""
        deadline_s = self.admin.clock.monotonic() + _PATIENCE_S
        while True:
            late = self.admin.clock.monotonic() >= deadline_s
            try:
                decided = await self._plan()
                if late or not decided.refusals:
                    return decided
            except StatusError:  # for example, during an election
                if late:
                    raise
            await self.admin.clock.sleep(_POLL_S)

    async def _review(self, decided: UpgradePlan) -> list[Grant]:
        """List what relies on a hole of the old replica, and return the grants that the owner has chosen. Raises
        ConfigError if the owner has to decide first."""
        if UpgradeStep.REPLACE not in decided.steps:
            return []
        keys = self.machine.replica_flag("--encryption-provider-config")
        with tempfile.TemporaryDirectory(dir=self.folder) as scratch:
            snapshot = Path(scratch, "present.snapshot")
            await download_snapshot(self.admin.endpoints, self.admin.tls, snapshot)
            found = await asyncio.to_thread(
                review_snapshot,
                snapshot,
                pki_of(self.folder).users(),
                local_folder=None,
                encryption=self.folder / keys if keys else None,
                is_of_old_replicas=has_holes(self.before),
            )
        return decide(found, self.caller.old_access, self.caller.say, is_serving=True)

    async def _pods(self) -> list[Pod]:
        pods = (await self.admin.api.list(Pod, namespace="", field_selector=f"spec.nodeName={self.machine.name}")).items
        return [pod for pod in pods if not pod.metadata.HasField("deletionTimestamp")]

    async def _unready(self) -> list[str]:
        """Return the pods on this machine that were Ready before the processes were replaced, and are not Ready now."""
        if self.begun is None:
            return []
        return [
            f"{pod.metadata.namespace}/{pod.metadata.name}"
            for pod in await self._pods()
            if pod.metadata.uid in self.begun.ready and not pod_is_ready(pod) and not pod_is_finished(pod)
        ]

    # -- the steps ---------------------------------------------------------------------------------------------------

    async def _do(self, step: UpgradeStep) -> None:
        if step not in (UpgradeStep.REPLACE, UpgradeStep.WAIT):  # a cluster of one replica is away during the wait
            await self.lock.step(step.value, must_finish=False)
        match step:
            case UpgradeStep.TRY:
                command_of(self.folder)
                await try_programs(self.folder, self.machine)
            case UpgradeStep.SNAPSHOT:
                await self._save_snapshot()
            case UpgradeStep.HAND_OVER:
                await self._hand_over()
            case UpgradeStep.REPLACE:
                await self._replace()
            case UpgradeStep.WAIT:
                await self._wait()

    async def _grant(self, grants: list[Grant]) -> None:
        if await write_grants(self.admin.api, grants, self.caller.say):
            raise MaintenanceError(
                f'{self.machine.name} still runs its old release. Run the commands marked "not confirmed", and repeat '
                "`qd upgrade`"
            )

    async def _save_snapshot(self) -> None:
        path = self.folder / f"before-upgrade-of-{self.before}.qdsnap"
        revision, size = await download_snapshot(self.admin.endpoints, self.admin.tls, path)
        self.caller.say(f"  revision {revision}, {size} bytes: {path}")

    def _remove_old_snapshots(self) -> None:
        """Remove old snapshots, because each one is as large as the whole state."""
        saved = sorted(self.folder.glob("before-upgrade-of-*.qdsnap"), key=lambda path: path.stat().st_mtime_ns)
        for path in saved[:-_SNAPSHOTS_KEPT]:
            path.unlink()

    async def _hand_over(self) -> None:
        parts, _ = await self._look()
        chosen = successor(self.machine.name, version(), parts)
        if chosen is None:
            raise MaintenanceError(f"no other replica can lead, so nothing was changed on {self.machine.name}")
        ids = {member.name: member.ID for member in await self.admin.members.members()}
        await self.admin.members.move_leader(ids[chosen])
        self.caller.say(f"  {chosen} leads")

    async def _replace(self) -> None:
        # The snapshot may have taken minutes, and another replica may have failed since the first check.
        _refuse(self.machine.name, await self._safe_plan())
        self.begun = _Begun(self.before, tuple(pod.metadata.uid for pod in await self._pods() if pod_is_ready(pod)))
        self.begun.save(self.folder / _PROGRESS)
        await self.lock.step(UpgradeStep.REPLACE.value)
        os.kill(command_of(self.folder), MAKE_ROOM)

    async def _wait(self) -> None:
        """Wait until the machine is complete again."""
        deadline_s = self.admin.clock.monotonic() + self.caller.timeout_s
        lacks, told = "", ""
        while self.admin.clock.monotonic() < deadline_s:
            if processes_of(self.folder).pid(COMMAND) is None:
                self._give_up("`qd server` has ended; see its terminal, or: journalctl -u quarterdeck")
            try:
                parts, problems = await self._look()
                own = next((part for part in parts if part.name == self.machine.name), None)
                lacks = (
                    describe_missing(own, version(), problems, await self._unready())
                    if own
                    else "its replica does not answer"
                )
            except StatusError as error:
                lacks = f"there is no majority: {error.message}"
            if not lacks:
                return
            if lacks != told:
                self.caller.say(f"  {lacks}")
                told = lacks
            await self.admin.clock.sleep(_POLL_S)
        self._give_up(f"not done after {self.caller.timeout_s:g} s: {lacks}")

    def _give_up(self, why: str) -> NoReturn:
        name, old = self.machine.name, self.begun.build if self.begun else "the earlier release"
        log = processes_of(self.folder)
        raise MaintenanceError(
            f"{name} does not run {version()} correctly: {why}\nThe last lines of "
            f"{log.log_path(REPLICA)}:\n{log.log_tail(REPLICA, 5)}\nDo not upgrade other machines before this is "
            "fixed. Then start `qd server` here, if it has ended, and run `qd upgrade` again.\nTo go back: install "
            f"{old} here, and start `qd server` again. If it refuses files that {version()} has written: run `qd "
            f"member remove {name}` on another machine, move all but the folder node out of {self.folder} here, "
            "which keeps the volumes, and join again.\nOnly if the "
            f"earlier release refuses the data of every replica, restore {self.folder}/before-upgrade-of-*.qdsnap, "
            "which lacks all later writes"
        )

    async def _tell_next(self, *, has_changed: bool) -> None:
        parts, _ = await self._look()
        left = to_do(version(), parts)
        self.caller.show(f"{self.machine.name} runs {version()}" if has_changed else _runs_already(self.machine.name))
        if left:
            leads = next((part.name for part in parts if part.leads), "")
            names = [f"{name} (the leader)" if name == leads else name for name in left]
            self.caller.show(f"next: {some_of(names, 10, ', then ')}")
        else:
            self.caller.show("every machine is upgraded" if has_changed else "every machine runs this release")


def _runs_already(name: str) -> str:
    return (
        f"{name} runs {version()}: nothing to do, because the installed code already runs. If you expected another "
        f"release, install it first: {sys.executable} -m pip install --upgrade …"
    )


def _tell(name: str, decided: UpgradePlan, show: Callable[[str], None]) -> None:
    if not decided.steps and not decided.refusals:
        show(_runs_already(name))
    for number, step in enumerate(decided.steps, 1):
        show(f"{number}. {step.value}")
    for warning in decided.warnings:
        show(f"! {warning}")


def _refuse(name: str, decided: UpgradePlan) -> None:
    if decided.refusals:
        reasons = "\n".join(f"! {reason}" for reason in decided.refusals)
        raise MaintenanceError(f"it is not safe to upgrade {name} now, so nothing was changed:\n{reasons}")


def _interrupted(name: str, *, replaced: bool) -> str:
    if replaced:
        return (
            f"{name} continues the upgrade without this command; run `qd upgrade` again to check the result. Other "
            f"machines must wait {LOCK_TTL_S} s"
        )
    return f"{name} still runs its old release"


# -- a machine without a replica -------------------------------------------------------------------------------------


async def _agent_alone(folder: Path, machine: MachineSettings, caller: UpgradeCaller, *, dry_run: bool) -> None:
    """Upgrade a machine without a replica. Its certificate belongs to a node, which cannot take the upgrade lock. The
    lock is not needed, because neither the quorum nor the pods depend on the agent."""
    build = version()
    if await _agent_runs(machine) == build:
        caller.show(_runs_already(machine.name))
        return
    replicas = [_http_of(endpoint) for endpoint in machine.endpoints]
    runs = await asyncio.gather(*map(build_at, replicas))
    if old := [
        f"{at} ({one or 'no answer'})" for at, one in zip(replicas, runs, strict=True) if not is_installed_build(one)
    ]:
        raise MaintenanceError(
            f"control-plane machines must be upgraded first, and some do not run {build} yet: {', '.join(old)}"
        )
    if dry_run:
        caller.show("1. replace the old agent with the new one; the pods continue to run")
        return
    pid = command_of(folder)
    await try_programs(folder, machine)
    os.kill(pid, MAKE_ROOM)
    clock = SystemClock()
    deadline_s = clock.monotonic() + caller.timeout_s
    while await _agent_runs(machine) != build:
        if processes_of(folder).pid(COMMAND) is None or clock.monotonic() > deadline_s:
            log = processes_of(folder)
            raise MaintenanceError(
                f"{machine.name} does not run {build} correctly. The last lines of "
                f"{log.log_path(AGENT)}:\n{log.log_tail(AGENT)}\nTo go back: install the earlier release, and start "
                "`qd server` again; the pods continue to run"
            )
        await clock.sleep(_POLL_S)
    caller.show(f"{machine.name} runs {build}")


async def _agent_runs(machine: MachineSettings) -> str:
    """Return the build of the machine's agent, if the agent has a session with a replica."""
    return await build_at(machine.agent_http) if await is_serving(machine) else ""


def _http_of(client: str) -> str:
    """Return the address of a replica's HTTP port. A machine's ports are consecutive."""
    host, _, port = client.rpartition(":")
    return f"{host}:{int(port) + 1}"
