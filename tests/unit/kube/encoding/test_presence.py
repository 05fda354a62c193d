"""An empty field and an absent field are equal where Kubernetes' Go types make them equal. They differ where the Go
type is a pointer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.text_format import Parse

from controlplane.api.registry import KINDS
from controlplane.base.rand import SeededRand
from controlplane.kube.encoding.presence import keep_form, same
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, DeploymentSpec
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodSpec, ResourceRequirements, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointConditions, EndpointPort
from controlplane.pb.k8s.resource_pb2 import Quantity
from tests.unit.api.support import Cluster, config_map, node, pod, service
from tests.unit.kube.encoding.presence_support import written_out

#: Messages without a field and with the field empty, which are the same object in Go.
ONE = [
    (PodSpec, "", "hostNetwork: false"),
    (PodSpec, "", "securityContext {}"),
    (PodSpec, "", 'nodeName: "" dnsPolicy: "" serviceAccountName: ""'),
    (PodSpec, "containers { name: 'a' }", "containers { name: 'a' workingDir: '' tty: false resources {} }"),
    (PodSpec, "containers { env { name: 'A' } }", "containers { env { name: 'A' value: '' } }"),
    (PodSpec, "volumes { volumeSource { emptyDir {} } }", "volumes { volumeSource { emptyDir { medium: '' } } }"),
    (
        PodSpec,
        "containers { lifecycle { preStop { httpGet {} } } }",
        "containers { lifecycle { preStop { httpGet { path: '/' scheme: 'HTTP' } } } }",
    ),
    (DeploymentSpec, "replicas: 1", "replicas: 1 minReadySeconds: 0 paused: false template { spec {} }"),
    (Deployment, "", "metadata { creationTimestamp {} generateName: '' } status {}"),
    (Service, "", "spec { clusterIP: '' publishNotReadyAddresses: false }"),
    (
        ResourceRequirements,
        "limits { key: 'cpu' value { string: '1' } }",
        "limits { key: 'cpu' value { string: '1000m' } }",
    ),
]
#: The same pairs, but as two different objects in Go: a nil pointer, and a pointer to a zero value.
TWO = [
    (DeploymentSpec, "", "replicas: 0"),
    (DeploymentSpec, "", "revisionHistoryLimit: 0"),
    (DeploymentSpec, "", "selector {}"),
    (PodSpec, "", "securityContext { runAsUser: 0 }"),
    (PodSpec, "", "automountServiceAccountToken: false"),
    (PodSpec, "", "terminationGracePeriodSeconds: 0"),
    (PodSpec, "", "enableServiceLinks: false"),
    (PodSpec, "containers { securityContext {} }", "containers { securityContext { privileged: false } }"),
    (PodSpec, "containers {}", "containers { lifecycle {} }"),
    (
        PodSpec,
        "containers { lifecycle { preStop { httpGet {} } } }",
        "containers { lifecycle { preStop { httpGet { path: '/stop' } } } }",
    ),
    (PodSpec, "volumes { name: 'a' }", "volumes { name: 'a' volumeSource { emptyDir {} } }"),
    (EndpointConditions, "", "ready: false"),
    (EndpointPort, "", "name: ''"),
    (
        ResourceRequirements,
        "limits { key: 'cpu' value { string: '1' } }",
        "limits { key: 'cpu' value { string: '2' } }",
    ),
]


@pytest.mark.parametrize(("kind", "absent", "empty"), ONE)
def test_they_are_one(kind: type[Message], absent: str, empty: str) -> None:
    assert same(Parse(absent, kind()), Parse(empty, kind()))
    assert same(Parse(empty, kind()), Parse(absent, kind()))


@pytest.mark.parametrize(("kind", "absent", "empty"), TWO)
def test_they_are_two(kind: type[Message], absent: str, empty: str) -> None:
    assert not same(Parse(absent, kind()), Parse(empty, kind()))
    assert not same(Parse(empty, kind()), Parse(absent, kind()))


def _filled(message: Any, rand: SeededRand, depth: int = 0) -> Any:
    """Set about half of the message's fields, and half of those to their empty values. Maps have no presence."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if depth > 6 or rand.random() < 0.5 or (field.message_type and field.message_type.GetOptions().map_entry):
            continue
        if field.message_type is None:
            if not field.is_repeated:
                setattr(message, field.name, type(value)() if rand.random() < 0.5 else _other(value))
        elif field.is_repeated:
            _filled(value.add(), rand, depth + 1)
        else:
            value.SetInParent()
            _filled(value, rand, depth + 1)
    return message


def _other(value: Any) -> Any:
    if isinstance(value, bool):
        return not value
    return value + (7 if isinstance(value, int) else b"7" if isinstance(value, bytes) else "7")


@pytest.mark.parametrize("made", [pod("a"), service("a"), config_map("a"), node("a")], ids=lambda o: type(o).__name__)
async def test_an_object_from_a_client_in_go_is_the_same(made: Any) -> None:
    cluster = await Cluster().start()
    if isinstance(made, Pod):  # the volume of the pod's token has a random name
        made.spec.automountServiceAccountToken = False
    ours, theirs = await cluster.create(made), written_out(made)
    theirs.metadata.name = "b"
    theirs = await cluster.create(theirs)
    for name in ("name", "uid", "resourceVersion"):
        setattr(theirs.metadata, name, getattr(ours.metadata, name))
    if isinstance(theirs, Service):
        theirs.spec.clusterIP = theirs.spec.clusterIPs[0] = ours.spec.clusterIP
    assert same(ours, theirs)
    assert (await cluster.update(written_out(ours))) == ours, "nothing was written"


def _scalars(message: Any) -> Iterator[tuple[Any, FieldDescriptor]]:
    for field, value in message.ListFields():
        if field.message_type is None:
            if not field.is_repeated:
                yield message, field
        elif not field.message_type.GetOptions().map_entry:
            for inner in value if field.is_repeated else [value]:
                yield from _scalars(inner)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.resource)
def test_a_new_state_in_another_form_becomes_the_old_one_and_any_change_stays(kind: Any) -> None:
    for seed in range(15):
        rand = SeededRand(f"{kind.kind} {seed}")
        old = _filled(kind.message(), rand)
        new = kind.message.FromString(old.SerializeToString())
        dropped = 0
        for holder, field in list(_scalars(new)):
            bare = type(holder)()
            bare.CopyFrom(holder)
            bare.ClearField(field.name)
            if getattr(holder, field.name) == getattr(bare, field.name) and same(bare, holder):
                holder.ClearField(field.name)
                dropped += 1
        assert same(new, old)
        keep_form(new, old)
        assert new.SerializeToString(deterministic=True) == old.SerializeToString(deterministic=True)
        for holder, field in list(_scalars(new)):
            if isinstance(holder, Quantity):
                continue
            before = getattr(holder, field.name)
            setattr(holder, field.name, _other(before))
            assert not same(new, old), field.full_name
            setattr(holder, field.name, before)
