"""An empty name, an empty namespace or a bad selector never widens a request. ``tests/api_diff`` covers HTTP."""

from __future__ import annotations

import pytest

from controlplane.client.http_client import HttpClient
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.server_watch_support import watch
from tests.unit.api.support import Cluster, pod


@pytest.mark.parametrize(("namespace", "name"), [("default", ""), ("", "p"), ("", "")])
async def test_a_deletion_or_eviction_needs_a_name_and_a_namespace(cluster: Cluster, namespace: str, name: str) -> None:
    await cluster.create(pod("p"))
    revision = cluster.kv.revision
    with pytest.raises(ApiError, match="Required value"):
        await cluster.delete("pods", name, namespace)
    with pytest.raises(ApiError, match="Required value"):
        await cluster.api.evict(api_pb2.EvictRequest(namespace=namespace, name=name))
    with pytest.raises(ApiError, match="Required value"):
        await cluster.delete("namespaces", "", namespace)
    assert cluster.kv.revision == revision


@pytest.mark.parametrize(
    "selector",
    [
        *({"label_selector": text} for text in ("=", "!", ",", "a in", "a=b,", "*")),
        *({"field_selector": text} for text in ("=", "!=", " ", "metadata.name", "metadata.uid!=a")),
    ],
    ids=str,
)
async def test_a_list_or_watch_with_a_bad_selector_is_refused(cluster: Cluster, selector: dict[str, str]) -> None:
    with pytest.raises(ApiError, match=r"selector|not supported"):
        await cluster.names("pods", **selector)
    with pytest.raises(ApiError, match=r"selector|not supported"):
        async with watch(cluster, "pods", **selector):
            pass


@pytest.mark.parametrize("path", ["/api/v1/namespaces/default/pods/", "/api/v1/namespaces//pods/p"])
async def test_the_http_client_does_not_send_a_deletion_with_an_empty_segment(path: str) -> None:
    async with HttpClient([], None) as client:
        with pytest.raises(ApiError, match="the name or the namespace is empty"):
            await client.ask("DELETE", path)
