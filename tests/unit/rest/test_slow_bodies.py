"""Request bodies that arrive while the definition of their kind changes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.rest.custom_kinds_support import DEFINITIONS, SHIP, SHIPS, site
from tests.unit.rest.server_support import Site

__all__ = ["site"]


async def test_an_object_may_arrive_while_its_definition_changes(site: Site) -> None:
    """Regression: the object was refused because its kind was "a Ship" and the URL wanted ships."""
    await site.ask("POST", DEFINITIONS, definition())
    await site.ask("GET", SHIPS)
    text = json.dumps(SHIP).encode()
    half, go_on = asyncio.Event(), asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        yield text[:20]
        half.set()
        await go_on.wait()
        yield text[20:]

    headers = {"Content-Type": "application/json"}
    posting = asyncio.create_task(site.http.post(site.url(SHIPS), data=body(), headers=headers))
    await half.wait()
    await asyncio.sleep(0.05)
    merge = "application/merge-patch+json"
    versions = {"spec": {"versions": [version(), version("v2", storage=False)]}}
    await site.ask("PATCH", f"{DEFINITIONS}/ships.sea.example.com", versions, merge)
    assert (await site.ask("GET", SHIPS.replace("v1", "v2")))[0] == 200
    go_on.set()
    async with await posting as answer:
        assert answer.status == 201, await answer.text()
