"""What a node may read and write: its own Node and its own pods, and nothing that stops other components."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from controlplane.api.access.node_access import why_never_for_agent, why_not_for_agent
from controlplane.api.access.node_restriction import may_annotate, why_restricted
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.base.security.identity import node
from controlplane.client.interface import InvalidError
from controlplane.network.plan import ADDRESS_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Event, Node, Pod, PodStatus
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2
from tests.unit.api.access.access_support import Gate, RefusedError
from tests.unit.api.session_rig import Rig
from tests.unit.api.support import Cluster, pod

RESTRICTED = "node-restriction.kubernetes.io/finance"


async def test_a_node_cannot_end_the_pod_of_another_node_with_a_report(rig: Rig) -> None:
    """Regression: a node could report any pod as terminated, which deleted that pod. Every EndpointSlice contains pod
    UIDs."""
    for name in ("n1", "n2"):
        await rig.agent(name).hello()
    foreign = await rig.bound_pod("p", "n2")
    unbound = await rig.client.create(pod("q"))
    reports = [
        node_pb2.PodStatusReport(namespace="default", name=p.metadata.name, uid=p.metadata.uid, terminated=True)
        for p in (foreign, unbound)
    ]
    await rig.agents[0].report(1, *reports)
    assert [ack.sequence for ack in rig.agents[0].all("status_ack")] == [1]
    assert {p.metadata.name for p in (await rig.client.list(Pod)).items} == {"p", "q"}
    await rig.agents[1].report(1, reports[0])
    assert {p.metadata.name for p in (await rig.client.list(Pod)).items} == {"q"}


async def test_an_agent_cannot_set_labels_that_isolate_workloads(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    await rig.agent("n1").hello(**{RESTRICTED: "yes", f"sub.{RESTRICTED}": "yes", "zone": "a"})
    stored = await rig.client.get(Node, "n1")
    assert dict(stored.metadata.labels) == {"zone": "a"}
    assert f"event=label_refused node=n1 label='{RESTRICTED}'" in caplog.text
    stored.metadata.labels[RESTRICTED] = "no"
    await rig.client.update(stored)
    await rig.agent("n1", boot_id="b2").hello(**{RESTRICTED: "yes", "zone": "b"})
    assert dict((await rig.client.get(Node, "n1")).metadata.labels) == {"zone": "b", RESTRICTED: "no"}


@pytest.mark.parametrize(
    ("field", "key", "is_allowed"),
    [
        ("labels", "node-role.kubernetes.io/control-plane", False),
        ("labels", "kubernetes.io/role", False),
        ("labels", "example.k8s.io/a", False),
        ("labels", "node.kubernetes.io/pool", True),
        ("labels", "topology.kubernetes.io/zone", True),
        ("labels", "notkubernetes.io/a", True),
        ("annotations", "quarterdeck.dev/stopped", False),
        ("annotations", "quarterdeck.dev/removal-requested", False),
        ("annotations", "example.com/a", True),
    ],
)
async def test_a_session_and_the_api_let_a_node_set_the_same_keys(rig: Rig, field: str, key: str, is_allowed) -> None:
    said = Node(metadata={"name": "n1", field: {key: "a"}})
    hello = node_pb2.Hello(node_name="n1", node=said, protocol_version=1)
    await rig.agent("n1").send(node_pb2.AgentMessage(hello=hello))
    assert (key in getattr((await rig.client.get(Node, "n1")).metadata, field)) == is_allowed
    assert (not why_restricted("n1", kind_of_resource("nodes"), said, None)) == is_allowed


def test_only_agents_may_publish_the_address_of_their_tunnel() -> None:
    assert may_annotate(ADDRESS_ANNOTATION, is_agent=True)
    assert not may_annotate(ADDRESS_ANNOTATION, is_agent=False)


async def test_a_node_cannot_give_its_pod_devices_in_either_protocol(rig: Rig) -> None:
    await rig.agent("n1").hello()
    mine = await rig.bound_pod("p", "n1")
    status = PodStatus(phase="Running", extendedResourceClaimStatus={"resourceClaimName": "of-others"})
    status.resourceClaimStatuses.add(name="gpu", resourceClaimName="of-others")
    report = node_pb2.PodStatusReport(namespace="default", name="p", uid=mine.metadata.uid, status=status)
    await rig.agents[0].report(1, report)
    stored = await rig.client.get(Pod, "p", namespace="default")
    assert stored.status.phase == "Running"
    assert b"of-others" not in stored.SerializeToString()
    changed = Pod(metadata=mine.metadata, spec=mine.spec, status=status)
    assert "resource claim statuses" in why_restricted("n1", kind_of_resource("pods"), changed, mine)


async def test_a_reported_pod_address_must_be_an_ip_address(rig: Rig) -> None:
    """Regression: one pod with an invalid address froze a Service's endpoints, including those on other nodes."""
    await rig.agent("n1").hello()
    mine = await rig.bound_pod("p", "n1")
    for sequence, status in enumerate((PodStatus(podIP="10.0.0.256"), PodStatus(podIPs=[{"ip": "nonsense"}])), start=1):  # type: ignore[list-item]
        report = node_pb2.PodStatusReport(namespace="default", name="p", uid=mine.metadata.uid, status=status)
        await rig.agents[0].report(sequence, report)
        assert (await rig.client.get(Pod, "p", namespace="default")) == mine
    assert len(rig.agents[0].all("status_ack")) == 2, "the session goes on"


@pytest.mark.parametrize("text", ["lots", "-1", ""])
async def test_the_reported_quantities_of_a_node_must_be_valid(text: str) -> None:
    """Regression: an invalid quantity in a node ended the scheduler of every replica, even after a restart."""
    cluster = await Cluster().start()
    said = Node()
    said.metadata.name = "n1"
    await cluster.create(said)
    said.status.allocatable["cpu"].string = text
    for call in (cluster.create, cluster.update_status):
        with pytest.raises(InvalidError, match=r"status.allocatable.cpu: Invalid value"):
            await call(said)
    # If such a node is stored nevertheless, it can still be marked as dead.
    await cluster.put_raw(b"/registry/nodes/n1", storage.encode(kind_of_resource("nodes"), said)[0])
    said.status.conditions.add(type="Ready", status="Unknown")
    assert (await cluster.update_status(said)).status.conditions[0].status == "Unknown"


def _event(host: str, name: str = "e") -> Event:
    event = Event()
    event.metadata.name, event.metadata.namespace = name, "default"
    event.source.host = host
    return event


async def test_a_node_replaces_its_own_events_only() -> None:
    cluster = await Cluster().start()
    for host in ("n1", "n2"):
        await cluster.create(_event(host, name=f"of-{host}"))
    request = api_pb2.UpdateRequest(object=api_pb2.Object(event=_event("n1", name="of-n2")))
    assert await why_not_for_agent(node("n1"), "PUT", request, cluster.api) == "the event it replaces is of 'n2'"
    request.object.event.metadata.name = "of-n1"
    assert not await why_not_for_agent(node("n1"), "PUT", request, cluster.api)


def test_a_node_may_not_set_finalizers_on_events_or_list_configmaps() -> None:
    holding = _event("n1")
    holding.metadata.finalizers.append("example.com/never")
    create = api_pb2.CreateRequest(object=api_pb2.Object(event=holding))
    assert "no finalizers" in why_never_for_agent(node("n1"), "POST", create)
    assert not why_never_for_agent(node("n1"), "GET", settings("mine"))
    for method, request in (("LIST", api_pb2.ListRequest), ("WATCH", api_pb2.WatchRequest)):
        assert "one by one" in why_never_for_agent(node("n1"), method, request(resource="configmaps"))


@pytest.fixture
async def gate(tmp_path: Path) -> Gate:
    """A cluster with two Secrets, two ConfigMaps and a service account. The pod ``p`` on n1 uses the first of each, and
    the account."""
    made = Gate(tmp_path)
    await made.cluster.start()
    for name in ("mine", "other"):
        config_map = ConfigMap()
        config_map.metadata.name, config_map.metadata.namespace = name, "default"
        await made.cluster.create(config_map)
    for kind, name in (("Secret", "mine"), ("Secret", "registry"), ("Secret", "other"), ("ServiceAccount", "robot")):
        await made.write_directly(
            {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": "default"}}
        )
    bound = pod("p", node="n1")
    bound.spec.serviceAccountName = "robot"
    bound.spec.imagePullSecrets.add(name="registry")
    bound.spec.containers[0].envFrom.add().secretRef.localObjectReference.name = "mine"
    bound.spec.containers[0].envFrom.add().configMapRef.localObjectReference.name = "mine"
    bound.spec.volumes.add(name="v").volumeSource.persistentVolumeClaim.claimName = "mine"
    await made.cluster.create(bound)
    size, modes = {"storage": "1Gi"}, ["ReadWriteOnce"]
    for name in ("mine", "other"):
        claim = {"accessModes": modes, "resources": {"requests": size}, "volumeName": f"pv-{name}"}
        await made.write_directly(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "namespace": "default"},
                "spec": claim,
            }
        )
        source = {"accessModes": modes, "capacity": size, "hostPath": {"path": "/srv"}}
        await made.write_directly(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"pv-{name}"}, "spec": source}
        )
    return made


def volume(resource: str, name: str, for_pod: str = "p") -> api_pb2.GetRequest:
    return api_pb2.GetRequest(resource=resource, namespace="default", name=name, for_pod=for_pod)


def secret(name: str, for_pod: str = "p") -> api_pb2.GetRequest:
    return api_pb2.GetRequest(resource="secrets", namespace="default", name=name, for_pod=for_pod)


def settings(name: str, for_pod: str = "p") -> api_pb2.GetRequest:
    return api_pb2.GetRequest(resource="configmaps", namespace="default", name=name, for_pod=for_pod)


def token(account: str, *audiences: str) -> api_pb2.CreateTokenRequest:
    return api_pb2.CreateTokenRequest(
        namespace="default", service_account=account, for_pod="p", audiences=audiences, expiration_seconds=600
    )


async def test_a_node_gets_configmaps_of_its_pods(gate: Gate) -> None:
    found = await gate.ask(node("n1"), "Get", settings("mine"))
    assert found.message().metadata.name == "mine"


async def test_a_node_gets_the_claims_of_its_pods_and_their_volumes(gate: Gate) -> None:
    claim = await gate.ask(node("n1"), "Get", volume("persistentvolumeclaims", "mine"))
    bound = await gate.ask(node("n1"), "Get", volume("persistentvolumes", "pv-mine"))
    assert (claim.message().metadata.name, bound.message().metadata.name) == ("mine", "pv-mine")


async def test_a_node_reads_runtime_classes(gate: Gate) -> None:
    """RuntimeClasses tell the agent how its runtime must run pods, including static pods."""
    metadata = {"name": "gvisor"}
    await gate.cluster.apply(
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": metadata, "handler": "runsc"}
    )
    found = await gate.ask(node("n1"), "Get", api_pb2.GetRequest(resource="runtimeclasses", name="gvisor"))
    assert found.message().metadata.name == "gvisor"


async def test_a_node_gets_secrets_and_tokens_of_its_pods(gate: Gate) -> None:
    for name in ("mine", "registry"):
        found = await gate.ask(node("n1"), "Get", secret(name))
        assert found.message().metadata.name == name
    answer = await gate.ask(node("n1"), "CreateToken", token("robot"))
    user, _ = await gate.cluster.api.access.tokens.user_of(answer.token)
    assert user.name == "system:serviceaccount:default:robot"


@pytest.mark.parametrize(
    ("who", "method", "request_", "why"),
    [
        ("n1", "Get", secret("other"), "the pod does not name that secret"),
        ("n1", "Get", secret("mine", ""), "a node reads a secret for a pod"),
        ("n1", "Get", secret("mine", "gone"), "there is no such pod"),
        ("n2", "Get", secret("mine"), "the pod is not bound to this node"),
        ("n1", "Get", settings("other"), "the pod does not name that configmap"),
        ("n1", "Get", settings("mine", ""), "a node reads a configmap for a pod"),
        ("n2", "Get", settings("mine"), "the pod is not bound to this node"),
        ("n1", "List", api_pb2.ListRequest(resource="secrets"), "one by one"),
        ("n1", "Get", volume("persistentvolumeclaims", "other"), "the pod does not name that persistentvolumeclaim"),
        ("n1", "Get", volume("persistentvolumes", "pv-other"), "no claim of the pod is bound to that volume"),
        ("n1", "Get", volume("persistentvolumes", "pv-mine", ""), "a node reads a persistentvolume for a pod"),
        ("n2", "Get", volume("persistentvolumes", "pv-mine"), "the pod is not bound to this node"),
        ("n2", "CreateToken", token("robot"), "the pod is not bound to this node"),
        ("n1", "CreateToken", api_pb2.CreateTokenRequest(service_account="robot"), "a node gets a token for a pod"),
        ("n1", "CreateToken", token("default"), "the pod has another service account"),
        ("n1", "CreateToken", token("robot", "vault"), "no token for that audience"),
    ],
)
async def test_a_node_gets_no_other_secrets_and_tokens(
    gate: Gate, who: str, method: str, request_: Any, why: str
) -> None:
    with pytest.raises(RefusedError, match=f"PERMISSION_DENIED: .*{why}"):
        await gate.ask(node(who), method, request_)


def _mirror(**changes: Any) -> Pod:
    mirror = pod("web-n1", node="n1")
    mirror.metadata.annotations["kubernetes.io/config.mirror"] = "1"
    mirror.metadata.ownerReferences.add(apiVersion="v1", kind="Node", name="n1", uid="1", controller=True)
    for field, value in changes.items():
        setattr(mirror.spec, field, value)
    return mirror


def test_a_node_may_create_only_mirror_pods() -> None:
    def refusal(wanted: Pod, method: str = "POST") -> str:
        return why_never_for_agent(node("n1"), method, api_pb2.CreateRequest(object=api_pb2.Object(pod=wanted)))

    assert not refusal(_mirror())
    secretive, owned = _mirror(), _mirror()
    secretive.spec.volumes.add(name="s").volumeSource.secret.secretName = "of-others"
    owned.metadata.ownerReferences.add(kind="Node", name="n2", uid="1")
    pulling, ownerless = _mirror(), _mirror()
    pulling.spec.imagePullSecrets.add(name="of-others")
    ownerless.metadata.ClearField("ownerReferences")
    for wanted, why in (
        (pulling, "may not refer to other objects"),
        (ownerless, "whose controller is its Node"),
        (pod("web", node="n1"), "may create only the mirror pods"),
        (_mirror(nodeName="n2"), "is bound to node 'n2'"),
        (_mirror(serviceAccountName="admin"), "may not refer to other objects"),
        (secretive, "may not refer to other objects"),
        (owned, "no owner except its Node"),
    ):
        assert why in refusal(wanted)
    assert "a node writes events" in refusal(_mirror(), "PUT")


async def test_a_static_pod_gets_no_token_and_no_secret(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    cluster = await gate.cluster.start()
    uid = (await cluster.create(Node(metadata={"name": "n1"}))).metadata.uid
    request = api_pb2.CreateRequest(object=api_pb2.Object(pod=_mirror()))
    with pytest.raises(RefusedError, match="the owner must have the uid"):
        await gate.ask(node("n1"), "Create", request)
    request.object.pod.metadata.ownerReferences[0].uid = uid
    created = await gate.ask(node("n1"), "Create", request)
    stored = created.message()
    assert (stored.spec.serviceAccountName, len(stored.spec.volumes)) == ("", 0)
    token = api_pb2.CreateTokenRequest(namespace="default", service_account="default", for_pod="web-n1")
    assert "a static pod gets no objects" in await why_not_for_agent(node("n1"), "POST token", token, cluster.api)
