"""The client of Kubernetes' API retries what a dead server has not answered, and continues its watches."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.flood.kube import KubeClient, RequestFailedError


@asynccontextmanager
async def answering(*answers: tuple[int, str]) -> AsyncIterator[tuple[KubeClient, list[dict[str, str]]]]:
    """Serve these statuses and bodies in turn. Yield a client and the queries of its requests."""
    queries: list[dict[str, str]] = []

    async def answer(request: web.BaseRequest) -> web.Response:
        status, body = answers[len(queries)]
        queries.append(dict(request.query))
        return web.Response(status=status, text=body)

    async with RawTestServer(answer) as server, aiohttp.ClientSession() as session:
        yield KubeClient(session, [f"http://{server.host}:{server.port}"]), queries


def event(kind: str, version: str) -> str:
    return json.dumps({"type": kind, "object": {"metadata": {"resourceVersion": version}, "code": 410}}) + "\n"


async def test_a_repeated_create_that_finds_its_object_has_succeeded() -> None:
    async with answering((503, "no leader"), (409, "exists")) as (client, queries):
        await client.create("/pods", [{}])
    assert len(queries) == 2


async def test_a_first_create_that_finds_its_object_is_refused() -> None:
    async with answering((409, "exists")) as (client, _):
        with pytest.raises(RequestFailedError, match="POST /pods was refused with status 409: exists"):
            await client.create("/pods", [{}])


async def test_all_pages_of_a_list_are_read() -> None:
    pages = ({"metadata": {"continue": "next"}, "items": [1]}, {"metadata": {}, "items": [2]})
    async with answering(*((200, json.dumps(page)) for page in pages)) as (client, queries):
        assert [item async for item in client.items("/pods")] == [1, 2]
    assert queries[1]["continue"] == "next"


async def test_a_watch_continues_after_its_last_whole_event_and_starts_again_if_that_was_compacted() -> None:
    bodies = (event("ADDED", "7") + '{"type": "MODI', event("ERROR", ""), event("ADDED", "9"))
    async with answering(*((200, body) for body in bodies)) as (client, queries):
        events = client.watch("/nodes")
        assert [(await anext(events))[1]["metadata"]["resourceVersion"] for _ in range(2)] == ["7", "9"]
        await events.aclose()
    assert [query["resourceVersion"] for query in queries] == ["", "7", ""]
