"""Failures and maintenance. Each step is a coroutine that also ends its fault. Steps run at the same time."""

from __future__ import annotations

import asyncio
import contextlib

STOPPED = "quarterdeck.dev/stopped"


async def _a_while(world):
    """Many faults end just around the time of a fail-over."""
    await asyncio.sleep(world.random.uniform(*world.random.choice(((1, 40), (62, 76), (62, 76), (76, 120)))))


def _machine(world, what):
    """Choose a machine, mostly one with a volume."""
    homes = [one.machine for one in world.checks.home.values()]
    machine = world.random.choice([*world.machines.values(), *homes])
    world.note(f"{machine.name}: {what}")
    return machine


async def _start_later(world, machine):
    await _a_while(world)
    world.note(f"{machine.name} starts")
    machine.start_agent()


def shut_down(world, machine):
    if machine.has_session:
        node = world.store.edit("Node", machine.name)
        node.metadata.annotations[STOPPED] = "true"
        world.store.put(node)
        machine.is_stopped_on_purpose = True
    machine.power_off()


@contextlib.asynccontextmanager
async def drained(world, machine):
    def cordon(*, unschedulable):
        node = world.store.edit("Node", machine.name)
        node.spec.unschedulable = unschedulable
        world.store.put(node)

    cordon(unschedulable=True)
    for name, pod in list(world.store.objects["Pod"].items()):
        if pod.spec.nodeName == machine.name:
            world.store.end_pod(name)
    try:
        await asyncio.sleep(3)
        yield
    finally:
        cordon(unschedulable=False)


async def reboot(world):
    shut_down(world, machine := _machine(world, "clean stop"))
    await _start_later(world, machine)


async def drain(world):
    async with drained(world, machine := _machine(world, "drain and reboot")):
        if world.random.random() < 0.5:
            shut_down(world, machine)
        else:
            is_cordoned = world.store.objects["Node"][machine.name].spec.unschedulable
            machine.is_stopped_on_purpose |= is_cordoned and world.clock.now_s - machine.session_since_s > 3
            machine.power_off()
        await _start_later(world, machine)


async def power_loss(world):
    (machine := _machine(world, "power loss")).power_off()
    await _start_later(world, machine)


async def lost_disk(world):
    (machine := _machine(world, "lost disk")).power_off()
    while machine.disk:
        handle, directory = machine.disk.popitem()
        directory.is_wiped, machine.lost_disk[handle] = True, directory
    await _start_later(world, machine)


async def dead_agent(world):
    (machine := _machine(world, "dead agent")).kill_agent()
    await _start_later(world, machine)


async def partition(world):
    link = world.random.choice(("cut", "cut", "one-way"))
    (machine := _machine(world, f"link {link}")).link = link
    await _a_while(world)
    world.note(f"{machine.name}: link up")
    machine.link = "up"


async def dead_runtime(world):
    """The node is not ready, but its containers go on."""
    (machine := _machine(world, "dead runtime")).has_runtime = False
    machine.fence_may_fail = True
    await _a_while(world)
    machine.has_runtime, machine.session_since_s = True, world.clock.now_s


async def outage(world):
    """The control plane is down, so it cannot record the clean stop of a machine."""
    if not world.is_serving:
        return
    machine = _machine(world, "clean stop during an outage of the control plane")
    machine.is_stopped_on_purpose |= machine.has_session and world.clock.now_s - machine.session_since_s > 3
    world.is_serving = False
    world.stop_manager(0)
    machine.power_off()
    await asyncio.sleep(world.random.uniform(12, 40))
    world.is_serving, world.serving_since_s = True, world.clock.now_s
    await _start_later(world, machine)


async def new_manager(world):
    if world.manager is not None and world.random.random() < 0.7:
        world.manager.writes_left = world.random.randint(1, 12)
    else:
        world.note("new manager")
        world.stop_manager(world.random.uniform(0, 4))


async def changes_of_leader(world):
    """No manager lasts as long as the delay of a fail-over."""
    for _ in range(8):
        world.note("new leader")
        world.stop_manager(world.random.uniform(0, 2))
        await asyncio.sleep(world.random.uniform(10, 25))


async def clock_jump(world):
    """The wall clock of all machines is wrong for a while."""
    days = world.random.choice((-40, -1, -0.05, 0.05, 1, 40))
    world.set_clock_error(int(days * 86_400_000))
    await _a_while(world)
    world.set_clock_error(0)


async def bad_place(world):
    world.place.state = world.random.choice(("slow", "full", "away"))
    world.note(f"the place is {world.place.state}")
    await _a_while(world)
    world.note("the place is well")
    world.place.state = "well"


async def bad_volume(world):
    """This fault does not end. It only moves to another application."""
    world.troubles = {world.random.choice(list(world.apps)): world.random.choice(("hangs", "is slow", "fails"))}
    world.note(f"backups: {world.troubles}")


async def days_pass(world):
    days = world.random.choice((0.1, 1, 6.9, 8))
    world.note(f"{days} days pass")
    world.clock.skipped_ms += int(days * 86_400_000)


FAULTS = {
    reboot: 2, drain: 2, power_loss: 4, lost_disk: 1, dead_agent: 2, partition: 4, dead_runtime: 1, outage: 1,
    new_manager: 4, bad_place: 2, bad_volume: 1, days_pass: 1, changes_of_leader: 1, clock_jump: 3,
}  # fmt: skip
