"""Versions of a custom kind in the HTTP API."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.api.extensions.conversion_support import GROUP, Things, definition, thing
from tests.unit.rest.server_support import Site

THINGS = f"/apis/{GROUP}/v2/namespaces/default/things"


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    """The deprecated version v2 has a column and a Scale. The object ``a`` is stored in v1."""
    manifest = definition(v1={"size": {"type": "integer"}}, v2={"size": {"type": "integer"}})
    second = manifest["spec"]["versions"][1]
    second["deprecated"] = True
    second["additionalPrinterColumns"] = [{"name": "Host", "type": "string", "jsonPath": ".spec.host"}]
    second["subresources"]["scale"] = {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}
    async with Site() as site:
        await Things(site.cluster).define(manifest)
        await site.cluster.apply(thing("a", hostPort="h:1"))
        yield site


async def test_tables_and_scales_use_the_converted_object(site: Site) -> None:
    _, table = await site.ask("GET", THINGS, accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    assert [row["cells"] for row in table["rows"]] == [["a", "h"]]
    _, scale = await site.ask("PATCH", f"{THINGS}/a/scale", {"spec": {"replicas": 3}}, "application/merge-patch+json")
    assert scale["spec"] == {"replicas": 3}
    assert (await site.ask("GET", f"{THINGS}/a".replace("v2", "v1")))[1]["spec"] == {"hostPort": "h:1", "size": 3}


async def test_the_unconverted_kind_is_not_served(site: Site) -> None:
    assert (await site.ask("GET", f"/apis/{GROUP}"))[1]["versions"] == [
        {"groupVersion": f"{GROUP}/{name}", "version": name} for name in ("v2", "v1")
    ]
    async with site.http.get(site.url(THINGS.replace("v2", "_stored"))) as answer:
        assert answer.status == 404


@pytest.mark.parametrize(("method", "path"), [("GET", THINGS), ("GET", f"{THINGS}/a"), ("DELETE", f"{THINGS}/a")])
async def test_clients_of_a_deprecated_version_get_a_warning(site: Site, method: str, path: str) -> None:
    async with site.http.request(method, site.url(path)) as answer:
        assert answer.headers["Warning"] == f'299 - "{GROUP}/v2 Thing is deprecated"'
    async with site.http.get(site.url(THINGS.replace("v2", "v1"))) as answer:
        assert "Warning" not in answer.headers
