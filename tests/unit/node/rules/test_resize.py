"""A node changes the size of running pods, in virtual time. The node has 2 processors and 1 GiB of memory."""

from __future__ import annotations

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod

MIB = 2**20


def sized(name: str = "a", *, cpu: str = "500m", memory: str = "100Mi", restart_for: str = "") -> Pod:
    """A pod whose container has the pod's name. Its requests equal its limits."""
    pod = make_pod(name, restart_policy="OnFailure")
    container = pod.spec.containers[0]
    container.name = name
    for part in (container.resources.requests, container.resources.limits):
        part["cpu"].string, part["memory"].string = cpu, memory
    if restart_for:
        container.resizePolicy.add(resourceName=restart_for, restartPolicy="RestartContainer")
    return pod


def status(machine: Machine, name: str = "a") -> PodStatus:
    return machine.reports[f"uid-{name}"].status


def resize_conditions(machine: Machine, name: str = "a") -> dict[str, str]:
    return {one.type: one.reason for one in status(machine, name).conditions if one.type.startswith("PodResize")}


def cpus(machine: Machine, name: str = "a") -> tuple[str, str]:
    """The allocated and the actual CPU request."""
    (container,) = status(machine, name).containerStatuses
    return container.allocatedResources["cpu"].string, container.resources.requests["cpu"].string


async def test_a_running_container_gets_its_new_size_without_a_restart(machine: Machine) -> None:
    await machine.assigned(sized(restart_for="memory"))
    assert cpus(machine) == ("500m", "500m")
    await machine.assigned(sized(cpu="1", restart_for="memory"))
    assert machine.runtime.resized == [("a-0", 1000, 100 * MIB)]
    assert (cpus(machine), resize_conditions(machine), machine.starts()) == (("1", "1"), {}, [("a", 0)])


async def test_the_resize_policy_restarts_the_container(machine: Machine) -> None:
    await machine.assigned(sized(restart_for="memory"))
    await machine.assigned(sized(memory="200Mi", restart_for="memory"))
    (container,) = status(machine).containerStatuses
    assert (container.restartCount, container.resources.limits["memory"].string) == (1, "200Mi")
    assert (machine.runtime.resized, resize_conditions(machine)) == ([], {})


async def test_a_size_above_the_nodes_capacity_is_infeasible_until_it_is_taken_back(machine: Machine) -> None:
    await machine.assigned(sized())
    await machine.assigned(sized(cpu="3"))
    assert (cpus(machine), resize_conditions(machine)) == (("500m", "500m"), {"PodResizePending": "Infeasible"})
    await machine.assigned(sized())
    assert (resize_conditions(machine), machine.runtime.resized) == ({}, [])


@pytest.mark.parametrize("how", ["ends", "shrinks", "is deleted"])
async def test_a_deferred_resize_happens_when_another_pod_makes_room(machine: Machine, how: str) -> None:
    await machine.assigned(sized(), sized("b", cpu="1"))
    await machine.assigned(sized(cpu="1500m"), sized("b", cpu="1"))
    assert (cpus(machine), resize_conditions(machine)) == (("500m", "500m"), {"PodResizePending": "Deferred"})
    if how == "ends":
        machine.runtime.end("b-0", 0)
    else:
        await machine.assigned(sized(cpu="1500m"), *([sized("b")] if how == "shrinks" else []))
    await machine.clock.run_for(1)
    assert (cpus(machine), resize_conditions(machine)) == (("1500m", "1500m"), {})


async def test_a_container_restarts_with_its_allocated_size_also_under_the_next_agent(machine: Machine) -> None:
    await machine.assigned(sized())
    await machine.assigned(sized(cpu="3"))
    await machine.agent_returns()
    assert resize_conditions(machine) == {"PodResizePending": "Infeasible"}
    machine.runtime.end("a-0", 1)
    await machine.assigned(sized(cpu="3"))
    assert (machine.starts(), cpus(machine)) == ([("a", 0), ("a", 1)], ("500m", "500m"))


async def test_a_failed_resize_is_reported_and_the_next_agent_finishes_it(machine: Machine) -> None:
    await machine.assigned(sized())
    machine.runtime.resize_error = "busy"
    await machine.assigned(sized(cpu="1"))
    assert (cpus(machine), resize_conditions(machine)) == (("1", "500m"), {"PodResizeInProgress": "Error"})
    await machine.agent_returns()
    await machine.assigned(sized(cpu="1"))
    machine.runtime.resize_error = ""
    await machine.clock.run_for(10)
    assert machine.runtime.resized == [("a-0", 1000, 100 * MIB)]
    assert (cpus(machine), resize_conditions(machine)) == (("1", "1"), {})


async def test_containers_without_a_limit_follow_the_limit_of_their_pod(machine: Machine) -> None:
    pod = make_pod("a")
    pod.spec.resources.limits["memory"].string = "100Mi"
    await machine.assigned(pod)
    pod.spec.resources.limits["memory"].string = "200Mi"
    await machine.assigned(pod)
    assert machine.runtime.resized == [("main-0", 0, 200 * MIB)]
    assert status(machine).resources == pod.spec.resources


async def test_a_pod_that_names_a_full_node_is_rejected_but_a_scheduled_one_is_not(machine: Machine) -> None:
    scheduled = sized("c", cpu="1")
    scheduled.status.conditions.add(type="PodScheduled", status="True")
    await machine.assigned(sized(cpu="1500m"), sized("b", cpu="1"), scheduled)
    assert (status(machine, "b").phase, status(machine, "b").reason) == ("Failed", "OutOfcpu")
    assert "requested: 1000, used: 1500, capacity: 2000" in status(machine, "b").message
    assert machine.starts() == [("a", 0), ("c", 0)]
