"""Streaming lists: client-go fills its caches by a watch since version 0.35, and waits for the bookmark that ends the
initial events."""

from __future__ import annotations

import json

from tests.unit.api.support import config_map
from tests.unit.rest.server_support import MAPS, TABLE, Site

STREAMED = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=60"


async def test_a_streamed_list_says_when_it_is_complete() -> None:
    async with Site() as site:
        made = await site.cluster.create(config_map("a"))
        for since in ("", "&resourceVersion=0", f"&resourceVersion={made.metadata.resourceVersion}"):
            async with site.http.get(site.url(f"{MAPS}?{STREAMED}{since}")) as answer:
                added, complete = [json.loads(await answer.content.readline()) for _ in range(2)]
            assert (added["type"], added["object"]["metadata"]["name"]) == ("ADDED", "a")
            assert complete["type"] == "BOOKMARK"
            assert complete["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}
            assert int(complete["object"]["metadata"]["resourceVersion"]) >= int(made.metadata.resourceVersion)
        async with site.http.get(site.url(f"{MAPS}?watch=1&allowWatchBookmarks=true")) as answer:
            _, bookmark = [json.loads(await answer.content.readline()) for _ in range(2)]
        # Without a version, the initial events are the default.
        assert bookmark["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}


async def test_a_streamed_table_has_its_columns_once_and_marks_its_end_without_objects() -> None:
    async with Site() as site:
        for name in "ab":
            await site.cluster.create(config_map(name))
        async with site.http.get(
            site.url(f"{MAPS}?{STREAMED}&includeObject=None"), headers={"Accept": TABLE}
        ) as answer:
            first, second, end = [json.loads(await answer.content.readline())["object"] for _ in range(3)]
    assert first["columnDefinitions"]
    assert (second["columnDefinitions"], second["rows"][0]["object"]) == (None, None)
    assert end["rows"][0]["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}
