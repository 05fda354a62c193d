"""Boolean query parameters in the forms that Kubernetes' clients write."""

from __future__ import annotations

import json

import pytest

from tests.unit.api.support import config_map
from tests.unit.rest.server_support import MAPS, Site


@pytest.mark.parametrize("yes", ["true", "True", "1"])
async def test_a_watch_is_one_however_true_is_written(yes: str) -> None:
    """The Python client wrote ``True`` before its version 37."""
    async with Site() as site:
        await site.cluster.create(config_map("a"))
        async with site.http.get(site.url(f"{MAPS}?watch={yes}&allowWatchBookmarks={yes}")) as answer:
            types = [json.loads(await answer.content.readline()).get("type") for _ in range(2)]
        assert types == ["ADDED", "BOOKMARK"]
        assert (await site.ask("GET", f"{MAPS}?watch=false"))[1]["kind"] == "ConfigMapList"
