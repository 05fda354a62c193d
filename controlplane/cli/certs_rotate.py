"""Leads all machines through the replacement of the authority, for ``qd certs rotate``; see ``machine.rotation``."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from controlplane.api.access.token_keys import TOKEN_KEYS
from controlplane.base.atomic_files import write_private
from controlplane.base.cancellation import keep_cancellation
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.identity import MEMBER_PREFIX
from controlplane.base.pki import Authority
from controlplane.base.rand import SystemRand
from controlplane.cli.common import err, fail
from controlplane.cli.kubeadm import KubeletTokens
from controlplane.client import EtcdClient, GrpcClient
from controlplane.client.backup_objects import list_objects
from controlplane.client.members_client import MembersClient
from controlplane.kube.objects import AGENT_HTTP_PORT, is_before_0_7, node_is_silent, node_is_simulated
from controlplane.machine import tokens
from controlplane.machine.cluster import JoinedReplica
from controlplane.machine.names import reserved_names
from controlplane.machine.newcomer import JoinError, ask_member
from controlplane.machine.revoking import load_revocations
from controlplane.machine.rotation import Rotation, RotationStep, position_of
from controlplane.machine.settings import MachineSettings, entrance_beside, pki_of
from controlplane.machine.upgrade_lock import UpgradeLock
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.store.keyspace import prefix_end
from controlplane.transport.tls import Reloader

__all__ = ["AuthorityRotation", "RotationOptions"]

#: The replacement that this machine has begun, with the new key. It is deleted at the end.
_PLAN_FILE: Final = "next-authority.key"
#: Processes read their files every two seconds.
_RELOAD_S: Final = 4.0
_POLL_S: Final = 1.0
_GOALS: Final = {
    RotationStep.TRUST: "trust the new authority",
    RotationStep.SIGN: "use new certificates",
    RotationStep.RETIRE: "refuse the old authority",
}


@dataclass(frozen=True, slots=True)
class RotationOptions:
    """The options of ``qd certs rotate``."""

    days: int
    timeout_s: float
    pods_s: float
    force: bool
    revoke_tokens: bool


class AuthorityRotation:
    def __init__(self, folder: Path, machine: MachineSettings, options: RotationOptions, clock: Clock) -> None:
        self._folder = folder
        self._machine = machine
        self._options = options
        self._clock = clock
        self._pki = pki_of(folder)
        self._tls = Reloader(self._pki.admin)
        self._store = EtcdClient(machine.replicas, credentials=self._tls)
        #: The furthest step of each machine, and the machines for which ``--force`` no longer waits.
        self._positions: dict[str, tuple[int, ...]] = {}
        self._left_out: set[str] = set()

    async def run(self) -> None:
        """Begin or resume the replacement. Raises ApiError, ConfigError and CommandError."""
        async with self._store:
            lock = UpgradeLock(self._store, self._machine.name, clock=self._clock, rand=SystemRand())
            with _only_command(self._pki.folder):
                if other := await lock.take():
                    fail(f"{other} is being upgraded, or replaces the authority: try again later")
                try:
                    await run_until_first(self._replace(), lock.keep())
                finally:
                    with keep_cancellation(), suppress(StatusError):  # otherwise its lease ends in a minute
                        await lock.give_back()

    async def _replace(self) -> None:
        if (obstacles := await self._survey(None, "")) and not self._options.force:
            fail(f"nothing was changed, because these machines cannot take part:{_listed(obstacles)}")
        rotation, key = self._plan(sorted(one.name for one in await self._members()))
        await self._delete_join_tokens()
        for step, goal in _GOALS.items():
            if step is RotationStep.SIGN and position_of(self._folder) < (rotation.number, step):
                err.print(f"waiting {self._options.pods_s:g} s, until pods have the new ca.crt")
                await self._clock.sleep(self._options.pods_s)
            err.print(f"step {step} of {len(_GOALS)}: the machines {goal}")
            await self._spread(replace(rotation, step=step), key)
            await self._clock.sleep(_RELOAD_S)
        await self._delete_join_tokens()
        if self._options.revoke_tokens:
            tokens.done(await self._store.delete(TOKEN_KEYS, range_end=prefix_end(TOKEN_KEYS)))
        (self._pki.folder / _PLAN_FILE).unlink()
        err.print("the authority is replaced. Issue new kubeconfigs and join tokens, and repeat `qd prometheus`")
        if self._left_out:
            err.print(f"left out, so remove them and let them join again: {', '.join(sorted(self._left_out))}")

    async def _delete_join_tokens(self) -> None:
        """A token would get its holder a certificate of the new authority."""
        tokens.done(await self._store.delete(tokens.PREFIX, range_end=prefix_end(tokens.PREFIX)))
        async with GrpcClient(self._machine.replicas, credentials=self._tls) as api:
            of_kubelets = KubeletTokens(api, clock=self._clock, rand=SystemRand())
            for token in await of_kubelets.all():
                await of_kubelets.revoke(token.id)

    def _plan(self, members: list[str]) -> tuple[Rotation, str]:
        """Return the unfinished replacement. Begin another one if a later one exists, or if a replica that may have the
        new key was removed or revoked meanwhile."""
        holders = {name: self._tls.revocations.generation_of(MEMBER_PREFIX + name) for name in members}
        path, newest = self._pki.folder / _PLAN_FILE, max(self._positions.values(), default=(0,))[0]
        saved = json.loads(path.read_bytes()) if path.exists() else None
        if saved is not None and saved["number"] >= newest and saved["holders"] == holders:
            err.print("resuming the unfinished replacement")
            return Rotation.decode(saved), saved["key"]
        now_ms = self._clock.wall_ms()
        new = Authority.create(f"quarterdeck-ca-{now_ms // 1000}", now_ms=now_ms, days=self._options.days)
        certificate, key = new.pair.certificate.decode(), new.pair.key.decode()
        rotation = Rotation(
            max(now_ms, newest + 1), RotationStep.TRUST, certificate, new.revoke((), now_ms=now_ms).decode()
        )
        write_private(path, json.dumps({**asdict(rotation), "key": key, "holders": holders}).encode())
        return rotation, key

    async def _spread(self, rotation: Rotation, key: str) -> None:
        """Return when all machines have taken a step."""
        deadline_s, said = self._clock.monotonic() + self._options.timeout_s, dict[str, str]()
        while behind := await self._survey(rotation, key):
            if self._clock.monotonic() >= deadline_s:
                if not self._options.force:
                    fail(f"the replacement is paused, and this command resumes it. It waits for:{_listed(behind)}")
                await self._leave_out(behind)
                return
            if behind != said:
                err.print(f"waiting for {', '.join(sorted(said := behind))}")
            await self._clock.sleep(_POLL_S)

    async def _leave_out(self, behind: Mapping[str, str]) -> None:
        self._left_out |= behind.keys()
        voters = {one.name for one in await self._members() if one.votes}
        if self._machine.name in behind or 2 * len(voters - self._left_out) <= len(voters):
            fail(f"even --force needs this machine and a majority of the replicas. It waits for:{_listed(behind)}")

    async def _members(self) -> list[JoinedReplica]:
        async with MembersClient(self._machine.replicas, credentials=self._tls) as client:
            return [JoinedReplica.of(one) for one in await client.members() if one.clientURLs]

    async def _survey(self, rotation: Rotation | None, key: str) -> dict[str, str]:
        """Send a step to all replicas. Return the machines that have not taken it, with the reasons."""
        machines, members = await reserved_names(self._store), await self._members()
        async with GrpcClient(self._machine.replicas, credentials=self._tls) as api:
            nodes = [one for one in await list_objects(api, Node) if not node_is_simulated(one)]
        machines |= {one.metadata.name for one in nodes} | {one.name for one in members}
        behind = {one.metadata.name: why for one in nodes if (why := _obstacle(one, is_first=rotation is None))}
        self._tls.learn(await load_revocations(self._store, self._tls))
        for member in sorted(members, key=lambda one: one.name != self._machine.name):
            try:
                await self._send(member, rotation, key)
            except JoinError as error:
                behind[member.name] = str(error)
        for name in machines:
            if rotation is not None and self._positions.get(name, ()) < rotation.position:
                behind.setdefault(name, "it has not confirmed the step, so it is off, revoked or of an earlier release")
        return {name: why for name, why in behind.items() if name not in self._left_out}

    async def _send(self, member: JoinedReplica, rotation: Rotation | None, key: str) -> None:
        async def ask(**request: Any) -> Any:
            return await ask_member(entrance_beside(member.client), member.name, self._tls, "/v1/rotate", request)

        answer = await ask()
        if rotation is not None:
            needs_key = answer["has_key"] and rotation.step is not RotationStep.TRUST
            answer = await ask(rotation=asdict(rotation), key=key if needs_key else "")
        for name, position in answer["positions"].items():
            self._positions[name] = max(self._positions.get(name, ()), tuple(position))


def _obstacle(node: Node, *, is_first: bool) -> str:
    """Return why a node cannot follow. Once the steps have begun, a node that confirms them need not be ready."""
    if AGENT_HTTP_PORT not in node.metadata.annotations:
        return "a kubelet must join again to get a new authority"
    if is_before_0_7(node.status.nodeInfo.kubeletVersion):
        return "it runs an earlier release"
    return "its agent does not answer" if is_first and node_is_silent(node) else ""


@contextmanager
def _only_command(folder: Path) -> Iterator[None]:
    """The cluster's lock does not tell two commands of one machine apart."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fail("`qd certs rotate` is already running on this machine")
        yield
    finally:
        os.close(descriptor)


def _listed(reasons: Mapping[str, str]) -> str:
    lines = "".join(f"\n  {name}: {why}" for name, why in sorted(reasons.items()))
    return f"{lines}\nStart, upgrade or remove them. --force goes on without them, and locks them out"
