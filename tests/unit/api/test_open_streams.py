"""A replica ends its streams at points from which clients can resume, and not all at once."""

import asyncio
from collections import Counter

import pytest

from controlplane.api.open_streams import LeavingError, OpenStreams, StaleError, StreamKind
from controlplane.transport.ports.slow_readers import while_progressing
from tests.waiting import settle


async def stay_open(streams, kind):
    async with streams.guard(kind):
        await asyncio.Event().wait()


async def test_each_event_ends_only_its_kinds_of_streams():
    streams = OpenStreams()
    watch, endless, transfer = (asyncio.create_task(stay_open(streams, kind)) for kind in StreamKind)
    for end, task, error, others in (
        (lambda: streams.set_stale("no leader"), watch, StaleError, (endless, transfer)),
        (streams.leave, endless, LeavingError, (transfer,)),
        (streams.break_transfers, transfer, LeavingError, ()),
    ):
        await settle()
        await end()
        with pytest.raises(error):
            await task
        assert not any(one.done() for one in others)


async def test_a_held_watch_ends_only_at_its_next_release():
    streams, written = OpenStreams(), []
    with pytest.raises(LeavingError):  # noqa: PT012
        async with streams.guard(StreamKind.WATCH) as watch:
            watch.hold()
            await streams.leave()
            for event in range(3):
                await asyncio.sleep(0)
                watch.hold()
                written.append(event)
            watch.release()
    assert written == [0, 1, 2]


async def test_a_timeout_of_the_stream_itself_is_not_taken_for_its_end():
    with pytest.raises(TimeoutError):
        async with OpenStreams().guard(StreamKind.WATCH), asyncio.timeout(0):
            await asyncio.Event().wait()


async def test_thousands_of_watches_end_in_many_steps(monkeypatch):
    streams, ended_at, sleep = OpenStreams(), Counter(), asyncio.sleep
    watches = [asyncio.create_task(stay_open(streams, StreamKind.WATCH)) for _ in range(3_000)]
    await settle()
    waited = []

    async def note(seconds):
        ended_at[len(waited)] = sum(one.error is not None for one in streams._open)
        waited.append(seconds)
        for _ in range(3):
            await sleep(0)

    monkeypatch.setattr(asyncio, "sleep", note)
    await streams.set_stale("no leader")
    assert {type(one) for one in await asyncio.gather(*watches, return_exceptions=True)} == {StaleError}
    assert max(ended_at.values()) < 100
    assert 0.7 < sum(waited) <= 0.8


async def test_a_limit_for_a_reader_counts_from_its_last_progress():
    looks = []

    def progress():
        looks.append(None)
        return min(len(looks), 25)

    with pytest.raises(TimeoutError):
        async with while_progressing(progress, 0.02):
            await asyncio.Event().wait()
    assert len(looks) == 25 + 10
