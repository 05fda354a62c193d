"""Lists with selectors use an index, and give the same answers as lists that examine all objects."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import selector_index, storage, versions
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.places import LAYOUT_KEY, MOVED
from controlplane.api.stored.postings import Postings
from controlplane.api.stored.selectors import (
    field_readers,
    label_terms,
    parse_selectors,
    required_term,
    required_value,
    requirements_of,
    terms_of,
)
from controlplane.base.rand import SeededRand
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, config_map, pod

PODS = kind_of_resource("pods")


async def with_pods(count: int) -> Cluster:
    """A cluster with two pods on each node."""
    cluster = await Cluster().start()
    for number in range(count):
        await cluster.create(pod(f"p{number:02}", node=f"n{number // 2}"))
    return cluster


async def on_node(cluster: Cluster, node: str, **request: Any) -> list[str]:
    return await cluster.names("pods", field_selector=f"spec.nodeName={node}", **request)


async def test_a_list_reads_only_the_pods_of_its_node_and_the_changed_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each list decoded all pods, so 1,000 nodes that connected decoded every pod 1,000 times."""
    cluster = await with_pods(40)
    await on_node(cluster, "n0")
    await cluster.create(pod("late", node="n7"))
    await cluster.create(config_map("unrelated"))
    keys: list[bytes] = []
    read = versions.read
    monkeypatch.setattr(versions, "read", lambda kind, kv: (keys.append(kv.key), read(kind, kv))[1])
    assert await on_node(cluster, "n3") == ["p06", "p07"]
    assert [storage.name_in_key(PODS, key)[1] for key in keys] == ["late", "p06", "p07"]


@pytest.mark.quick
@pytest.mark.parametrize("seed", range(3))
async def test_the_index_agrees_with_a_list_of_all_pods_after_any_changes(seed: int) -> None:
    cluster, rand = await with_pods(6), SeededRand(seed)
    await cluster.create(Namespace(metadata=ObjectMeta(name="team")))

    def one_of(*choices: str) -> str:
        return choices[int(rand.random() * len(choices))]

    for _ in range(80):
        namespace, name, node = one_of("default", "team"), one_of("a", "b", "c"), one_of("n0", "n1")
        key = storage.storage_key(PODS, namespace, name)
        match one_of("create", "create", "bind", "delete", "damage", "compact", "list", "list"):
            case "create":
                await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=key))
                await cluster.create(pod(name, namespace=namespace, node=one_of(node, ""), labels={"name": name}))
            case "bind":
                binding = api_pb2.Binding(namespace=namespace, name=name, node_name=node)
                await cluster.api.bind(api_pb2.BindRequest(bindings=[binding]))
            case "delete":
                await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=key))
            case "damage":
                await cluster.put_raw(key, b"no pod")
            case "compact":
                await cluster.kv.compact(etcd.CompactionRequest(revision=await cluster.put_raw(b"other", b"")))
            case "list":
                namespace, labels, fields = one_of(namespace, ""), one_of("", "name!=a"), f"spec.nodeName={node}"
                request = api_pb2.ListRequest(
                    resource="pods", namespace=namespace, label_selector=labels, field_selector=fields
                )
                expected = await list_page(cluster.kv, PODS, namespace, matches=parse_selectors(PODS, labels, fields))
                assert await cluster.api.page(request) == expected


@pytest.mark.parametrize("resource", ["configmaps", "services", "serviceaccounts"])
async def test_a_list_by_label_reads_only_matching_objects_once_the_index_is_built(resource: str, monkeypatch) -> None:
    monkeypatch.setattr(selector_index, "_OBJECTS_MIN", 10)
    cluster = await Cluster().start()
    kind = cluster.api.served_kinds.of_resource(resource)
    await cluster.put_raw(LAYOUT_KEY, MOVED)
    spec = {"spec": {"ports": [{"port": 80}]}} if resource == "services" else {}
    for number in range(12):
        meta = {"name": f"o{number}", "namespace": "default", "labels": {"n": str(number)}}
        manifest = {"apiVersion": "v1", "kind": kind.kind, "metadata": meta, **spec}
        await cluster.api.apply(api_pb2.ApplyRequest(manifest=json.dumps(manifest).encode()))
    for _ in range(2):
        assert await cluster.names(resource, label_selector="n=3") == ["o3"]
    keys: list[bytes] = []
    read = versions.read
    monkeypatch.setattr(versions, "read", lambda kind, kv: (keys.append(kv.key), read(kind, kv))[1])
    assert await cluster.names(resource, label_selector="n in (4,5),n!=5") == ["o4"]
    assert await cluster.names(resource, label_selector="other") == []
    assert keys == [storage.storage_key(kind, "default", "o4")]


@pytest.mark.parametrize(
    "selector",
    ["a=1", "a!=1", "a in (1,2)", "a notin (1,2)", "a", "!a", "a>1", "a<2", "a=", "a,b=2", "!a,b!=1", "c", "a=1,a=2"],
)
def test_the_postings_select_the_same_objects_as_the_selector(selector: str) -> None:
    values = [None, "", "1", "2", "x"]
    objects = {
        f"{a}/{b}".encode(): pod("p", labels={key: value for key, value in (("a", a), ("b", b)) if value is not None})
        for a in values
        for b in values
    }
    postings, matches = Postings(), parse_selectors(PODS, selector, "")
    for key, obj in {**objects, b"gone": pod("p", labels={"c": "1"})}.items():
        postings.add(key, label_terms(obj))
    postings.discard(b"gone")
    assert postings.select(requirements_of(selector, "")) == {key for key, obj in objects.items() if matches(obj)}
    term = required_term(selector, "")
    assert term is None or all(
        term in terms_of(obj, field_readers(PODS), with_labels=True) for obj in objects.values() if matches(obj)
    )


async def test_large_changes_of_other_kinds_are_replayed_in_small_steps() -> None:
    cluster = await Cluster().start()
    request = etcd.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=cluster.kv.revision + 1)
    for number in range(8):
        await cluster.put_raw(b"large-%d" % number, bytes(400_000))
    async with cluster.kv.watch(request) as responses:
        assert len((await anext(responses)).events) == 2


async def test_pages_of_one_node_continue_with_a_token() -> None:
    cluster = await with_pods(6)
    request = api_pb2.ListRequest(resource="pods", field_selector="spec.nodeName=n1", limit=1)
    first = await cluster.api.list(request)
    assert [item.pod.metadata.name for item in first.items] == ["p02"]
    assert await on_node(cluster, "n1", continue_token=first.continue_token) == ["p03"]


@pytest.mark.parametrize("steps", range(1, 6))
async def test_a_cancelled_list_does_not_spoil_the_next_one(steps: int) -> None:
    cluster = await with_pods(6)
    await on_node(cluster, "n0")
    await cluster.create(pod("late", node="n1"))
    cancelled = asyncio.create_task(on_node(cluster, "n1"))
    for _ in range(steps):
        await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert await on_node(cluster, "n1") == ["late", "p02", "p03"]


@pytest.mark.parametrize(
    ("selector", "node"),
    [
        ("spec.nodeName=n1", "n1"),
        ("status.phase!=Failed,spec.nodeName==n1", "n1"),
        ("spec.nodeName!=n1", ""),
        ("spec.nodeName=", ""),
        ("metadata.name=n1", ""),
    ],
)
def test_only_a_selector_that_requires_one_node_uses_the_index(selector: str, node: str) -> None:
    assert required_value(selector, "spec.nodeName") == node
