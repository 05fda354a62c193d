"""An update from an old resource version is a conflict, even if it would be invalid for the current object."""

from __future__ import annotations

import pytest

from controlplane.kube.errors import ConflictError, InvalidError
from tests.unit.api.server_bind_support import bind, binding
from tests.unit.api.support import Cluster, pod


@pytest.mark.parametrize("options", [{}, {"request_id": b"r" * 16}, {"dry_run": True}])
async def test_an_update_of_a_pod_that_was_bound_meanwhile_is_a_conflict(options: dict[str, object]) -> None:
    """Regression: the update was refused for clearing ``nodeName``, and clients retry only after conflicts."""
    cluster = await Cluster().start()
    unbound = await cluster.create(pod("a"))
    await bind(cluster, binding("a"))
    unbound.metadata.labels["new"] = "yes"
    with pytest.raises(ConflictError):
        await cluster.update(unbound, **options)
    unbound.metadata.resourceVersion = (await cluster.get("pods", "a")).metadata.resourceVersion
    with pytest.raises(InvalidError, match="nodeName"):
        await cluster.update(unbound, **options)
