"""The reasons why pods do not start, and when they are final."""

from __future__ import annotations

from chaos.app.obstacles import StartObstacle, is_final, obstacle_of
from controlplane.pb.k8s.core_v1_pb2 import Pod


def obstacle(reason: str = "") -> StartObstacle:
    """Return the obstacle of a container that waits for this reason, or that runs and is not ready."""
    pod = Pod()
    status = pod.status.containerStatuses.add(name="main")
    if reason:
        status.state.waiting.reason = reason
        status.lastState.terminated.exitCode = 3
    else:
        status.state.running.SetInParent()
    found = obstacle_of(pod)
    assert found is not None
    return found


def test_a_missing_image_is_final_at_once() -> None:
    assert is_final([obstacle("ErrImagePull"), obstacle()], 0)


def test_a_crash_loop_is_final_only_if_no_other_part_is_still_starting() -> None:
    crash = obstacle("CrashLoopBackOff")
    assert "exits with code 3" in crash.text
    assert [is_final([crash], 5), is_final([crash], 25), is_final([crash, obstacle()], 25)] == [False, True, False]


def test_a_protection_that_the_node_lacks_ends_the_wait() -> None:
    refused = obstacle("ProtectionUnavailable")
    assert "cannot start" in refused.text
    assert [is_final([refused], 10), is_final([refused, obstacle()], 25)] == [False, True]


def test_a_slow_start_is_never_final() -> None:
    assert not is_final([obstacle()], 1000)


def test_a_pod_that_fits_nowhere_names_the_options_for_larger_nodes() -> None:
    pod = Pod()
    pod.status.conditions.add(type="PodScheduled", status="False", message="0/3 nodes: 3 Insufficient cpu.")
    found = obstacle_of(pod)
    assert found is not None
    assert "--node-cpu" in found.text
    assert is_final([found, obstacle()], 10)
