"""Every pair of maintenance operations, with the second one beginning at every request of the first.

The operations are the real ones. The cluster is a fake, and so are their effects on machines.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.base.processes.process import version
from controlplane.base.security.revocations import SIGNING_KEYS
from controlplane.diagnosis.maintenance import LOCK_TTL_S, MaintenanceKind
from controlplane.local.pki import Pki
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import MoveRequest
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.machine import (
    admin,
    maintenance_lock,
    move_steps,
    reconfigure,
    removal,
    rotation_steps,
    upgrade_steps,
)
from controlplane.qd.machine.maintenance_lock import LockHeldError, read_maintenance
from controlplane.qd.machine.restore_steps import replace_state
from controlplane.qd.machine.revoking import load_revocations
from controlplane.qd.machine.rotation_steps import AuthorityRotation, RotationOptions
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.upgrade import MachineState
from controlplane.recovery.installation import KEPT
from controlplane.store.key_classes import fact_of
from controlplane.transport.tls import Reloader
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeClient, FakeCluster

CURRENT = contextvars.ContextVar("the command of this task")
_EFFECT_S = 3


class Command:
    """A process that runs one operation. It stops before its request number ``stop_at``, until ``resumed`` is set."""

    def __init__(self, world, operation, host, stop_at=0, options=None):
        self.world, self.operation, self.options = world, operation, options or RotationOptions(pods_s=1)
        self.admin = FakeAdmin(world.cluster, host, world.tls)
        self.admin.store.before_call, self.admin.members.remove = self._before_call, self._remove
        self.folder, self.machine = world.folder / host, MachineSettings(host, "127.0.0.1")
        self.process = f"{host} {id(self)}"
        self.is_stopped, self.resumed, self._left = False, asyncio.Event(), stop_at
        self.task = asyncio.create_task(self._run())

    async def _run(self):
        CURRENT.set(self)
        await self.operation(self)

    async def _before_call(self):
        if asyncio.current_task() is self.task:
            self._left -= 1
            self.is_stopped |= self._left == 0
        if self.is_stopped and (asyncio.current_task() is self.task or self.process in self.world.killed):
            await self.resumed.wait()

    async def _remove(self, member_id):
        await effect()
        await FakeClient(self.world.cluster).remove(member_id)


async def effect(*_, **__):
    """Change the machines, which takes time."""
    command = CURRENT.get()
    command.world.effects.append(command)
    await command.admin.clock.sleep(_EFFECT_S)
    await command.admin.store.before_call()
    command.world.effects.append(command)


async def upgrade(command):
    class Run(upgrade_steps._Run):
        _wait = _save_snapshot = effect
        _pods = AsyncMock(return_value=[])
        _review = AsyncMock(return_value=[])
        _look = AsyncMock(return_value=([MachineState(f"m{n}", f"{version()}.old") for n in (1, 2, 3)], []))

    caller = upgrade_steps.UpgradeCaller("qd upgrade", 60, command.admin.say, command.admin.say)
    await Run(command.folder, command.machine, command.admin, caller).replica_and_agent(dry_run=False)


async def rotation(command):
    await AuthorityRotation(
        command.folder, command.machine, command.options, command.admin.clock, say=command.admin.say
    ).run()


async def move(command):
    await move_steps.move_store(command.admin, MoveRequest(etcd={"endpoints": ["etcd"]}), "qd store move", lambda: None)


async def _move_keys(admin, *_):
    admin.cluster.renumber_leases()
    await effect()
    return 1, ""


async def restore(command):
    async def switch():
        await effect()
        keys = command.world.cluster.keys
        for key in [key for key in keys if fact_of(key) not in KEPT]:
            del keys[key]
        return SimpleNamespace(settings=())

    async with command.admin.lock(MaintenanceKind.RESTORE, "qd snapshot restore") as lock:
        await replace_state(command.admin, lock, switch)


async def member_removal(command):
    await removal.remove_member(command.admin, "m3", 3, revokes=True)


async def node_removal(command):
    await removal.delete_nodes(command.admin, ["m4"], effect)


async def restart(command):
    await reconfigure.reconfigure(
        command.folder, command.machine, command.machine, command.admin.say, command.admin.clock
    )


OPERATIONS = [upgrade, rotation, move, restore, member_removal, node_removal, restart]
_ADVISED = {
    "qd upgrade": upgrade, "qd certs rotate": rotation, "qd store move": move, "qd member remove m3": member_removal,
    "qd delete node m4": node_removal,
}  # fmt: skip


class World:
    def __init__(self, folder, tls):
        self.folder, self.tls = folder, tls
        self.reset()

    def reset(self):
        self.cluster, self.effects, self.killed = FakeCluster(), [], set()
        self.cluster.members = [Member(ID=n, name=f"m{n}") for n in (1, 2, 3)]
        self.tls.revocations = type(self.tls.revocations)()

    async def run_until(self, condition):
        for _ in range(200):
            await self.cluster.clock.settle()
            if condition():
                return
            self.cluster.clock.advance(_EFFECT_S)
        pytest.fail("an operation hangs")

    async def stopped_at_each_request(self, operation, **options):
        for number in itertools.count(1):
            self.reset()
            first = Command(self, operation, "m1", number, **options)
            await self.run_until(lambda: first.is_stopped or first.task.done())  # noqa: B023
            if first.task.done():
                first.task.result()
                assert first in self.effects
                return
            yield first
            first.task.cancel()
            first.resumed.set()
            await asyncio.wait([first.task])

    async def follow_advice(self):
        """Wait for the locks of dead commands, and run the commands of the status until it shows nothing."""
        self.cluster.clock.advance(LOCK_TTL_S + 1)
        for record in (await read_maintenance(FakeClient(self.cluster))).unfinished:
            (operation,) = (one for line, one in _ADVISED.items() if record.command.startswith(line))
            again = Command(self, operation, "m2" if operation is rotation else record.host)
            await self.run_until(again.task.done)
            again.task.result()
        assert not list((await read_maintenance(FakeClient(self.cluster))).findings(has_holder_ended=False))


@pytest.fixture
def world(tmp_path, monkeypatch):
    made = World(tmp_path, Reloader(Pki.create(tmp_path / "m1/pki").admin))
    (tmp_path / "m2/pki").mkdir(parents=True)

    def plan(self, *_):
        (self._pki.folder / rotation_steps._PLAN_FILE).write_text("{}")
        return rotation_steps.Rotation(1, 1, "", ""), ""

    own_clients = {"ClusterAdmin": lambda *_, **__: CURRENT.get().admin, "Reloader": lambda _: made.tls}
    fakes = {
        admin: {"own_process": lambda: CURRENT.get().process},
        maintenance_lock: {"has_ended": lambda one: one in made.killed and one.startswith(CURRENT.get().admin.host)},
        upgrade_steps: {
            "command_of": id,
            "try_programs": AsyncMock(),
            "os": SimpleNamespace(kill=lambda *_: None),
            "write_private": lambda *_: None,
        },
        rotation_steps: {**own_clients, "revoke_tokens": effect},
        AuthorityRotation: {"_survey": AsyncMock(return_value={}), "_spread": effect, "_plan": plan},
        move_steps: {"_statuses": AsyncMock(return_value={"m1": StatusResponse(ready=True)}), "_request": _move_keys},
        reconfigure: {
            **own_clients,
            "build_at": AsyncMock(return_value=""),
            "try_programs": AsyncMock(),
            "_restart": effect,
        },
    }
    for owner, values in fakes.items():
        for name, value in values.items():
            monkeypatch.setattr(owner, name, value)
    return made


@pytest.mark.slow
@pytest.mark.parametrize(("one", "other"), list(itertools.product(OPERATIONS, repeat=2)))
async def test_two_operations_never_interleave_and_the_advice_finishes_both(world, one, other):
    for host, fate in itertools.product(("m1", "m2"), ("slow", "killed", "cancelled")):
        async for first in world.stopped_at_each_request(one):
            was_locked = (await read_maintenance(FakeClient(world.cluster))).holder is not None
            if fate == "killed":
                world.killed.add(first.process)
            elif fate == "cancelled":
                first.task.cancel()
                first.resumed.set()
                await world.run_until(first.task.done)
            second = Command(world, other, host)
            await world.cluster.clock.settle()
            world.cluster.clock.advance(_EFFECT_S)
            await world.cluster.clock.settle()
            if was_locked and fate != "cancelled" and (fate, one, host) != ("killed", other, "m1"):
                assert second not in world.effects
            if fate == "slow":
                first.resumed.set()
                await world.run_until(first.task.done)
            await world.run_until(second.task.done)
            turns = [command for command, _ in itertools.groupby(world.effects)]
            assert len(turns) == len(set(turns)), f"{fate}, on {host}"
            for command in (first, second) if fate == "slow" else (second,):
                if (error := command.task.exception()) is not None:
                    assert isinstance(error, LockHeldError)
                    assert command not in world.effects
            await world.follow_advice()


@pytest.mark.parametrize("operation", OPERATIONS)
async def test_a_killed_operation_continues_at_once_on_its_own_machine(world, operation):
    async for first in world.stopped_at_each_request(operation):
        world.killed.add(first.process)
        again = Command(world, operation, "m1")
        await world.run_until(again.task.done)
        again.task.result()
        assert not any("waiting for the maintenance lock" in line for line in again.admin.said)


@pytest.mark.parametrize(("without", "is_refused"), [("", True), ("m3", True), ("m3,m4", False)])
async def test_a_rotation_locks_out_only_the_machines_that_its_advice_names(world, monkeypatch, without, is_refused):
    monkeypatch.setattr(AuthorityRotation, "_survey", AsyncMock(return_value={"m3": "a kubelet", "m4": "silent"}))
    command = Command(world, rotation, "m1", options=RotationOptions(pods_s=1, without=without))
    await world.run_until(command.task.done)
    assert ("`--without m3,m4` goes on" in str(command.task.exception())) == is_refused
    assert (command in world.effects) != is_refused


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(
    ("operation", "name"),
    [(rotation, SIGNING_KEYS), (member_removal, "system:node:m3"), (node_removal, "system:node:m4")],
)
async def test_the_advice_completes_the_revocation_of_a_killed_operation(world, operation, name, is_restored):
    async for first in world.stopped_at_each_request(operation, options=RotationOptions(pods_s=1, revoke_tokens=True)):
        world.killed.add(first.process)
        if is_restored:
            world.cluster.clock.advance(LOCK_TTL_S + 1)
            await world.run_until(Command(world, restore, "m2").task.done)
        await world.follow_advice()
        revoked = await load_revocations(FakeClient(world.cluster), world.tls)
        assert name in revoked.generations or first not in world.effects
