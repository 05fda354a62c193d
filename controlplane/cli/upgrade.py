"""``qd upgrade`` replaces the running release on this machine with the installed one, while the cluster serves.

``controlplane.machine.upgrade`` decides what to do and whether it is safe. This module reads the state of the cluster
and carries out the steps.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

import aiohttp
import click
import psutil

from controlplane.api.columns import node_status
from controlplane.base.cancellation import keep_cancellation
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.pki import write_private
from controlplane.base.process import version
from controlplane.base.rand import SystemRand
from controlplane.cli.common import EXIT_REFUSED, CliSettings, coroutine, err, fail, settings_of
from controlplane.cli.get import list_all
from controlplane.cli.options import Seconds
from controlplane.cli.snapshot.save import save_snapshot
from controlplane.cli.status import ClusterStatus, gather
from controlplane.client import EtcdClient, GrpcClient
from controlplane.client.members_client import MembersClient
from controlplane.kube.kinds import info_of
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.local.procfs import catches
from controlplane.local.programs import environment
from controlplane.machine.running import AGENT, COMMAND, MAKE_ROOM, REPLICA, processes_of
from controlplane.machine.settings import MachineSettings, default_folder, pki_of
from controlplane.machine.unit import renew as renew_unit
from controlplane.machine.upgrade import (
    MachineState,
    UpgradePlan,
    UpgradeStep,
    describe_missing,
    plan,
    successor,
    to_do,
)
from controlplane.machine.upgrade_lock import TTL_S, UpgradeLock
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["upgrade"]

#: Time between two status requests, each of which asks all replicas.
_POLL_S: Final = 1.0
#: How long to wait for temporary problems, such as an election, before an upgrade is refused.
_PATIENCE_S: Final = 15.0
_TRY_S: Final = 60.0
_ASK_S: Final = 2.0
#: This file is in the machine's folder from the start of the replacement of its processes until the machine is
#: complete again.
_PROGRESS: Final = "upgrade.json"
_PROGRESS_FORMAT: Final = 1
#: Number of snapshots from before upgrades that are kept in a machine's folder.
_SNAPSHOTS_KEPT: Final = 2


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the steps and whether the upgrade is safe; change nothing.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=600.0,
    show_default="10m",
    help="How long to wait until the new release serves.",
)
@click.pass_context
@coroutine
async def upgrade(context: click.Context, dry_run: bool, timeout_s: float) -> None:
    """Upgrade this machine to the installed release.

    Install the new package, then run this command. It names the next machine, where you do the same. One machine is
    upgraded at a time, and only while every replica is healthy. Clients are served and pods run all the time. If the
    command is interrupted, run it again.
    """
    folder = settings_of(context).folder or default_folder()
    machine = MachineSettings.load(folder)
    if machine is None:
        raise ConfigError(
            f"{folder} contains no machine of `qd server` or `qd join`; if the machine is in another folder, run: "
            "qd --folder DIR upgrade"
        )
    with _alone(folder):
        if machine.replica:
            async with _connected(folder, machine, timeout_s) as run:
                await run.replica_and_agent(dry_run=dry_run)
        else:
            await _agent_alone(folder, machine, timeout_s, dry_run=dry_run)
        if not dry_run:
            renew_unit(folder, machine, err.print)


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


@asynccontextmanager
async def _connected(folder: Path, machine: MachineSettings, timeout_s: float) -> AsyncIterator[_Run]:
    admin = pki_of(folder).admin
    if not os.access(admin.key, os.R_OK):
        raise ConfigError(
            f"cannot read {admin.key}, the administrator's key: run this as the user who runs `qd server`"
        )
    settings = CliSettings(endpoints=tuple(machine.replicas), tls=admin)
    found = await _led(settings)
    # This machine's replica will be unavailable for a moment, and it may not know all other replicas yet.
    others = [one.client_endpoint for one in found.replicas]
    endpoints = tuple(dict.fromkeys([machine.client, *others]))
    settings = CliSettings(endpoints=endpoints, tls=admin)
    credentials = settings.credentials()
    etcd = EtcdClient(endpoints, credentials=credentials)
    api = GrpcClient(endpoints, credentials=credentials)
    members = MembersClient(endpoints, credentials=credentials)
    clock = SystemClock()
    turn = UpgradeLock(etcd, machine.name, clock=clock, rand=SystemRand())
    try:
        yield _Run(folder, machine, settings, api, members, turn, timeout_s, clock)
    finally:
        for client in (etcd, api, members):
            await client.close()


async def _led(settings: CliSettings) -> ClusterStatus:
    """Wait until the cluster has a leader. Return the cluster's status."""
    clock = SystemClock()
    deadline_s = clock.monotonic() + _PATIENCE_S
    while (found := await gather(settings)).leader is None:
        if clock.monotonic() > deadline_s:
            reasons = "".join(f"\n! {one}" for one in found.findings if one.blocks_upgrade)
            fail(f"the cluster has no leader, so nothing was changed{reasons or '; see `qd status`'}")
        await clock.sleep(_POLL_S)
    return found


@dataclass(slots=True)
class _Run:
    """One run of the command on a machine with a replica."""

    folder: Path
    machine: MachineSettings
    settings: CliSettings
    api: GrpcClient
    members: MembersClient
    turn: UpgradeLock
    timeout_s: float
    clock: Clock
    #: The build of this machine's replica when the plan was made.
    before: str = ""
    begun: _Begun | None = field(init=False)

    def __post_init__(self) -> None:
        self.begun = _Begun.load(self.folder / _PROGRESS)

    async def replica_and_agent(self, *, dry_run: bool) -> None:
        """Carry out the remaining steps, or only print them."""
        name = self.machine.name
        if dry_run:
            decided = await self._plan()
            _tell(name, decided)
            if (holder := await self.turn.holder()) not in (None, name):
                decided = UpgradePlan(refusals=(*decided.refusals, _not_our_turn(str(holder))))
            _refuse(name, decided)
            return
        if holder := await self.turn.take():
            fail(f"{_not_our_turn(holder)}; nothing was changed on {name}")
        keeping = asyncio.create_task(self.turn.keep())
        done: UpgradeStep | None = None
        in_between = False
        try:
            decided = await self._safe_plan()
            _refuse(name, decided)
            for warning in decided.warnings:
                err.print(f"! {warning}")
            for step in decided.steps:
                done = step
                err.print(f"{name}: {step.value}")
                await self._do(step)
            (self.folder / _PROGRESS).unlink(missing_ok=True)
            self._remove_old_snapshots()
            await self._tell_next(has_changed=bool(decided.steps) or self.begun is not None)
        except asyncio.CancelledError:
            in_between = done in (UpgradeStep.REPLACE, UpgradeStep.WAIT)
            err.print(_interrupted(name, replaced=in_between))
            raise
        finally:
            keeping.cancel()
            # If the command was interrupted during the replacement, keep the lock. The old replica may still look
            # healthy and be about to stop. The next machine's replica must not stop at the same time.
            with keep_cancellation():
                if not in_between:
                    await self._give_back()

    async def _give_back(self) -> None:
        try:
            await self.turn.give_back()
        except StatusError:
            err.print(
                f"the upgrade of {self.machine.name} is done, but the cluster could not be told: other "
                f"machines must wait {TTL_S} s"
            )

    # -- the state of the cluster ------------------------------------------------------------------------------------

    async def _look(self) -> tuple[list[MachineState], list[str]]:
        """Return the state of all machines, and the problems that make an upgrade unsafe. Raises StatusError if there
        is no quorum."""
        found = await gather(self.settings)
        learners = {member.name for member in await self.members.members() if member.isLearner}
        # A kubelet reports the version of Kubernetes, so it would never count as upgraded.
        nodes = {node.metadata.name: node for node in (await self.api.list(Node)).items if not has_kubelet(node)}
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
        deadline_s = self.clock.monotonic() + _PATIENCE_S
        while True:
            late = self.clock.monotonic() >= deadline_s
            try:
                decided = await self._plan()
                if late or not decided.refusals:
                    return decided
            except StatusError:  # for example, during an election
                if late:
                    raise
            await self.clock.sleep(_POLL_S)

    async def _pods(self) -> list[Pod]:
        pods, _ = await list_all(self.api, info_of(Pod), "", field_selector=f"spec.nodeName={self.machine.name}")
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
        match step:
            case UpgradeStep.TRY:
                _command_of(self.folder)
                await _try_programs(self.folder, self.machine)
            case UpgradeStep.SNAPSHOT:
                await self._save_snapshot()
            case UpgradeStep.HAND_OVER:
                await self._hand_over()
            case UpgradeStep.REPLACE:
                await self._replace()
            case UpgradeStep.WAIT:
                await self._wait()

    async def _save_snapshot(self) -> None:
        path = self.folder / f"before-upgrade-of-{self.before}.qdsnap"
        revision, size = await save_snapshot(self.settings, path)
        err.print(f"  revision {revision}, {size} bytes: {path}")

    def _remove_old_snapshots(self) -> None:
        """Remove old snapshots, because each one is as large as the whole state."""
        saved = sorted(self.folder.glob("before-upgrade-of-*.qdsnap"), key=lambda path: path.stat().st_mtime_ns)
        for path in saved[:-_SNAPSHOTS_KEPT]:
            path.unlink()

    async def _hand_over(self) -> None:
        parts, _ = await self._look()
        chosen = successor(self.machine.name, version(), parts)
        if chosen is None:
            fail(f"no other replica can lead, so nothing was changed on {self.machine.name}")
        ids = {member.name: member.ID for member in await self.members.members()}
        await self.members.move_leader(ids[chosen])
        err.print(f"  {chosen} leads")

    async def _replace(self) -> None:
        # The snapshot may have taken minutes, and another replica may have failed since the first check.
        _refuse(self.machine.name, await self._safe_plan())
        self.begun = _Begun(self.before, tuple(pod.metadata.uid for pod in await self._pods() if pod_is_ready(pod)))
        self.begun.save(self.folder / _PROGRESS)
        if (holder := await self.turn.holder()) != self.machine.name:
            fail(f"this command was suspended and lost the upgrade lock to {holder or 'nobody'}: run it again")
        os.kill(_command_of(self.folder), MAKE_ROOM)

    async def _wait(self) -> None:
        """Wait until the machine is complete again."""
        deadline_s = self.clock.monotonic() + self.timeout_s
        lacks, told = "", ""
        while self.clock.monotonic() < deadline_s:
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
                err.print(f"  {lacks}")
                told = lacks
            await self.clock.sleep(_POLL_S)
        self._give_up(f"not done after {self.timeout_s:g} s: {lacks}")

    def _give_up(self, why: str) -> NoReturn:
        name, old = self.machine.name, self.begun.build if self.begun else "the earlier release"
        log = processes_of(self.folder)
        fail(
            f"{name} does not run {version()} correctly: {why}\nThe last lines of "
            f"{log.log_path(REPLICA)}:\n{log.log_tail(REPLICA, 5)}\nDo not upgrade other machines before this is "
            "fixed. Then start `qd server` here, if it has ended, and run `qd upgrade` again.\nTo go back: install "
            f"{old} here, and start `qd server` again. If it refuses files that {version()} has written: run `qd "
            f"member remove {name}` on another machine, remove {self.folder} here, and join again.\nOnly if the "
            f"earlier release refuses the data of every replica, restore {self.folder}/before-upgrade-of-*.qdsnap, "
            "which lacks all later writes"
        )

    async def _tell_next(self, *, has_changed: bool) -> None:
        parts, _ = await self._look()
        left = to_do(version(), parts)
        click.echo(f"{self.machine.name} runs {version()}" if has_changed else _runs_already(self.machine.name))
        if left:
            leads = next((part.name for part in parts if part.leads), "")
            names = [f"{name} (the leader)" if name == leads else name for name in left[:10]]
            click.echo(f"next: {', then '.join(names)}{' and others' if len(left) > 10 else ''}")
        else:
            click.echo("every machine is upgraded" if has_changed else "every machine runs this release")


def _runs_already(name: str) -> str:
    return (
        f"{name} runs {version()}: nothing to do, because the installed code already runs. If you expected another "
        f"release, install it first: {sys.executable} -m pip install --upgrade …"
    )


def _tell(name: str, decided: UpgradePlan) -> None:
    if not decided.steps and not decided.refusals:
        click.echo(_runs_already(name))
    for number, step in enumerate(decided.steps, 1):
        click.echo(f"{number}. {step.value}")
    for warning in decided.warnings:
        click.echo(f"! {warning}")


def _refuse(name: str, decided: UpgradePlan) -> None:
    if decided.refusals:
        reasons = "\n".join(f"! {reason}" for reason in decided.refusals)
        fail(f"it is not safe to upgrade {name} now, so nothing was changed:\n{reasons}", EXIT_REFUSED)


def _not_our_turn(holder: str) -> str:
    return (
        f"{holder} is being upgraded, and only one machine may be at a time: wait until its `qd upgrade` ends. If "
        f"that command was killed, its lock expires within {TTL_S} s"
    )


def _interrupted(name: str, *, replaced: bool) -> str:
    if replaced:
        return (
            f"{name} continues the upgrade without this command; run `qd upgrade` again to check the result. Other "
            f"machines must wait {TTL_S} s"
        )
    return f"{name} still runs its old release"


def _command_of(folder: Path) -> int:
    """Return the pid of the program that runs the machine. Raises ConfigError if there is none that can continue as the
    installed release."""
    pid = processes_of(folder).pid(COMMAND)
    if pid is None:
        raise ConfigError(
            "the process that runs this machine is missing, or too old for `qd upgrade`. Start `qd server`: it "
            "uses the new release immediately and takes over the running pods. If it says that the machine runs "
            "already, first end the old command with kill -9; the pods continue to run"
        )
    if not catches(pid, MAKE_ROOM):
        raise ConfigError("`qd server` is still starting on this machine: try again when it says that the machine runs")
    with suppress(psutil.Error):
        theirs = Path(psutil.Process(pid).cmdline()[0]).parent
        # This check is not possible if Python was found on PATH, because the path then does not show where Python is
        # installed.
        if theirs.is_absolute() and theirs.resolve() != Path(sys.executable).parent.resolve():
            raise ConfigError(
                f"this machine runs the release in {theirs}, but this command belongs to "
                f"{Path(sys.executable).parent}: install the new release in the first one, then run {theirs}/qd "
                "upgrade"
            )
    return pid


async def _try_programs(folder: Path, machine: MachineSettings) -> None:
    """Check that the installed programs start. Raises ConfigError if the release is not installed completely, or does
    not work with its libraries."""
    for module in ["controlplane"] * machine.replica + ["node"] * machine.node:
        try:
            done = await asyncio.to_thread(
                subprocess.run, [sys.executable, "-m", module, "--help"],
                cwd=folder, env=environment(), capture_output=True, text=True, timeout=_TRY_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            said = f"no answer within {_TRY_S:g} s"
        else:
            if done.returncode == 0:
                continue
            said = (done.stderr.strip().splitlines() or ["no output"])[-1]
        raise ConfigError(f"the installed release does not start (python -m {module}): {said}. Nothing was changed")


# -- a machine without a replica -------------------------------------------------------------------------------------


async def _agent_alone(folder: Path, machine: MachineSettings, timeout_s: float, *, dry_run: bool) -> None:
    """Upgrade a machine without a replica. Its certificate belongs to a node, which cannot take the upgrade lock. The
    lock is not needed, because neither the quorum nor the pods depend on the agent."""
    build = version()
    if await _agent_runs(machine) == build:
        click.echo(_runs_already(machine.name))
        return
    replicas = [_http_of(endpoint) for endpoint in machine.endpoints]
    runs = await asyncio.gather(*map(_build_at, replicas))
    # A replica reports the release of the Kubernetes API that it serves first, and then its own build.
    same = build.replace("+", ".")
    if old := [
        f"{at} ({one or 'no answer'})" for at, one in zip(replicas, runs, strict=True) if not one.endswith(same)
    ]:
        fail(f"machines with a replica must be upgraded first, and some do not run {build} yet: {', '.join(old)}")
    if dry_run:
        click.echo("1. replace the old agent with the new one; the pods continue to run")
        return
    pid = _command_of(folder)
    await _try_programs(folder, machine)
    os.kill(pid, MAKE_ROOM)
    clock = SystemClock()
    deadline_s = clock.monotonic() + timeout_s
    while await _agent_runs(machine) != build:
        if processes_of(folder).pid(COMMAND) is None or clock.monotonic() > deadline_s:
            log = processes_of(folder)
            fail(
                f"{machine.name} does not run {build} correctly. The last lines of "
                f"{log.log_path(AGENT)}:\n{log.log_tail(AGENT)}\nTo go back: install the earlier release, and start "
                "`qd server` again; the pods continue to run"
            )
        await clock.sleep(_POLL_S)
    click.echo(f"{machine.name} runs {build}")


async def _agent_runs(machine: MachineSettings) -> str:
    """Return the build of the machine's agent, if the agent has a session with a replica."""
    return await _build_at(machine.agent_http) if await _answer(machine.agent_http, "readyz") else ""


async def _build_at(address: str) -> str:
    """Return the build of a process, which its HTTP port reports. Empty if the process does not answer."""
    answer = await _answer(address, "version")
    return str(json.loads(answer)["gitVersion"]).removeprefix("v") if answer else ""


async def _answer(address: str, path: str) -> str:
    """Return the body of an HTTP response. Empty if there is no successful response."""
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ASK_S)) as session,
            session.get(f"http://{address}/{path}") as answer,
        ):
            return await answer.text() if answer.status == 200 else ""
    except (aiohttp.ClientError, TimeoutError):
        return ""


def _http_of(client: str) -> str:
    """Return the address of a replica's HTTP port. A machine's ports are consecutive."""
    host, _, port = client.rpartition(":")
    return f"{host}:{int(port) + 1}"
