"""Leads all machines through the replacement of the authority, for ``qd certs rotate``; see ``rotation``."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists
from controlplane.base.security.identity import MEMBER_PREFIX
from controlplane.base.security.pki import CA_DAYS, Authority
from controlplane.base.security.revocations import JOIN_TOKENS, SIGNING_KEYS, Revocations
from controlplane.client.backup_objects import list_objects
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.kube.objects import AGENT_HTTP_PORT, node_is_silent, node_is_simulated
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.maintenance_lock import MaintenanceError, MaintenanceLock
from controlplane.qd.machine.names import reserved_names
from controlplane.qd.machine.newcomer import JoinError, ask_member
from controlplane.qd.machine.revoking import SPREAD_S, load_revocations, revoke_tokens, store_revocations
from controlplane.qd.machine.rotation import Rotation, RotationStep, position_of
from controlplane.qd.machine.settings import MachineSettings, entrance_beside, pki_of
from controlplane.qd.machine.volumes import describe_volumes_on
from controlplane.transport.tls import Reloader

__all__ = ["AuthorityRotation", "RotationOptions"]

#: The replacement that this machine has begun, with the new key. It is deleted at the end.
_PLAN_FILE: Final = "next-authority.key"
#: Processes read their files every two seconds.
_RELOAD_S: Final = 4.0
_POLL_S: Final = 1.0
_FLAGS: Final = {
    "days": "--days",
    "timeout_s": "--timeout",
    "pods_s": "--pod-wait",
    "force": "--force",
    "without": "--without",
    "revoke_tokens": "--revoke-tokens",
}
_GOALS: Final = {
    RotationStep.TRUST: "trust the new CA",
    RotationStep.SIGN: "use new certificates",
    RotationStep.RETIRE: "refuse the old CA",
}


def _print(text: str) -> None:
    sys.stderr.write(f"{text}\n")


@dataclass(frozen=True, slots=True)
class RotationOptions:
    """The options of ``qd certs rotate``."""

    days: int = CA_DAYS
    timeout_s: float = 90.0
    #: A pod gets the new file within a minute, and client-go reads it every five minutes.
    pods_s: float = 360.0
    force: bool = False
    #: The machines that may be locked out, separated by commas. ``force`` allows that for all.
    without: str = ""
    revoke_tokens: bool = False

    def changed(self) -> dict[str, Any]:
        """Return the options that differ from their defaults."""
        return {name: value for name, value in asdict(self).items() if value != getattr(RotationOptions(), name)}

    def command(self, qd: str) -> str:
        words = []
        for name, value in self.changed().items():
            words.append(_FLAGS[name])
            if value is not True:
                words.append(value if isinstance(value, str) else f"{value:g}")
        return f"{qd} certs rotate {shlex.join(words)}".rstrip()

    def may_lock_out(self, names: Collection[str]) -> bool:
        return self.force or set(names) <= set(self.without.split(","))


class AuthorityRotation:
    """One run of the command. It takes over the options of an unfinished run, except for those in ``given``.

    Args:
        qd: the beginning of the command that continues the work.
    """

    def __init__(
        self,
        folder: Path,
        machine: MachineSettings,
        options: RotationOptions,
        clock: Clock,
        *,
        given: Collection[str] = (),
        qd: str = "qd",
        say: Callable[[str], None] = _print,
    ) -> None:
        self._folder = folder
        self._machine = machine
        self._options = options
        self._given = {*given, *options.changed()}
        self._qd = qd
        self._say = say
        self._clock = clock
        self._pki = pki_of(folder)
        self._tls = Reloader(self._pki.admin)
        self._admin = ClusterAdmin(machine.replicas, self._tls, say, clock=clock)
        self._store = self._admin.store
        #: The furthest step of each machine, and the machines for which the command no longer waits.
        self._positions: dict[str, tuple[int, ...]] = {}
        self._left_out: set[str] = set()

    async def run(self) -> None:
        """Begin or resume the replacement. Raises ApiError, ConfigError and MaintenanceError."""
        async with self._admin, self._admin.lock(MaintenanceKind.ROTATION, self._options.command(self._qd)) as lock:
            self._recall_options(lock)
            await self._replace(lock)
        restart = (
            "that use the API" if self._options.revoke_tokens else "that read ca.crt only once (client-go before 1.36)"
        )
        self._say(f"the CA is replaced. Restart the pods {restart}")
        self._say("issue new kubeconfigs and join tokens, and repeat `qd prometheus`")
        for name in sorted(self._left_out):
            self._say(
                f"{name} was left out. To bring it back with its volumes, run `qd token create` here (--replica if it "
                f"has a replica), and on {name} `qd join ADDRESS --token TOKEN`"
            )

    def _saved_plan(self) -> dict[str, Any]:
        path = self._pki.folder / _PLAN_FILE
        return json.loads(path.read_bytes()) if exists(path) else {}

    def _recall_options(self, lock: MaintenanceLock) -> None:
        """The store has the options for all machines. The plan keeps them through any restore."""
        plan = self._saved_plan()
        is_open = (plan.get("number", 0), RotationStep.RETIRE) >= position_of(self._folder)
        saved = lock.earlier_run.options if lock.earlier_run else plan.get("options", {}) if is_open else {}
        recalled = {name: json.loads(saved[name]) for name in saved.keys() & _FLAGS.keys() - self._given}
        self._options = options = replace(self._options, **recalled)
        encoded = {name: json.dumps(value) for name, value in options.changed().items()}
        lock.record = replace(lock.record, command=options.command(self._qd), options=encoded)
        if recalled:
            self._say(f"with the options of the unfinished run, this is: {lock.record.command}")

    async def _replace(self, lock: MaintenanceLock) -> None:
        obstacles = await self._survey(None, "")
        if not self._options.may_lock_out(obstacles):
            raise MaintenanceError(
                f"nothing was changed, because these machines cannot take part:{_listed(obstacles)}"
                f"{self._advice(obstacles)}"
            )
        await lock.step("revoke the join tokens")  # a token would get its holder a certificate of the new CA
        rotation, key = self._plan(sorted(one.name for one in await self._members()), lock.record.options)
        await revoke_tokens(self._admin)
        for step, goal in _GOALS.items():
            if step is RotationStep.SIGN and position_of(self._folder) < (rotation.number, step):
                await lock.step("wait for the pods to load the new ca.crt")
                self._say(f"waiting {self._options.pods_s:g} s, until pods have the new ca.crt")
                await self._clock.sleep(self._options.pods_s)
            await lock.step(f"make the machines {goal}")
            self._say(f"step {step} of {len(_GOALS)}: the machines {goal}")
            await self._spread(replace(rotation, step=step), key)
            await self._clock.sleep(_RELOAD_S)
        await lock.step("revoke the old tokens")
        await self._revoke_old_tokens(rotation.number)
        (self._pki.folder / _PLAN_FILE).unlink()

    async def _revoke_old_tokens(self, began_ms: int) -> None:
        """The generations also end the tokens and keys that only an earlier snapshot contains."""
        await revoke_tokens(self._admin)
        revoked = await load_revocations(self._store, self._tls) | Revocations({JOIN_TOKENS: began_ms})
        if self._options.revoke_tokens:
            revoked |= Revocations({SIGNING_KEYS: max(revoked.generation_of(SIGNING_KEYS) + 1, self._clock.wall_ms())})
        await store_revocations(self._store, self._tls, revoked)
        await self._clock.sleep(SPREAD_S)

    def _plan(self, members: list[str], options: Mapping[str, str]) -> tuple[Rotation, str]:
        """Return the unfinished replacement. Begin another one if a later one exists, or if a replica that may have the
        new key was removed or revoked meanwhile."""
        holders = {name: self._tls.revocations.generation_of(MEMBER_PREFIX + name) for name in members}
        path, newest = self._pki.folder / _PLAN_FILE, max(self._positions.values(), default=(0,))[0]
        if (saved := self._saved_plan()) and saved["number"] >= newest and saved["holders"] == holders:
            self._say("resuming the unfinished replacement")
            write_private(path, json.dumps({**saved, "options": options}).encode())
            return Rotation.decode(saved), saved["key"]
        now_ms = self._clock.wall_ms()
        new = Authority.create(f"quarterdeck-ca-{now_ms // 1000}", now_ms=now_ms, days=self._options.days)
        certificate, key = new.pair.certificate.decode(), new.pair.key.decode()
        rotation = Rotation(
            max(now_ms, newest + 1), RotationStep.TRUST, certificate, new.revoke((), now_ms=now_ms).decode()
        )
        write_private(
            path, json.dumps({**asdict(rotation), "key": key, "holders": holders, "options": options}).encode()
        )
        return rotation, key

    async def _spread(self, rotation: Rotation, key: str) -> None:
        """Return when all machines have taken a step."""
        deadline_s, said = self._clock.monotonic() + self._options.timeout_s, dict[str, str]()
        while behind := await self._survey(rotation, key):
            if self._clock.monotonic() >= deadline_s:
                if not self._options.may_lock_out(behind):
                    raise MaintenanceError(
                        f"the replacement is paused, and this command resumes it. It waits for:{_listed(behind)}"
                        f"{self._advice(behind)}"
                    )
                await self._leave_out(behind)
                return
            if behind != said:
                self._say(f"waiting for {', '.join(sorted(said := behind))}")
            await self._clock.sleep(_POLL_S)

    def _advice(self, behind: Collection[str]) -> str:
        names = ",".join(sorted({*behind, *self._left_out}))
        return f". `--without {names}` goes on without them, and locks them out"

    async def _leave_out(self, behind: Mapping[str, str]) -> None:
        self._left_out |= behind.keys()
        voters = {one.name for one in await self._members() if one.votes}
        if self._machine.name in behind or 2 * len(voters - self._left_out) <= len(voters):
            raise MaintenanceError(
                f"the replacement needs this machine and a majority of the replicas. It waits for:{_listed(behind)}"
            )
        for line in await describe_volumes_on(self._admin.api, behind):
            self._say(f"locked out until it joins again: {line}")

    async def _members(self) -> list[JoinedReplica]:
        return [JoinedReplica.of(one) for one in await self._admin.members.members() if one.clientURLs]

    async def _survey(self, rotation: Rotation | None, key: str) -> dict[str, str]:
        """Send a step to all replicas. Return the machines that have not taken it, with the reasons."""
        machines, members = await reserved_names(self._store), await self._members()
        nodes = [one for one in await list_objects(self._admin.api, Node) if not node_is_simulated(one)]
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
                behind.setdefault(name, "it has not confirmed the step, so it is off or revoked")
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
        return "a kubelet must join again to get a new CA"
    return "its agent does not answer" if is_first and node_is_silent(node) else ""


def _listed(reasons: Mapping[str, str]) -> str:
    lines = "".join(f"\n  {name}: {why}" for name, why in sorted(reasons.items()))
    return f"{lines}\nStart, upgrade or remove them"
