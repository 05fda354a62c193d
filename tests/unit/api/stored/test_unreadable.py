"""A stored value that is not a valid object does not stop the control plane: its lists, watches, caches, sessions and
writes keep working. ``tests/unit/rest/test_unreadable.py`` shows what clients get."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.metrics import DECODE_ERRORS
from controlplane.api.registry import kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored import storage
from controlplane.api.stored.objects import ObjectStore
from controlplane.api.stored.unreadable import _log_unreadable
from controlplane.api.writes import Writes
from controlplane.kube.errors import ConflictError, InvalidError, NotFoundError, UnreadableError
from controlplane.kube.users import Attributes
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodStatus
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2
from tests.fakes.races import before_next_call
from tests.unit.api.server_watch_support import watch
from tests.unit.api.session_rig import running
from tests.unit.api.support import Cluster, config_map, pod
from tests.waiting import settle

MAPS = kind_of_resource("configmaps")
ODD = b"/registry/configmaps/default/odd"

VALUES = {
    "text": b"hello",
    "empty": b"",
    "cut": storage.encode(MAPS, config_map("odd", k="v"))[0][:-9],
    "no message inside": storage.encode(MAPS, config_map("odd"))[0].replace(b"\n\x0e", b"\n\x7e"),
    "of another name": storage.encode(MAPS, config_map("a", k="v"))[0],
    "of another kind": storage.encode(kind_of_resource("pods"), pod("odd"))[0],
}


def latin_1(obj: Any) -> bytes:
    """The object's bytes, with the word café in Latin-1 instead of UTF-8."""
    raw: bytes = obj.SerializeToString()
    return raw.replace(b"caf3", "caf\xe9".encode("latin-1"))


@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
async def test_a_list_skips_an_unreadable_value(
    cluster: Cluster, value: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: ``get -A`` failed as a whole while one key had the value ``hello``."""
    _log_unreadable.cache_clear()
    for name in ("a", "z"):
        await cluster.create(config_map(name))
    await cluster.put_raw(ODD, value)
    errors = DECODE_ERRORS.labels("", "configmaps")
    before = errors._value.get()
    assert await cluster.names("configmaps") == ["a", "z"]
    assert await cluster.names("configmaps", namespace="default", label_selector="!x") == ["a", "z"]
    page = await cluster.api.list(api_pb2.ListRequest(resource="configmaps", limit=1))
    assert await cluster.names("configmaps", limit=1, continue_token=page.continue_token) == ["z"]
    assert errors._value.get() == before + 3
    assert len([r for r in caplog.records if "event=unreadable_value" in r.getMessage()]) == 1


async def test_a_key_that_is_not_text_does_not_end_a_page(cluster: Cluster) -> None:
    """Regression: a page that ended at such a key could not name the start of the next page."""
    await cluster.put_raw(b"/registry/configmaps/default/\xff", b"hello")
    await cluster.create(config_map("b", namespace="kube-system"))
    await cluster.create(config_map("a"))
    page = await cluster.api.list(api_pb2.ListRequest(resource="configmaps", limit=1))
    assert await cluster.names("configmaps", limit=1, continue_token=page.continue_token) == ["b"]


@pytest.mark.parametrize("selector", ["", "!x"])
@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
async def test_a_watch_treats_an_unreadable_value_as_absent(cluster: Cluster, value: bytes, selector: str) -> None:
    """Regression: a watch ended at such an event, and at every attempt to resume there, so caches were stale for
    ever."""
    start = str(cluster.kv.revision)
    await cluster.put_raw(ODD, value)
    await cluster.put_raw(ODD, value + b"!")
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=ODD))
    await cluster.create(config_map("odd"))
    await cluster.put_raw(ODD, value)
    await cluster.put_raw(ODD, storage.encode(MAPS, config_map("odd"))[0])
    await cluster.delete("configmaps", "odd")
    async with watch(cluster, resource_version=start, label_selector=selector) as events:
        assert await events.take(6) == [
            f"{seen} odd" for seen in ("DELETED", "DELETED", "ADDED", "DELETED", "MODIFIED", "DELETED")
        ]


@pytest.mark.quick
async def test_get_reports_an_unreadable_value_and_delete_removes_it(cluster: Cluster) -> None:
    revision = await cluster.put_raw(ODD, b"hello")
    with pytest.raises(
        UnreadableError, match=r"stored at /registry/configmaps/default/odd is not a valid ConfigMap.*delete"
    ):
        await cluster.get("configmaps", "odd")
    with pytest.raises(UnreadableError):  # the server cannot know whether the value has this UID
        await cluster.delete("configmaps", "odd", uid="u1")
    with pytest.raises(ConflictError):
        await cluster.delete("configmaps", "odd", resource_version=str(revision - 1))
    await cluster.delete("configmaps", "odd", options=api_pb2.WriteOptions(dry_run=True))
    last = await cluster.delete("configmaps", "odd", options=api_pb2.WriteOptions(request_id=b"1" * 16))
    assert (last.metadata.name, last.metadata.namespace) == ("odd", "default")
    with pytest.raises(NotFoundError):
        await cluster.get("configmaps", "odd")


async def test_an_unreadable_pod_does_not_prevent_binding_other_pods(cluster: Cluster) -> None:
    """Regression: one such pod made the whole request of the scheduler fail."""
    await cluster.create(pod("a"))
    await cluster.put_raw(b"/registry/pods/default/odd", b"hello")
    bindings = [api_pb2.Binding(namespace="default", name=name, node_name="n1") for name in ("odd", "a")]
    results = (await cluster.api.bind(api_pb2.BindRequest(bindings=bindings))).results
    assert [(r.bound, r.reason) for r in results] == [(False, "NotFound"), (True, "")]


async def test_a_node_session_survives_an_unreadable_pod_and_recovers_when_it_is_repaired() -> None:
    """Regression: new pods stayed Pending and deleted pods stayed Terminating until every process was restarted."""
    async with running() as rig:
        agent = rig.agent("n1")
        await agent.hello()
        first = await rig.bound_pod("p1", "n1")
        kv = rig.replicas[0].kv
        key = b"/registry/pods/default/p1"
        stored = (await kv.range(etcd.RangeRequest(key=key))).kvs[0].value
        await kv.put(etcd.PutRequest(key=key, value=b"hello"))
        report = node_pb2.PodStatusReport(
            namespace="default", name="p1", uid=first.metadata.uid, status=PodStatus(phase="Running")
        )
        await agent.report(1, report)
        await rig.bound_pod("p2", "n1")
        assert [ack.sequence for ack in agent.all("status_ack")] == [1]
        assert agent.pods == {"p2"}
        await kv.put(etcd.PutRequest(key=key, value=stored))
        await settle()
        assert agent.pods == {"p1", "p2"}
        assert not agent.task.done()


async def test_a_node_whose_object_is_overwritten_registers_again() -> None:
    async with running() as rig:
        agent = rig.agent("n1")
        await agent.hello(zone="a")
        await rig.bound_pod("p1", "n1")
        await rig.replicas[0].kv.put(etcd.PutRequest(key=b"/registry/nodes/n1", value=b"hello"))
        await rig.pass_time(0.5, 0.1, agent)
        assert (await rig.client.get(Node, "n1")).metadata.labels["zone"] == "a"
        assert agent.pods == {"p1"}
        assert not agent.task.done()


async def test_a_node_gets_its_range_even_if_another_claim_is_unreadable() -> None:
    async with running() as rig:
        await rig.replicas[0].kv.put(etcd.PutRequest(key=b"/quarterdeck/podcidrs/127.128.1.0/24", value=b"\xff"))
        await rig.replicas[0].kv.put(etcd.PutRequest(key=b"/quarterdeck/podcidrs/\xff", value=b"n1"))
        agent = rig.agent("n1")
        await agent.hello()
        assert agent.all("welcome")[0].pod_cidr == "127.128.2.0/24"


@pytest.mark.parametrize(
    "change",
    [
        lambda p: p.metadata.labels.update(a="caf3"),
        lambda p: p.spec.containers[0].env.add(name="A", value="caf3"),
        lambda p: p.spec.nodeSelector.update(caf3="1"),
    ],
)
async def test_text_that_is_not_utf_8_is_refused_by_name(cluster: Cluster, change: Any) -> None:
    """Regression: some of these texts were stored and could not be shown again, and the others caused an internal
    error."""
    made = await cluster.create(pod("p"))
    change(made)
    odd = Pod.FromString(latin_1(made))
    with pytest.raises(InvalidError, match=r'Pod "p" is invalid: .*not UTF-8'):
        await cluster.update(odd)
    odd.metadata.ClearField("resourceVersion")
    odd.metadata.name = "q"
    client = Request(cluster.clock, Attributes("create"))  # controllers copy their texts from stored objects
    with pytest.raises(InvalidError, match="not UTF-8"):
        await cluster.api.create(api_pb2.CreateRequest(object=api_pb2.Object(pod=odd)), client)


async def test_stored_invalid_utf_8_is_kept_only_in_fields_where_the_api_once_accepted_it(cluster: Cluster) -> None:
    for name, change in (("env", {"env": "caf3"}), ("label", {"label": "caf3"}), ("uid", {"uid": "caf3"})):
        odd = pod(name, labels={"a": change.get("label", "")})
        odd.metadata.uid = change.get("uid", "u")
        odd.spec.containers[0].env.add(name="A", value=change.get("env", ""))
        value, raw = storage.encode(kind_of_resource("pods"), odd)
        await cluster.put_raw(f"/registry/pods/default/{name}".encode(), value.replace(raw, latin_1(odd)))
    assert await cluster.names("pods") == ["env"], "informers would end at the others, and their replicas with them"
    kept = await cluster.get("pods", "env")
    kept.status.phase = "Running"
    assert (await cluster.update_status(kept)).status.phase == "Running"


@pytest.mark.quick
@pytest.mark.parametrize(("owner", "method"), [(Writes, "remove_unreadable"), (ObjectStore, "commit")])
async def test_a_value_that_is_repaired_during_its_removal_stays(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, owner: type, method: str
) -> None:
    repaired, _ = storage.encode(MAPS, config_map("odd"))
    await cluster.put_raw(ODD, b"hello")
    before_next_call(monkeypatch, owner, method, lambda: cluster.put_raw(ODD, repaired))
    with pytest.raises(ConflictError):
        await cluster.delete("configmaps", "odd")
    assert await cluster.exists("configmaps", "odd")
