"""Runs some seeds, and proves that the checks can fail. ``make sim`` runs more seeds."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.controllers.backups.failover import ARMED
from controlplane.kube.backups import FAILOVER_S, node_of
from tests.sim.violation import ViolationError
from tests.sim.volumes.faults import changes_of_leader, shut_down
from tests.sim.volumes.world import World

_BACKUPS = "controlplane.controllers.backups"


@pytest.mark.parametrize("seed", [1, 3, 954, 1250, 1461, 3621, 5729, 6225, 6499, 203354094])
def test_the_invariants_hold(seed):
    """Each seed has found a fault. In the first two, a clock is ahead for a while."""
    world = World(seed)
    world.run()
    assert world.writes > 50


class _LongStop(World):
    """The only fault is that a machine with an armed volume stays off for longer than a fail-over takes."""

    def __init__(self, stop):
        super().__init__(seed=1)
        self._stop = stop

    async def _story(self):
        await self._set_up()
        self.spawn(self._tick())
        await asyncio.sleep(FAILOVER_S)
        armed = [one for one in self.volumes.values() if ARMED in one.metadata.annotations]
        self._stop(self, self.machines[node_of(armed[0])])
        await asyncio.sleep(2 * FAILOVER_S)
        self._ended.set_result(None)


def _lose_power(_world, machine):
    machine.power_off()


def _lose_power_during_elections(world, machine):
    machine.power_off()
    world.spawn(changes_of_leader(world))


def _lose_power_before_a_jump(days):
    def stop(world, machine):
        machine.power_off()
        world.clock.call_later(15, world.set_clock_error, days * 86_400_000)

    return stop


def _cordon_and_power_off(world, machine):
    node = world.store.edit("Node", machine.name)
    node.spec.unschedulable = True
    world.store.put(node)
    machine.power_off()


@pytest.mark.parametrize(
    ("stop", "fails_over"), [(_lose_power, True), (shut_down, False), (_cordon_and_power_off, False)]
)
def test_volumes_fail_over_only_after_an_unplanned_stop(stop, fails_over):
    world = _LongStop(stop)
    world.run()
    assert bool(world.checks.switches) is fails_over


@pytest.mark.parametrize(
    "stop", [_lose_power_during_elections, _lose_power_before_a_jump(1), _lose_power_before_a_jump(-1)]
)
def test_neither_leaders_nor_clocks_change_the_delay_of_a_failover(stop):
    """The checks of the world refuse a fail-over that comes early."""
    world = _LongStop(stop)
    world.run()
    assert world.checks.switches


async def _finds_nothing(_self):
    return set()


async def _returns_at_once(*_arguments):
    """The command does not wait for its orders."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("invariant", "first", "target", "bug"),
    [
        (1, 64, f"{_BACKUPS}.failover._is_in_maintenance", lambda _: False),
        (1, 26, f"{_BACKUPS}.restores.VolumeRestores._why_cancelled", lambda *_: ""),
        (2, 55, "node.backup.fence.FENCE_S", 1_000),
        (3, 37, "controlplane.kube.volume_history.ReplacedFiles.losses", lambda _: iter(())),
        (4, 47, f"{_BACKUPS}.saves.VolumeSaves.is_slow", lambda *_: False),
        (5, 6, "tests.sim.volumes.place.Place.clusters", _finds_nothing),
        (6, 50, f"{_BACKUPS}.restores.VolumeRestores._repair_rewound", _finds_nothing),
        (6, 9, "controlplane.qd.procedures.volumes.orders.follow_orders", _returns_at_once),
        (6, 9, "controlplane.qd.procedures.volumes.choice.earlier_volumes", lambda *_: []),
        (6, 9, f"{_BACKUPS}.catalog.source_volume", lambda *_: ""),
        ("pauses", 3, f"{_BACKUPS}.saves.workloads_of", lambda _: set()),
    ],
)
def test_the_simulator_finds_a_planted_bug(invariant, first, target, bug, monkeypatch):
    """The search begins at the seed that has found the bug before. After a change of the simulator, it goes on."""

    def run_seeds():
        for seed in range(first, first + 200):
            World(seed, invariant).run()

    monkeypatch.setattr(target, bug)
    with pytest.raises(ViolationError, match=f"invariant {invariant}"):
        run_seeds()
