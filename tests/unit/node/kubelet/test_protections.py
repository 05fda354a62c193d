"""An agent refuses a pod whose protections it cannot enforce, but keeps the pods of an earlier release running."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import PodSpec
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pods import NodePods
from node.layout import read_json, write_json
from node.network.podips import PodIPs
from node.runtime.base import RuntimeFeatures
from tests.unit.node.fake_runtime import FakeRuntime
from tests.unit.node.support import AlwaysHealthy, NoSources, RecordedEvents, make_pod
from tests.unit.node.virtual import VirtualClock

FILTERED = {"securityContext": {"seccompProfile": {"type": "RuntimeDefault"}}}
NO_SECCOMP = {Protection.SECCOMP: "the library is missing"}


class Machine:
    """A node whose agent can be replaced while the containers keep running."""

    def __init__(self, layout):
        self.layout, self.clock, self.events = layout, VirtualClock(), RecordedEvents()
        self.runtime = FakeRuntime(self.clock)
        self.pods = self.status = None
        self.why_not_isolated = ""

    async def start_agent(self, lacking, **spec):
        if self.pods is not None:
            await self.pods.abandon()
        configs = ContainerConfigs(
            self.layout,
            NoSources(),
            clock=self.clock,
            node_name="node-1",
            host_ip="127.0.0.1",
            features=lambda: RuntimeFeatures(lacking=lacking),
        )
        ips = PodIPs(self.layout.root / "podips.json")
        ips.set_cidr("127.130.1.0/24")
        deps = WorkerDeps(self.runtime, configs, AlwaysHealthy(), self.clock, self.events, "127.0.0.1")
        deps = replace(deps, isolate=self.isolate)
        self.pods = NodePods(self.layout, deps, ips, report=self.report, drop=lambda _uid: None)
        await self.pods.adopt()
        pod = make_pod("a")
        pod.spec.MergeFrom(PodSpec(**spec))
        self.pods.assigned(Assignments(full=True, upserts=[pod]))
        await self.clock.run_for(60)

    async def isolate(self, _pod, _ip):
        return self.why_not_isolated

    async def reboot(self):
        await self.pods.abandon()
        self.pods = None
        self.runtime.end("main-0", 137)
        await self.start_agent({})

    def forget_checks(self):
        """Make the pod look as if an agent of 0.9.0 had accepted it."""
        facts = read_json(self.layout.pod_facts("uid-a"))
        del facts["is_checked"]
        write_json(self.layout.pod_facts("uid-a"), facts)

    def report(self, report):
        self.status = report.status

    async def crash_container(self):
        self.runtime.end("main-0", 1)
        await self.clock.run_for(60)


@pytest.fixture
async def machine(layout):
    made = Machine(layout)
    yield made
    await made.pods.abandon()


async def test_a_refused_pod_stays_pending_and_says_why_once(machine):
    await machine.start_agent(NO_SECCOMP, **FILTERED)
    waiting = machine.status.containerStatuses[0].state.waiting
    assert (machine.runtime.started, machine.status.phase, waiting.reason) == ([], "Pending", "ProtectionUnavailable")
    assert waiting.message == (
        "this node cannot enforce spec.securityContext.seccompProfile, which needs the package libseccomp2 or "
        "libseccomp; remove it to run without that protection. On this node, the library is missing"
    )
    assert machine.events.of("Failed") == [f"Error: ProtectionUnavailable: {waiting.message}"]


async def test_a_refused_pod_starts_when_its_node_can_enforce_the_protection(machine):
    await machine.start_agent(NO_SECCOMP, **FILTERED)
    await machine.start_agent({}, **FILTERED)
    assert machine.status.phase == "Running"


async def test_a_container_does_not_restart_without_a_protection_that_it_had(machine):
    await machine.start_agent({}, **FILTERED)
    await machine.start_agent(NO_SECCOMP, **FILTERED)
    assert machine.status.containerStatuses[0].ready
    await machine.crash_container()
    assert machine.status.containerStatuses[0].state.waiting.reason == "ProtectionUnavailable"


@pytest.mark.parametrize("has_run", [True, False])
async def test_only_a_pod_that_an_earlier_release_has_started_goes_on_without_its_protection(machine, has_run):
    await machine.start_agent({} if has_run else NO_SECCOMP, **FILTERED)
    machine.forget_checks()
    await machine.start_agent(NO_SECCOMP, **FILTERED)
    if has_run:
        await machine.crash_container()
    assert len(machine.runtime.started) == 2 * has_run
    assert len(machine.events.of("FieldsIgnored")) == has_run


async def test_a_refused_ephemeral_container_does_not_hold_up_its_pod(machine):
    debugger = {"ephemeralContainerCommon": {"name": "debug", "image": "host", "command": ["sh"], **FILTERED}}
    await machine.start_agent(NO_SECCOMP, ephemeralContainers=[debugger])
    assert machine.status.containerStatuses[0].ready
    assert machine.status.ephemeralContainerStatuses[0].state.waiting.reason == "ProtectionUnavailable"


async def test_after_a_reboot_a_pod_waits_for_its_network_policies(machine):
    """A pod that got its old address again started before the kernel had its rules."""
    await machine.start_agent({})
    machine.why_not_isolated = "the rules are not loaded"
    await machine.reboot()
    assert machine.status.containerStatuses[0].state.waiting.message == "the rules are not loaded"
    machine.why_not_isolated = ""
    await machine.clock.run_for(60)
    assert machine.status.containerStatuses[0].ready


async def test_a_pod_of_an_earlier_release_starts_after_a_reboot_although_it_cannot_be_filtered(machine):
    await machine.start_agent({})
    machine.forget_checks()
    machine.why_not_isolated = "the pod shares the network of its host"
    await machine.reboot()
    assert machine.status.containerStatuses[0].ready


async def test_a_running_pod_restarts_although_a_later_policy_cannot_be_enforced(machine):
    await machine.start_agent({})
    machine.why_not_isolated = "the pod shares the network of its host"
    await machine.start_agent({})
    await machine.crash_container()
    assert machine.status.containerStatuses[0].ready
