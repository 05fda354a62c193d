"""The API accepts every status that an agent reports, whatever happens to the pod and to the agent."""

from __future__ import annotations

import random

import pytest

from controlplane.api.nodes.pod_status import merged_status
from controlplane.api.nodes.reported_status import make_acceptable
from controlplane.api.rules.core import pod_status
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.runtime.base import ContainerState
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod


class Story(Machine):
    """One pod with random events. ``stored`` is its object, whose status is validated as the API does."""

    def __init__(self, layout, rand):
        self.rand, self.refusals, self.has_lost_runs = rand, [], False
        self.stored = make_pod("a", restart_policy=rand.choice(["Always", "OnFailure", "Never"]))
        spec = self.stored.spec
        spec.containers.add(name="second", image="host", restartPolicy=rand.choice([None, "Never", "OnFailure"]))
        for name, policy in rand.sample([("init", None), ("sidecar", "Always")], rand.randint(0, 2)):
            spec.initContainers.add(name=name, image="host", restartPolicy=policy)
        super().__init__(layout)
        self.runtime.check_image = lambda _image: None

    def _report(self, report):
        new, faults = Pod(), FieldErrors()
        new.CopyFrom(self.stored)
        new.status.CopyFrom(merged_status(self.stored.status, report.status))
        if self.has_lost_runs:
            make_acceptable(new.status, self.stored)
        pod_status.complete_pod_status(new, self.stored)
        pod_status.validate_pod_status(new, faults)
        pod_status.validate_pod_status_update(new, self.stored, faults)
        self.refusals += faults.causes
        self.stored = new

    async def container_ends(self):
        if running := [one for one in self.runtime.list_containers() if one.state is ContainerState.RUNNING]:
            self.runtime.end(self.rand.choice(running).id, self.rand.choice([0, 0, 1]))

    async def image_changes(self):
        self.rand.choice(self.stored.spec.containers).image += "x"

    async def debugger_is_added(self):
        added = self.stored.spec.ephemeralContainers
        added.add(ephemeralContainerCommon={"name": f"debug{len(added)}", "image": "host"})

    async def runtime_loses_ended_runs(self):
        await self.pods.abandon()
        self.has_lost_runs = True
        for one in self.runtime.list_containers():
            if one.state is ContainerState.EXITED:
                await self.runtime.remove_container(one.id)
        await self.agent_returns()

    async def pod_is_evicted(self):
        for worker in self.pods.workers.values():
            self.pods.evict(worker, "no memory", disrupted=True)

    async def pod_is_deleted(self):
        self.stored.metadata.deletionTimestamp.seconds = 1


@pytest.mark.parametrize("seed", range(30))
async def test_no_status_is_refused(layout, seed):
    """Regression: a container that was replaced for a new image was terminated, and then ran again."""
    rand = random.Random(seed)
    story = Story(layout, rand)
    changes = [story.image_changes, story.debugger_is_added, story.agent_returns, story.runtime_loses_ended_runs]
    ends = [story.pod_is_evicted, story.pod_is_deleted]
    try:
        for event in (*rand.choices([story.container_ends] * 3 + changes, k=10), rand.choice(ends)):
            await story.assigned(story.stored)
            await event()
            await story.assigned(story.stored)
            await story.clock.run_for(rand.choice([0.1, 3]))
    finally:
        await story.pods.abandon()
    assert story.stored.status.phase
    assert story.refusals == []
