"""Work on quarantined objects waits; all other objects are processed."""

from __future__ import annotations

import mmap

from controlplane.base.event_loop.work_marks import MARK_BYTES, QUARANTINE_S, WorkMarks
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.fakes.world import World, world


def quarantine(site: World, name: str) -> WorkMarks:
    marks = WorkMarks(mmap.mmap(-1, MARK_BYTES), [name], site.clock)
    site.manager._marks = site.scheduler._marks = marks
    return marks


def pending(name: str) -> Pod:
    pod = Pod()
    pod.metadata.name, pod.metadata.namespace = name, "default"
    pod.spec.containers.add(name="main", image="host")
    pod.status.phase = "Pending"
    return pod


def deployment(name: str) -> Deployment:
    made = Deployment()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.replicas = 1
    made.spec.selector.matchLabels["app"] = made.spec.template.metadata.labels["app"] = name
    made.spec.template.spec.containers.add(name="main", image="host")
    return made


async def test_a_quarantined_pod_stays_pending_until_its_time_has_come():
    async with world() as site:
        marks = quarantine(site, "scheduler|default/poison")
        await site.lead()
        for name in ("poison", "web"):
            await site.api.create(pending(name))
        await site.pass_time(1)
        assert {pod.metadata.name: bool(pod.spec.nodeName) for pod in site.pods()} == {"poison": False, "web": True}
        site.clock.advance(QUARANTINE_S)
        site.add_node("another")  # this makes the scheduler examine pending pods again
        await site.pass_time(1)
        assert all(pod.spec.nodeName for pod in site.pods())
        assert marks.recovered == {"scheduler|default/poison"}


async def test_a_controller_leaves_a_quarantined_object_alone_until_its_time_has_come():
    async with world() as site:
        marks = quarantine(site, "deployment|default/poison")
        await site.lead()
        for name in ("poison", "web"):
            await site.api.create(deployment(name))
        await site.pass_time(1)
        assert [pod.metadata.labels["app"] for pod in site.pods()] == ["web"]
        site.clock.advance(QUARANTINE_S)
        await site.pass_time(1)
        assert {pod.metadata.labels["app"] for pod in site.pods()} == {"poison", "web"}
        assert marks.recovered == {"deployment|default/poison"}
