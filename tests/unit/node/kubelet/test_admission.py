"""What an agent does with a pod that it cannot run, or can run only without some of its fields."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.core_v1_pb2 import Node, PodSpec
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments
from node.dns.pod_names import hostname_of, hosts_file
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.ignored_fields import IGNORED_FIELDS, ignored_fields
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pods import NodePods
from node.network.podips import PodIPs
from node.rules.reconcile import grace_s_of
from tests.unit.node.fake_runtime import FakeRuntime
from tests.unit.node.support import AlwaysHealthy, NoSources, make_pod
from tests.unit.node.virtual import VirtualClock

STICK = "example.com/stick"
IGNORED = {"schedulingGroup": {"podGroupName": "g"}}


class Agent:
    """The pods of a node with room for two pods. ``node`` is None while the control plane cannot be reached."""

    def __init__(self, layout, **settings):
        self.clock = VirtualClock()
        self.runtime = FakeRuntime(self.clock)
        self.node = Node(metadata={"labels": {"zone": "a"}}, status={"capacity": {STICK: {"string": "1"}}})
        self.statuses, self.warnings = {}, []
        ips = PodIPs(layout.root / "podips.json")
        ips.set_cidr("127.130.1.0/24")
        configs = ContainerConfigs(layout, NoSources(), clock=self.clock, node_name="node-1", host_ip="127.0.0.1")
        deps = WorkerDeps(self.runtime, configs, AlwaysHealthy(), self.clock, self, "127.0.0.1", configs.ignored_fields)
        self.pods = NodePods(
            layout,
            deps,
            ips,
            report=self.report,
            drop=lambda _uid: None,
            allocatable=lambda: {"pods": "2"},
            read_node=self.read_node,
            **settings,
        )

    def report(self, report):
        self.statuses[report.name] = report.status

    async def read_node(self):
        if self.node is None:
            raise StatusError(Code.UNAVAILABLE, "no leader")
        return self.node

    def event(self, _pod, event_type, reason, message):
        if event_type == "Warning":
            self.warnings.append((reason, message))

    async def gets(self, *pods):
        self.pods.assigned(Assignments(full=True, upserts=pods))
        await self.clock.run_for(20)

    def outcomes(self):
        return [status.reason or status.phase for status in self.statuses.values()]


@pytest.fixture
async def agent(layout):
    made = Agent(layout)
    running = asyncio.create_task(made.pods.run())
    yield made
    running.cancel()
    await asyncio.wait([running])
    await made.pods.abandon()


def pod_with(name="a", **spec):
    made = make_pod(name)
    made.spec.MergeFrom(PodSpec(**spec))
    return made


@pytest.mark.parametrize(
    ("name", "outcome", "warning"),
    [
        ("kernel.msgmax", "SysctlForbidden", "SysctlForbidden"),
        ("kernel/shm_rmid_forced", "Running", ""),
        ("net.core.somaxconn", "Running", ""),
    ],
)
async def test_unsafe_sysctls_are_rejected_unless_the_agent_allows_them(layout, name, outcome, warning):
    agent = Agent(layout, allowed_sysctls=["net.core.*"])
    await agent.gets(pod_with(securityContext={"sysctls": [{"name": name}]}))
    await agent.pods.abandon()
    assert agent.outcomes() == [outcome]
    assert "".join(reason for reason, text in agent.warnings if name in text) == warning


async def test_a_pod_with_an_unsupported_volume_waits_with_the_reason(agent):
    await agent.gets(pod_with(volumes=[{"name": "v", "volumeSource": {"csi": {"driver": "d"}}}], **IGNORED))
    why = "this node's agent does not support spec.volumes[0].csi (driver d); the pod needs a kubelet"
    assert (agent.runtime.started, agent.outcomes()) == ([], ["Pending"])
    assert agent.statuses["a"].containerStatuses[0].state.waiting.message == why
    assert agent.warnings == [("FailedMount", why)]


@pytest.mark.parametrize(
    ("spec", "outcome"),
    [
        ({"os": {"name": "windows"}}, "PodOSNotSupported"),
        ({"os": {"name": "linux"}}, "Running"),
        ({"nodeSelector": {"zone": "b"}}, "NodeAffinity"),
        ({"nodeSelector": {"zone": "a"}}, "Running"),
    ],
)
async def test_a_pod_that_names_the_node_is_checked_as_by_a_kubelet(agent, spec, outcome):
    await agent.gets(pod_with(**spec))
    assert (agent.outcomes(), bool(agent.runtime.started)) == ([outcome], outcome == "Running")
    assert bool(agent.statuses["a"].containerStatuses) == (outcome == "Running")


async def test_extended_resources_and_the_number_of_pods_are_limited(agent):
    pods = [make_pod(name) for name in "abcd"]
    for one in pods[:2]:
        one.spec.containers[0].resources.requests[STICK].string = "1"
    await agent.gets(*pods[:2])
    await agent.gets(*pods)
    assert sorted(agent.outcomes()) == [f"OutOf{STICK}", "OutOfpods", "Running", "Running"]


async def test_a_pod_waits_until_the_labels_of_the_node_can_be_read(agent):
    node, agent.node = agent.node, None
    await agent.gets(pod_with(nodeSelector={"zone": "a"}), make_pod("b"))
    assert list(agent.statuses) == ["b"]
    agent.node = node
    await agent.clock.run_for(2)
    assert agent.outcomes() == ["Running", "Running"]


async def test_an_empty_projected_source_adds_no_file(agent):
    await agent.gets(pod_with(volumes=[{"name": "v", "volumeSource": {"projected": {"sources": [{}]}}}]))
    assert (agent.outcomes(), agent.warnings) == (["Running"], [])


async def test_a_relative_host_path_is_not_created(agent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    await agent.gets(pod_with(volumes=[{"name": "v", "volumeSource": {"hostPath": {"path": "relative"}}}]))
    assert (agent.outcomes(), (tmp_path / "relative").exists()) == (["Pending"], False)


def test_the_longest_grace_period_fits_a_duration_of_go():
    assert grace_s_of(pod_with(terminationGracePeriodSeconds=2**63 - 1)) * 10**9 < 2**63


async def test_ignored_fields_cause_one_warning(agent):
    await agent.gets(pod_with(**IGNORED, securityContext={"seLinuxOptions": {"level": "s0"}}))
    agent.runtime.end("main-0", 1)
    await agent.clock.run_for(5)
    without = "spec.securityContext.seLinuxOptions.level, spec.schedulingGroup"
    assert agent.warnings == [("FieldsIgnored", f"This node runs the pod without {without}")]
    assert len(agent.runtime.started) == 2


@pytest.mark.parametrize("counts", [(0, 1, 2, 2), (2,)], ids=["added later", "present at the start"])
async def test_each_ephemeral_container_gets_one_warning_about_its_own_fields(agent, counts):
    common = {"image": "host", "command": ["sh"], "securityContext": {"privileged": True}}
    debuggers = [{"ephemeralContainerCommon": {"name": name, **common}} for name in "xy"]
    for count in counts:
        await agent.gets(pod_with(**IGNORED, ephemeralContainers=debuggers[:count]))
    paths = ["schedulingGroup", *(f"ephemeralContainers[{number}].securityContext.privileged" for number in range(2))]
    assert agent.warnings == [("FieldsIgnored", f"This node runs the pod without spec.{path}") for path in paths]


@pytest.mark.parametrize(
    ("has_cri", "ignored"),
    [
        (False, "volumes[1].emptyDir.medium containers[0].securityContext.privileged"),
        (True, "volumes[1].emptyDir.medium"),
    ],
)
def test_the_ignored_fields_depend_on_the_runtime_and_the_image(has_cri, ignored):
    context = {"privileged": True, "procMount": "Default", "seLinuxOptions": {}}
    spec = PodSpec(
        volumes=[{"volumeSource": {"emptyDir": {"medium": medium}}} for medium in ("Memory", "HugePages")],
        containers=[{"image": image, "securityContext": context} for image in ("host", "nginx")],
    )
    assert ignored_fields(spec, has_cri=has_cri) == [f"spec.{path}" for path in ignored.split()]


def test_every_ignored_field_exists():
    for message, rows in IGNORED_FIELDS.items():
        assert rows.keys() <= set(getattr(core_v1_pb2, message).DESCRIPTOR.fields_by_name), message


@pytest.mark.parametrize(
    ("spec", "hostname", "names"),
    [
        ({"subdomain": "s"}, "a", "a.s.default.svc.cluster.local a"),
        (
            {"subdomain": "s", "setHostnameAsFQDN": True},
            "a.s.default.svc.cluster.local",
            "a.s.default.svc.cluster.local a",
        ),
        ({"setHostnameAsFQDN": True}, "a", "a"),
        ({"subdomain": "s", "hostname": "h", "hostnameOverride": "x.example.com"}, "x.example.com", "x.example.com"),
    ],
)
def test_the_host_name_follows_the_pod(spec, hostname, names):
    pod = pod_with(**spec)
    assert hostname_of(pod) == hostname
    assert hosts_file(pod, "10.0.0.1", "").splitlines()[-1].split() == ["10.0.0.1", *names.split()]


async def test_a_pod_whose_fqdn_is_too_long_for_a_host_name_does_not_start(agent):
    await agent.gets(pod_with(subdomain="s" * 40, setHostnameAsFQDN=True))
    ((reason, message),) = agent.warnings
    assert (agent.runtime.started, reason, "is too long" in message) == ([], "FailedCreatePodSandBox", True)
