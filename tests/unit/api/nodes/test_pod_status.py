"""The pod object after its node has ended the pod."""

from __future__ import annotations

from controlplane.api.nodes.pod_status import PodStatusWriter, merged_status
from controlplane.pb.k8s.core_v1_pb2 import PodCondition, PodStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import PodStatusReport
from tests.unit.api.support import Cluster, pod


async def ended(cluster: Cluster, finalizer: str) -> None:
    wanted = pod("one", node="n1")
    wanted.metadata.finalizers.extend([finalizer] if finalizer else [])
    made = await cluster.create(wanted)
    report = PodStatusReport(namespace="default", name="one", uid=made.metadata.uid, terminated=True)
    report.status.phase = "Succeeded"
    await PodStatusWriter(cluster.api, cluster.clock).store("n1", [report])


async def test_it_goes() -> None:
    cluster = await Cluster().start()
    await ended(cluster, "")
    assert not await cluster.exists("pods", "one")


async def test_one_that_somebody_holds_says_how_it_ended() -> None:
    cluster = await Cluster().start()
    await ended(cluster, "batch.kubernetes.io/job-tracking")
    held = await cluster.get("pods", "one")
    assert (held.status.phase, held.metadata.HasField("deletionTimestamp")) == ("Succeeded", True)


def test_the_conditions_of_a_resize_end_when_the_agent_no_longer_reports_them() -> None:
    types = ("PodScheduled", "PodResizePending", "PodResizeInProgress")
    stored = PodStatus(conditions=[PodCondition(type=one, status="True") for one in types])
    assert [one.type for one in merged_status(stored, PodStatus()).conditions] == ["PodScheduled"]
