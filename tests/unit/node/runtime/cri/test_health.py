"""When a container runtime counts as down, and which condition the node reports then."""

from __future__ import annotations

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.link.node_object import why_not_ready
from node.runtime.cri.health import SILENT_S, RuntimeHealth

WELL = cri.RuntimeStatus(
    conditions=[
        cri.RuntimeCondition(type="RuntimeReady", status=True),
        cri.RuntimeCondition(type="NetworkReady", status=True),
    ]
)


def test_a_runtime_that_is_started_anew_is_not_down_and_one_that_stays_away_is() -> None:
    health = RuntimeHealth(0.0)
    assert health.trouble == "container runtime is down"
    health.answered(WELL, 0.0)
    for second in range(1, 10):
        health.failed(second)
    assert health.trouble == ""
    health.failed(SILENT_S)
    assert health.trouble == "container runtime is down"
    health.answered(WELL, 20.0)
    assert health.trouble == ""
    health.failed(21.0)
    assert health.trouble == ""


def test_one_question_that_went_unanswered_while_the_agent_was_paused_says_nothing() -> None:
    health = RuntimeHealth(0.0)
    health.answered(WELL, 0.0)
    health.failed(3_600.0)
    assert health.trouble == ""


def test_what_a_runtime_says_of_itself_is_told_at_once_in_the_kubelets_words() -> None:
    health = RuntimeHealth(0.0)
    status = cri.RuntimeStatus()
    status.CopyFrom(WELL)
    network = status.conditions[1]
    network.status, network.reason = False, "NetworkPluginNotReady"
    network.message = "cni plugin not initialized"
    health.answered(status, 1.0)
    assert health.trouble == (
        "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady "
        "message:cni plugin not initialized"
    )


def test_a_node_names_all_that_keeps_it_from_running_pods() -> None:
    assert why_not_ready("", shutting_down=False) == ""
    assert why_not_ready("", shutting_down=True) == "node is shutting down"
    both = why_not_ready("container runtime is down", shutting_down=True)
    assert both == "[container runtime is down, node is shutting down]"
