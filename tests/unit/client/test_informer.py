"""Informer: the cache is correct, each change is reported once, and a broken stream loses no change."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiError, ExpiredError, ListResult, UnavailableError
from controlplane.client.shared import SharedInformers
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.client.fakes import ScriptedApi, added, bookmark, deleted, modified, pod
from tests.waiting import settle

Change = tuple[str | None, str | None]


class Rig:
    """An informer on a scripted API. It records the changes as (old version, new version)."""

    def __init__(self, *pages: ListResult[Pod] | ApiError) -> None:
        self.api = ScriptedApi(list(pages))
        self.clock = ManualClock()
        self.informer = Informer(self.api.client(), Pod, clock=self.clock, rand=SeededRand(1))
        self.changes: list[Change] = []
        self.informer.on_change(self._note)

    def _note(self, old: Pod | None, new: Pod | None) -> None:
        def label(p: Pod | None) -> str | None:
            return None if p is None else f"{p.metadata.name}@{p.metadata.resourceVersion}"

        self.changes.append((label(old), label(new)))

    async def pass_time(self, seconds: float = 2.0) -> None:
        self.clock.advance(seconds)
        await settle(20)

    @property
    def names(self) -> set[str]:
        return {p.metadata.name for p in self.informer.list()}


class Running:
    """Runs the rig's informer during a ``with`` block."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig

    async def __aenter__(self) -> Rig:
        self.task = asyncio.create_task(self.rig.informer.run())
        await settle(20)
        return self.rig

    async def __aexit__(self, *_: object) -> None:
        self.task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await self.task


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with Running(Rig(ListResult([pod("a", 3), pod("b", 5)], "10"))) as running:
        yield running


async def test_a_deferred_informer_lists_only_when_a_caller_waits_for_it() -> None:
    rig = Rig(ListResult([pod("a", 3)], "10"))
    rig.informer.defer()
    async with Running(rig):
        assert (rig.informer.is_deferred, rig.names, rig.api.watched_from) == (True, set(), [])
        await rig.informer.wait_synced()
        assert (rig.informer.is_deferred, rig.names) == (False, {"a"})


async def test_a_deferred_informer_does_not_delay_readiness_and_starts_for_a_new_leader() -> None:
    api = ScriptedApi([ListResult([pod("a", 3)], "10")])
    informers = SharedInformers(api.client(), clock=ManualClock(), rand=SeededRand(1))
    informers.of(Pod).defer()
    running = asyncio.create_task(informers.run())
    await informers.wait_synced()
    await settle(20)
    assert len(informers.of(Pod)) == 0
    await informers.wait_for(10)
    assert len(informers.of(Pod)) == 1
    running.cancel()
    await asyncio.wait([running])


async def test_the_first_list_fills_the_cache_and_is_reported_as_additions(rig: Rig) -> None:
    assert rig.informer.synced.is_set()
    assert rig.changes == [(None, "a@3"), (None, "b@5")]
    assert rig.api.watched_from == ["10"]


async def test_other_tasks_run_while_a_long_list_is_stored() -> None:
    """A manager that stored tens of thousands of pods did not report for seconds, and was killed as hung."""
    rig = Rig(ListResult([pod(f"p{number}", 3) for number in range(100)], "10"))
    rig.informer.on_change(lambda _old, _new: rig.clock.advance(0.001))
    task = asyncio.create_task(rig.informer.run())
    sizes = [0]
    while not rig.informer.synced.is_set():
        await asyncio.sleep(0)
        sizes.append(len(rig.informer))
    task.cancel()
    await asyncio.wait([task])
    assert sizes[-1] == 100
    assert max(after - before for before, after in pairwise(sizes)) <= 15


async def test_no_task_sees_a_partly_stored_relist() -> None:
    """A reader that skipped the cache until it was synced was not woken again if the last objects were unchanged."""
    before, after = ([pod(f"{prefix}{number}", 3) for number in range(20)] for prefix in "ab")
    rig = Rig(ListResult(before, "10"), ListResult(after, "20"))
    seen: set[tuple[bool, int]] = set()

    def look() -> None:
        seen.add((rig.informer.synced.is_set(), len(rig.informer)))

    def changed(_old: Pod | None, _new: Pod | None) -> None:
        rig.clock.advance(0.001)
        asyncio.get_running_loop().call_soon(look)

    async with Running(rig):
        rig.informer.on_change(changed)
        await rig.api.send(ExpiredError(Code.OUT_OF_RANGE, "compacted"))
        await rig.pass_time()
        assert rig.informer.resource_version == 20
        assert seen == {(True, 20)}


async def test_events_change_the_cache(rig: Rig) -> None:
    await rig.api.send(added(pod("c", 11)), modified(pod("a", 12)), deleted(pod("b", 13), 13))
    assert rig.names == {"a", "c"}
    assert rig.changes[2:] == [(None, "c@11"), ("a@3", "a@12"), ("b@13", None)]


async def test_a_broken_stream_resumes_without_losing_the_rest_of_a_revision(rig: Rig) -> None:
    await rig.api.send(added(pod("c", 11)), UnavailableError(Code.UNAVAILABLE, "gone"))
    await rig.pass_time()
    # Revision 11 may contain more than the event that arrived. The informer requests that revision again, and does not
    # report the known event twice.
    assert rig.api.watched_from == ["10", "10"]
    await rig.api.send(added(pod("c", 11)), added(pod("d", 11)))
    assert rig.changes[2:] == [(None, "c@11"), (None, "d@11")]
    assert rig.api.lists == 1


async def test_a_deletion_seen_twice_is_reported_once(rig: Rig) -> None:
    await rig.api.send(deleted(pod("a", 11), 11), None)
    await rig.pass_time()
    await rig.api.send(deleted(pod("a", 11), 11))
    assert rig.changes[2:] == [("a@11", None)]


async def test_a_replayed_deletion_does_not_remove_a_newer_object_of_the_same_name(rig: Rig) -> None:
    await rig.api.send(deleted(pod("a", 11), 11), added(pod("a", 12, uid="second")), None)
    await rig.pass_time()
    await rig.api.send(deleted(pod("a", 11), 11), added(pod("a", 12, uid="second")))
    assert rig.names == {"a", "b"}
    assert rig.changes[2:] == [("a@11", None), (None, "a@12")]


async def test_bookmarks_advance_the_resume_revision(rig: Rig) -> None:
    await rig.api.send(bookmark(40), None)
    await rig.pass_time()
    assert rig.api.watched_from == ["10", "40"]
    assert rig.informer.resource_version == 40


async def test_old_events_never_lower_the_resume_revision(rig: Rig) -> None:
    await rig.api.send(bookmark(40), modified(pod("a", 2)), bookmark(20))
    assert rig.informer.resource_version == 40
    assert rig.informer.get("a", "default") == pod("a", 3)


async def test_an_expired_watch_relists_and_reports_only_the_differences() -> None:
    rig = Rig(
        ListResult([pod("a", 3), pod("b", 5), pod("c", 6, uid="old")], "10"),
        ListResult([pod("a", 3), pod("c", 90, uid="new"), pod("d", 91)], "100"),
    )
    async with Running(rig):
        await rig.api.send(ExpiredError(Code.OUT_OF_RANGE, "compacted"))
        await rig.pass_time()
        assert rig.changes[3:] == [("b@5", None), ("c@6", None), (None, "c@90"), (None, "d@91")]
        assert rig.api.watched_from == ["10", "100"]


async def test_a_refused_watch_relists_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: when the replica could not read a value, the watch requested the same revision for ever, 25 times a
    second."""
    refused = ApiError(Code.INTERNAL, "a stored Pod is damaged")
    rig = Rig(ListResult([pod("a", 3)], "10"), refused, refused, ListResult([pod("b", 11)], "12"))
    async with Running(rig):
        await rig.api.send(refused)
        for _ in range(3):
            await rig.pass_time()
        assert rig.api.watched_from == ["10", "12"]
        assert rig.names == {"b"}
        assert len([r for r in caplog.records if "watch refused" in r.getMessage()]) == 1


async def test_a_restore_may_lower_the_resume_revision() -> None:
    rig = Rig(ListResult([pod("a", 3)], "10"), ListResult([pod("a", 2)], "5"))
    async with Running(rig):
        await rig.api.send(ExpiredError(Code.OUT_OF_RANGE, "from before a restore"))
        await rig.pass_time()
        assert rig.informer.resource_version == 5
        assert rig.changes[1:] == [("a@3", "a@2")]


async def test_pages_are_joined() -> None:
    rig = Rig(ListResult([pod("a", 3)], "10", continue_token="next"), ListResult([pod("b", 4)], "10"))
    async with Running(rig):
        assert rig.names == {"a", "b"}


async def test_a_page_that_expires_half_way_starts_the_list_again() -> None:
    rig = Rig(
        ListResult([pod("a", 3)], "10", continue_token="next"),
        ExpiredError(Code.OUT_OF_RANGE, "compacted"),
        ListResult([pod("b", 14)], "15"),
    )
    async with Running(rig):
        assert not rig.informer.synced.is_set()
        await rig.pass_time()
        assert rig.names == {"b"}


async def test_failures_back_off_with_jitter_and_an_event_resets_the_backoff() -> None:
    rig = Rig(*[UnavailableError(Code.UNAVAILABLE, "no leader")] * 4, ListResult([], "10"))
    async with Running(rig):
        waits = []
        while not rig.informer.synced.is_set():
            started = rig.clock.monotonic()
            lists = rig.api.lists
            while rig.api.lists == lists:
                rig.clock.advance(0.005)
                await settle(20)
            waits.append(rig.clock.monotonic() - started)
        assert len(waits) == 4
        for wait, ceiling in zip(waits, [0.05, 0.1, 0.2, 0.4], strict=True):
            assert ceiling / 2 <= wait <= ceiling + 0.006
        await rig.api.send(bookmark(11), None)
        await rig.pass_time(0.056)
        assert rig.api.watched_from == ["10", "11"]


async def test_an_index_follows_its_objects() -> None:
    rig = Rig(ListResult([pod("a", 3, node="n1"), pod("b", 5, node="n2")], "10"))
    rig.informer.add_index("node", lambda p: [p.spec.nodeName] if p.spec.nodeName else [])
    async with Running(rig):
        await rig.api.send(modified(pod("a", 11, node="n2")), added(pod("c", 12)), deleted(pod("b", 13, node="n2"), 13))
        assert rig.informer.by_index("node", "n1") == []
        assert [p.metadata.name for p in rig.informer.by_index("node", "n2")] == ["a"]
        assert rig.informer.index_keys("node") == ["n2"]


async def test_an_index_added_late_contains_the_cached_objects(rig: Rig) -> None:
    rig.informer.add_index("name", lambda p: [p.metadata.name])
    assert rig.informer.by_index("name", "a") == [pod("a", 3)]
    with pytest.raises(ValueError, match="already has an index name"):
        rig.informer.add_index("name", lambda p: [])


async def test_a_handler_added_late_gets_the_cached_objects(rig: Rig) -> None:
    seen: list[str] = []
    rig.informer.on_change(lambda old, new: seen.append(new.metadata.name if new else "-"))
    assert sorted(seen) == ["a", "b"]


async def test_an_exception_of_a_handler_propagates() -> None:
    rig = Rig(ListResult([], "1"))

    def broken(old: Pod | None, new: Pod | None) -> None:
        raise LookupError("handler bug")

    rig.informer.on_change(broken)
    task = asyncio.create_task(rig.informer.run())
    await settle(20)
    await rig.api.send(added(pod("a", 2)))
    with pytest.raises(LookupError, match="handler bug"):
        await task


async def test_after_an_expired_watch_the_cache_is_not_synced_until_the_relist_is_reported() -> None:
    rig = Rig(ListResult([pod("a", 3)], "10"), ListResult([pod("a", 2)], "1000"))
    told: list[int] = []
    rig.informer.on_relist(lambda: told.append(rig.informer.resource_version))
    async with Running(rig):
        assert told == []
        assert rig.informer.synced.is_set()
        await rig.api.send(None)
        await rig.pass_time()
        assert told == [], "a stream that merely broke goes on"
        await rig.api.send(ExpiredError(Code.OUT_OF_RANGE, "compacted"))
        assert not rig.informer.synced.is_set()
        await rig.pass_time()
        assert told == [1000]
        assert rig.informer.synced.is_set()
