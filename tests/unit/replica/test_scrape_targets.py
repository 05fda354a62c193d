"""The lists of targets for Prometheus."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from aiohttp.test_utils import make_mocked_request

from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.raft.types import Member
from controlplane.replica.scrape_targets import ScrapeTargets, node_targets

MEMBERS = (*(Member(n, f"m{n}", "", "", f"10.0.0.{n}:7411") for n in (1, 2, 3)), Member(4, "", "10.0.0.4:7412", ""))


def node(name: str, ip: str = "10.0.0.9", port: str = "7414") -> Node:
    made = Node()
    made.metadata.name = name
    made.status.addresses.add(type="InternalIP", address=ip)
    if port:
        made.metadata.annotations["quarterdeck.dev/http-port"] = port
    return made


def targets_of_m1(*, unreached: Sequence[int] = (), stored: Any = None, **expected: str) -> ScrapeTargets:
    """With ``stored``, the informer has not synced, and that function lists the nodes."""
    group = Mock(status=lambda: SimpleNamespace(name="m1", members=MEMBERS))
    informer = Mock(synced=asyncio.Event(), list=lambda: [node("m1"), node("worker")])
    if stored is None:
        informer.synced.set()
    return ScrapeTargets(group, Mock(list=stored), informer, unreached=lambda: unreached, expected=expected)


async def listed(targets: ScrapeTargets, url: str) -> list[str] | int:
    (route,) = (route for route in targets.routes() if url.startswith(route.path))
    answer = await route.handler(make_mocked_request("GET", url))
    if answer.status != 200:
        return answer.status
    return sorted(group["labels"].get("replica") or group["labels"]["node"] for group in json.loads(answer.body))


def test_kubelets_and_nodes_with_an_invalid_port_are_not_targets() -> None:
    nodes = [node("a"), node("b", "fd00::1"), node("kubelet", port=""), node("odd", port="1/x")]
    assert [group["targets"] for group in node_targets(nodes)] == [["10.0.0.9:7414"], ["[fd00::1]:7414"]]


async def test_dead_and_expected_replicas_are_listed_but_unstarted_ones_are_not() -> None:
    targets = targets_of_m1(unreached=[2, 3], m7="10.0.0.7:7411")
    assert await listed(targets, "/prometheus/replicas") == ["m1", "m2", "m3", "m7"]


async def test_a_source_omits_its_machine_only_while_another_source_is_connected() -> None:
    targets = targets_of_m1(unreached=[2])
    assert await listed(targets, "/prometheus/replicas?others=m2,m3") == ["m2", "m3"]
    assert await listed(targets, "/prometheus/nodes?others=m2,m3") == ["worker"]
    assert await listed(targets, "/prometheus/replicas?others=m2,removed") == ["m1", "m2", "m3"]
    assert await listed(targets, "/prometheus/nodes?others=") == ["m1", "worker"]


async def test_a_replica_that_started_without_a_majority_lists_the_nodes_of_its_own_store() -> None:
    stored = AsyncMock(return_value=SimpleNamespace(items=[node("stored")]))
    assert await listed(targets_of_m1(stored=stored), "/prometheus/nodes") == ["stored"]
    stored.assert_awaited_once_with(Node, serializable=True)


async def test_an_unreadable_store_gives_an_error_instead_of_an_empty_list() -> None:
    stored = AsyncMock(side_effect=ApiError(Code.UNAVAILABLE, "no etcd"))
    assert await listed(targets_of_m1(stored=stored), "/prometheus/nodes") == 503
