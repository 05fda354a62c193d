"""A load generator against a small HTTP server of the test: its tally, its orders and its end."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.flood import __main__ as program
from chaos.flood.generators import GeneratorFiles, GeneratorOrder


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(program, "_REPORT_S", 0.002)
    return GeneratorFiles(tmp_path, "test")


@asynccontextmanager
async def generating(files, handler, behaviour, clients, **more):
    async with RawTestServer(handler, handler_cancellation=True) as server:
        files.write(GeneratorOrder(behaviour, clients, [f"127.0.0.1:{server.port}"], **{"limit_s": 60, **more}))
        running = asyncio.create_task(program.generate(files))
        try:
            yield running
        finally:
            files.remove()  # this ends the generator
            await running


async def tally_when(files, holds):
    async with asyncio.timeout(30):
        while not holds(tally := files.tally()):  # noqa: ASYNC110 - the tally is a file
            await asyncio.sleep(0.002)
    return tally


class Watched:
    """A server that answers lists, and keeps watches open until ``ending`` is set."""

    def __init__(self):
        self.lists = 0
        self.ending = asyncio.Event()

    async def answer(self, request):
        if "watch" not in request.query:
            self.lists += 1
            return web.Response(text="{}")
        ending, response = self.ending, web.StreamResponse()
        await response.prepare(request)
        await ending.wait()
        return response


async def test_a_flood_counts_each_kind_of_answer_and_obeys_retry_after(files):
    statuses, tokens = [200, 200, 401, 500, 429], []

    async def answer(request):
        tokens.append(request.headers["Authorization"])
        status = statuses.pop(0)
        return web.Response(status=status, text="{}", headers={"Retry-After": "600"} if status == 429 else {})

    async with generating(files, answer, "list", 1, tokens=["secret"]):
        refused = await tally_when(files, lambda tally: tally.refused)
        tally = await tally_when(files, lambda tally: tally.at_s > refused.at_s + 0.05)
    assert (tally.answered, tally.denied, tally.failed, tally.refused) == (2, 1, 1, 1)
    assert tally.last_failure == "status 500"
    assert tokens == 5 * ["Bearer secret"]


async def test_a_fixed_retry_ignores_retry_after(files):
    async def refuse(request):
        return web.Response(status=429, text="{}", headers={"Retry-After": "600"})

    async with generating(files, refuse, "write", 1, retry_s=0.001):
        await tally_when(files, lambda tally: tally.refused >= 3)


async def test_disconnected_informers_list_again_and_do_not_count_as_lost(files):
    server = Watched()
    async with generating(files, server.answer, "all-pods", 20, is_steady=True):
        first = await tally_when(files, lambda tally: tally.connected == 20)
        files.write(replace(files.order(), away=12))
        await tally_when(files, lambda tally: (tally.away, tally.connected) == (12, 8))
        files.write(replace(files.order(), away=0))
        again = await tally_when(files, lambda tally: tally.connected == 20)
    assert (server.lists, again.lost) == (32, 0)
    assert again.complete_s > first.complete_s


async def test_an_informer_lists_again_when_the_server_ends_its_watch(files):
    server = Watched()
    async with generating(files, server.answer, "few-pods", 2, is_steady=True, retry_s=0.001):
        await tally_when(files, lambda tally: tally.connected == 2)
        ending, server.ending = server.ending, asyncio.Event()
        ending.set()
        await tally_when(files, lambda tally: (tally.lost, tally.connected) == (2, 2))
    assert server.lists == 4


async def test_a_generator_ends_by_itself_when_its_time_is_up(files):
    async with generating(files, Watched().answer, "list", 2, limit_s=0.02) as running:
        await asyncio.wait_for(running, 30)


def test_the_files_of_a_generator_that_was_killed_while_writing_are_removed(files, tmp_path):
    (tmp_path / ".tmp-test.tally-0123abcd").write_text("{")
    files.remove()
    assert list(tmp_path.iterdir()) == []
