"""The states of fake containers, as a test defines them."""

from __future__ import annotations

import math

from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.testing.simulated_containers import ContainerBehaviour, SimulatedBehaviour


def pod_of(owner: str = "ReplicaSet") -> Pod:
    pod = Pod()
    pod.metadata.ownerReferences.add(kind=owner, name="of")
    pod.spec.containers.add(name="main")
    pod.spec.initContainers.add(name="init")
    pod.spec.initContainers.add(name="sidecar", restartPolicy="Always")
    return pod


def test_what_is_meant_to_end_ends_well_and_the_rest_runs() -> None:
    script = SimulatedBehaviour()
    assert {name: script.of(pod_of(), name).exit_code for name in ("init", "sidecar", "main")} == {
        "init": 0,
        "sidecar": -1,
        "main": -1,
    }
    assert script.of(pod_of("Job"), "main").exit_code == 0


def test_of_two_things_said_the_later_one_counts_and_leaves_the_rest() -> None:
    script, pod = SimulatedBehaviour(), pod_of()
    script.say(lambda _pod, _name: True, ContainerBehaviour(exit_code=1, after_s=5, output="one\n"))
    script.say(lambda _pod, name: name == "main", ContainerBehaviour(ready_after_s=math.inf, output="two\n"))
    script.say(lambda _pod, name: name == "main", ContainerBehaviour(exit_code=-1))
    assert script.of(pod, "main") == ContainerBehaviour(
        exit_code=-1, after_s=0, ready_after_s=math.inf, output="one\ntwo\n"
    )
    assert script.of(pod, "sidecar") == ContainerBehaviour(exit_code=1, after_s=5, ready_after_s=0.0, output="one\n")
