"""Static pods from files of the node, with and without a control plane, and their mirror pods."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, PodStatusReport
from node.layout import Layout
from node.rules.pressure import is_critical
from node.rules.static_pods import StaticPods, mirror_of
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod

WEB = """
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 7
  containers: [{name: main, image: host, command: [sleep, "%d"]}]
"""


class StaticNode(Machine):
    """A node whose agent reads a directory of manifests."""

    def __init__(self, layout: Layout, directory: Path) -> None:
        super().__init__(layout)
        self.directory = directory
        self.static = StaticPods(directory, "node-1")
        self.said: list[PodStatusReport] = []

    def _report(self, report: PodStatusReport) -> None:
        super()._report(report)
        self.said.append(report)

    def look_at_files(self) -> None:
        self.static.look()
        self.pods.set_static(self.static)

    async def look(self) -> None:
        if self.static.look():
            self.pods.set_static(self.static)
        await self.clock.run_for(1)

    def mirror(self, uid: str) -> Pod:
        """Create the missing mirror pod, as the control plane does on request."""
        (pod,) = self.pods.unmirrored()
        mirror = mirror_of(pod, "node-uid")
        mirror.metadata.uid = uid
        return mirror

    def running(self) -> list[str]:
        return [worker.pod.metadata.name for worker in self.pods.workers.values() if worker.running]


@pytest.fixture
async def node(layout: Layout, tmp_path: Path) -> AsyncIterator[StaticNode]:
    directory = tmp_path / "manifests"
    directory.mkdir()
    made = StaticNode(layout, directory)
    yield made
    await made.pods.abandon()


async def test_a_file_runs_a_pod_without_a_control_plane_and_ends_it_when_it_goes(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    assert node.running() == ["web-node-1"]
    (node.directory / "web.yaml").unlink()
    await node.look()
    assert (node.runtime.stopped, node.pods.workers) == ([("main-0", 7)], {})


async def test_a_changed_file_is_another_pod_that_starts_when_the_old_one_has_ended(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    (before,) = node.pods.workers
    (node.directory / "web.yaml").write_text(WEB % 22)
    await node.look()
    await node.clock.run_for(2)
    (after,) = node.pods.workers
    assert before != after
    assert node.starts() == [("main", 0), ("main", 0)]
    assert node.running() == ["web-node-1"]


async def test_a_file_that_cannot_be_read_costs_no_pod_its_life(
    node: StaticNode, caplog: pytest.LogCaptureFixture
) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    (node.directory / ".web.yaml.swp").write_text("not looked at")
    await node.look()
    for text, why in (("kind: [", "event=static_pod_refused"), ("apiVersion: v1\nkind: Service", "want a Pod")):
        (node.directory / "web.yaml").write_text(text)
        await node.look()
        assert why in caplog.text
        assert node.running() == ["web-node-1"]
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    assert node.starts() == [("main", 0)]


async def test_the_next_agent_takes_them_over(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    await node.agent_returns()
    node.pods.set_static(node.static)
    await node.clock.run_for(10)
    assert node.starts() == [("main", 0)]
    assert node.running() == ["web-node-1"]


async def test_the_control_plane_is_shown_it_and_cannot_end_it(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    assert node.pods.unmirrored() == []  # the agent does not know yet which mirror pods exist
    await node.assigned(make_pod("other"))
    mirror = node.mirror("m1")
    assert (mirror.metadata.name, mirror.metadata.labels["app"]) == ("web-node-1", "web")
    node.pods.assigned(Assignments(upserts=[mirror]))
    assert node.reports["m1"].status.phase == "Running"
    assert node.pods.unmirrored() == []
    mirror.metadata.deletionTimestamp.seconds = 1  # kubectl delete pod web-node-1
    node.pods.assigned(Assignments(upserts=[mirror]))
    assert node.reports["m1"].terminated
    node.pods.assigned(Assignments(removed_uids=["m1"]))
    assert node.mirror("m2").metadata.name == "web-node-1"
    assert "web-node-1" in node.running()


async def test_what_stands_for_a_pod_whose_file_has_gone_goes_too(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    await node.assigned()
    mirror = node.mirror("m1")
    node.pods.assigned(Assignments(upserts=[mirror]))
    (node.directory / "web.yaml").unlink()
    await node.look()
    assert node.reports["m1"].terminated


async def test_at_the_nodes_end_its_object_goes(node: StaticNode) -> None:
    (node.directory / "web.yaml").write_text(WEB % 1)
    await node.look()
    await node.assigned()
    node.pods.assigned(Assignments(upserts=[node.mirror("m1")]))
    await node.pods.shut_down(10)
    assert node.reports["m1"].terminated


async def test_who_writes_their_annotation_on_a_pod_makes_it_no_static_one(node: StaticNode) -> None:
    """Regression: the agent ended such a pod at its next start, because no file contained it, and did not evict it
    under pressure."""
    pod = make_pod("a")
    pod.metadata.annotations["kubernetes.io/config.source"] = "file"
    await node.assigned(pod)
    await node.agent_returns()
    node.look_at_files()
    await node.clock.run_for(10)
    await node.assigned(pod)
    assert (node.running(), node.runtime.stopped) == (["a"], [])
    assert not is_critical(pod)


async def test_of_two_files_with_one_pod_the_first_counts(node: StaticNode, caplog: pytest.LogCaptureFixture) -> None:
    """Regression: an editor's backup copy of a file ran as a pod too, and prevented a change from taking effect."""
    for name in ("web.yaml", "web.yaml~"):
        (node.directory / name).write_text(WEB % 1)
    (node.directory / "web.yaml").write_text(WEB % 22)
    await node.look()
    assert node.running() == ["web-node-1"]
    (node.directory / "web.yaml").write_text(WEB % 333)
    await node.look()
    await node.clock.run_for(10)
    (worker,) = node.pods.workers.values()
    assert (worker.running, list(worker.pod.spec.containers[0].command)) == (True, ["sleep", "333"])
    assert caplog.text.count("event=static_pod_refused") == 1
