"""The pod object after its node has ended the pod."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.api.nodes.pod_status import PodStatusWriter, merged_status
from controlplane.api.nodes.reported_status import make_acceptable
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import PodCondition, PodStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import PodStatusReport
from tests.unit.api.support import Cluster, pod


async def ended(cluster: Cluster, finalizer: str) -> None:
    wanted = pod("one", node="n1")
    wanted.metadata.finalizers.extend([finalizer] if finalizer else [])
    made = await cluster.create(wanted)
    report = PodStatusReport(namespace="default", name="one", uid=made.metadata.uid, terminated=True)
    report.status.phase = "Succeeded"
    await PodStatusWriter(cluster.api, cluster.api.flow, cluster.clock).store("n1", [report])


async def test_a_terminated_pod_without_finalizers_is_deleted() -> None:
    cluster = await Cluster().start()
    await ended(cluster, "")
    assert not await cluster.exists("pods", "one")


async def test_a_terminated_pod_with_a_finalizer_keeps_its_final_status() -> None:
    cluster = await Cluster().start()
    await ended(cluster, "batch.kubernetes.io/job-tracking")
    held = await cluster.get("pods", "one")
    assert (held.status.phase, held.metadata.HasField("deletionTimestamp")) == ("Succeeded", True)


async def report_phase(cluster: Cluster, uid: str, phase: str) -> None:
    report = PodStatusReport(namespace="default", name="one", uid=uid, status=PodStatus(phase=phase))
    await PodStatusWriter(cluster.api, cluster.api.flow, cluster.clock).store("n1", [report])


async def test_a_new_status_needs_no_quorum_round_before_its_write() -> None:
    cluster = await Cluster().start()
    made = await cluster.create(pod("one", node="n1"))
    barriers = cluster.raft.barriers
    await report_phase(cluster, made.metadata.uid, "Running")
    assert cluster.raft.barriers == barriers
    assert (await cluster.get("pods", "one")).status.phase == "Running"


async def test_a_replica_that_is_behind_loses_no_status() -> None:
    leader = Cluster()
    follower = Cluster(join=leader, name="r2", seed=2)
    await leader.start()
    follower.raft.lags = True
    uid = (await leader.create(pod("one", node="n1"))).metadata.uid
    await report_phase(follower, uid, "Running")  # the follower does not have the pod yet
    assert (await leader.get("pods", "one")).status.phase == "Running"
    await report_phase(leader, uid, "Unknown")
    await report_phase(follower, uid, "Running")  # in the follower's store, the pod has this status already
    assert (await leader.get("pods", "one")).status.phase == "Running"


async def test_the_reports_of_an_agent_that_has_moved_need_one_quorum_round_and_none_is_lost() -> None:
    leader = Cluster()
    follower = Cluster(join=leader, name="r2", seed=2)
    await leader.start()
    names = ("other", "third", "one")
    uids = [(await leader.create(pod(name, node="n1"))).metadata.uid for name in names]
    reports = [
        PodStatusReport(namespace="default", name=name, uid=uid, status=PodStatus(phase="Running"))
        for name, uid in zip(names, uids, strict=True)
    ]
    writer = PodStatusWriter(follower.api, follower.api.flow, follower.clock)
    await writer.store("n1", reports)
    follower.raft.lags = True
    await report_phase(leader, uids[-1], "Unknown")  # in the follower's store, the pod still has the reported status
    barriers = follower.raft.barriers
    await writer.store("n1", reports)
    assert follower.raft.barriers == barriers + 1
    assert (await leader.get("pods", "one")).status.phase == "Running"


async def test_without_a_quorum_a_batch_repeats_one_read_and_not_all_its_writes(monkeypatch) -> None:
    cluster = await Cluster().start()
    pods = [await cluster.create(pod(f"p{number}", node="n1")) for number in range(50)]
    reports = [
        PodStatusReport(namespace="default", name=one.metadata.name, uid=one.metadata.uid, status={"phase": "Running"})
        for one in pods
    ]
    calls = []

    async def refuse(request):
        calls.append(request)
        raise UnavailableError(Code.UNAVAILABLE, "no leader")

    async def wait(seconds):
        for _ in range(10 * seconds):
            cluster.clock.advance(0.1)
            for _ in range(20):
                await asyncio.sleep(0)

    with monkeypatch.context() as outage:
        outage.setattr(cluster.api, "get", refuse)
        storing = asyncio.create_task(
            PodStatusWriter(cluster.api, cluster.api.flow, cluster.clock).store("n1", reports)
        )
        await wait(10)
    assert len(calls) < 20
    await wait(1)
    await storing
    assert {(await cluster.get("pods", one.metadata.name)).status.phase for one in pods} == {"Running"}


def test_the_conditions_of_a_resize_end_when_the_agent_no_longer_reports_them() -> None:
    types = ("PodScheduled", "PodResizePending", "PodResizeInProgress")
    stored = PodStatus(conditions=[PodCondition(type=one, status="True") for one in types])
    assert [one.type for one in merged_status(stored, PodStatus()).conditions] == ["PodScheduled"]


def test_a_report_neither_reverts_nor_revives_the_conditions_of_controllers() -> None:
    stored = PodStatus(conditions=[PodCondition(type="test/closed", status="False")])
    types = ("Ready", "test/closed", "test/removed", "DisruptionTarget")
    reported = PodStatus(conditions=[PodCondition(type=one, status="True") for one in types])
    assert list(merged_status(stored, reported).conditions) == [reported.conditions[0], *stored.conditions]
    reported.conditions[3].reason = "TerminationByKubelet"
    assert reported.conditions[3] in merged_status(stored, reported).conditions


def test_the_reason_and_message_of_another_writer_last_as_long_as_the_phase() -> None:
    stored = PodStatus(phase="Running", reason="Noted", message="by hand")
    assert merged_status(stored, PodStatus(phase="Running")) == stored
    assert merged_status(stored, PodStatus(phase="Failed")) == PodStatus(phase="Failed")


async def test_a_late_report_does_not_revive_a_finished_pod() -> None:
    cluster = await Cluster().start()
    made = await cluster.create(pod("one", node="n1"))
    await cluster.patch("pods", "one", {"status": {"phase": "Failed", "reason": "GivenUp"}}, subresource="status")
    await report_phase(cluster, made.metadata.uid, "Running")
    status = (await cluster.get("pods", "one")).status
    assert (status.phase, status.reason) == ("Failed", "GivenUp")


async def test_the_final_status_precedes_the_deletion_but_cannot_prevent_it(monkeypatch) -> None:
    cluster, phases = await Cluster().start(), []

    async def refuse(request):
        phases.append(request.object.pod.status.phase)
        raise ApiError(Code.RESOURCE_EXHAUSTED, "the store is full")

    monkeypatch.setattr(cluster.api, "update_status", refuse)
    await ended(cluster, "")
    assert (phases, await cluster.exists("pods", "one")) == (["Succeeded"], False)


@pytest.mark.parametrize(
    ("action", "code", "runs"), [("Restart", 42, True), ("Restart", 1, False), ("RestartAllContainers", 1, True)]
)
def test_a_restart_rule_lets_a_terminated_container_run_again(action, code, runs) -> None:
    stored = pod("one")
    container = stored.spec.containers[0]
    container.restartPolicy = "Never"
    container.restartPolicyRules.add(action=action, exitCodes={"operator": "In", "values": [42]})
    stored.status.containerStatuses.add(name=container.name, state={"terminated": {"exitCode": code}})
    status = PodStatus(containerStatuses=[{"name": container.name, "state": {"running": {}}}])
    make_acceptable(status, stored)
    assert status.containerStatuses[0].state.HasField("running") == runs
