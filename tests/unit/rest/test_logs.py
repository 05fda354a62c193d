"""The query parameters that select a part of a log."""

from __future__ import annotations

import time

from tests.unit.api.support import Cluster, node, pod
from tests.unit.rest.logs_support import PATH, NotingAgents
from tests.unit.rest.server_support import Site


async def test_times_and_lengths_reach_the_node_and_nonsense_does_not() -> None:
    agents = NotingAgents()
    async with Site(Cluster(agents=agents)) as site:
        await site.cluster.create(node("n1"))
        await site.cluster.create(pod("web", node="n1"))
        before_ms = time.time_ns() // 1_000_000
        for query in ("", "?sinceSeconds=10&limitBytes=7", "?sinceTime=2026-01-31T08:00:00.5%2B01:00"):
            assert (await site.ask("GET", PATH + query))[0] == 200
        after_ms = time.time_ns() // 1_000_000
        whole, latest, dated = agents.asked
        assert not whole.HasField("since_ms")
        assert not whole.HasField("limit_bytes")
        assert before_ms <= latest.since_ms + 10_000 <= after_ms
        assert latest.limit_bytes == 7
        assert dated.since_ms == 1_769_842_800_500
        for query, code, why in (
            ("sinceSeconds=1&sinceTime=2026-01-31T08:00:00Z", 422, "at most one of"),
            ("sinceTime=yesterday", 400, "sinceTime: Invalid value"),
            ("sinceTime=2026-01-31T08:00:00", 400, "sinceTime: Invalid value"),
            ("tailLines=all", 400, "tailLines: Invalid value"),
            ("tailLines=-1", 422, 'PodLogOptions "web" is invalid: tailLines: Invalid value: -1'),
            ("limitBytes=0", 422, "limitBytes: Invalid value: 0: must be greater than 0"),
            ("sinceSeconds=0", 422, "sinceSeconds: Invalid value: 0: must be greater than 0"),
        ):
            status, refused = await site.ask("GET", f"{PATH}?{query}")
            assert (status, why in refused["message"]) == (code, True)
        assert len(agents.asked) == 3
