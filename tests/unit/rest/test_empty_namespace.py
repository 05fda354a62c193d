"""An empty namespace in a path means all namespaces only for lists and watches."""

from __future__ import annotations

import pytest

from tests.unit.api.support import config_map
from tests.unit.rest.server_support import Site


@pytest.mark.parametrize("rest", ["configmaps", "configmaps/", "configmaps/a"])
async def test_a_deletion_with_an_empty_namespace_is_refused(site: Site, rest: str) -> None:
    await site.cluster.create(config_map("a"))
    revision = site.cluster.kv.revision
    code, status = await site.ask("DELETE", f"/api/v1/namespaces//{rest}")
    assert site.cluster.kv.revision == revision
    assert code == 400
    assert "Namespace parameter invalid" in status["message"]
