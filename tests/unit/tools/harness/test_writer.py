"""The timed writer reports gaps, unacknowledged writes and lost writes."""

from __future__ import annotations

import asyncio
import threading
from typing import Any, Self, cast

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.client.etcd_client import Acknowledged, EtcdClient, Failed, Outcome, Unknown
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from tools.harness.waiting import HarnessError
from tools.harness.writer import TimedWriter


class ScriptedClient:
    """Answers each write with the next step of a script, which has a duration and an outcome. Then it hangs."""

    def __init__(self, *script: tuple[float, Outcome[Any] | Exception]) -> None:
        self.clock = ManualClock(start_s=0.0)
        self.sent: list[tuple[bytes, bytes]] = []
        self.hangs, self.answers = asyncio.Event(), asyncio.Event()
        self.is_closed = False
        self._script = list(script)

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]:
        self.sent.append((key, value))
        if not self._script:
            self.hangs.set()
            await self.answers.wait()
            return Failed(Code.UNAVAILABLE, "late")
        seconds, outcome = self._script.pop(0)
        self.clock.advance(seconds)
        if isinstance(outcome, Exception):
            self.hangs.set()
            raise outcome
        return outcome

    async def close(self) -> None:
        self.is_closed = True


class StoredKeys:
    def __init__(self, revisions: dict[bytes, int]) -> None:
        self._kvs = [kv_pb2.KeyValue(key=key, mod_revision=revision) for key, revision in revisions.items()]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        return rpc_pb2.RangeResponse(kvs=[kv for kv in self._kvs if kv.key.startswith(prefix)])


async def run_script(client: ScriptedClient, **options: Any) -> TimedWriter:
    async with TimedWriter([client], b"w/", retry_s=0.0, clock=client.clock, **options) as writer:
        await client.hangs.wait()
        writer.abandon()
    return writer


async def test_failed_unknown_and_abandoned_writes_are_unacknowledged() -> None:
    client = ScriptedClient((1, Acknowledged(5, None)), (2, Failed(Code.UNAVAILABLE, "no leader")), (3, Unknown("")))
    writer = await run_script(client)
    assert [(one.began_s, one.ended_s, one.revision) for one in writer.acknowledged] == [(0, 1, 5)]
    assert [type(one.outcome) for one in writer.unacknowledged] == [Failed, Unknown, Unknown]
    assert client.is_closed


@pytest.mark.parametrize(("begin_s", "end_s", "gap_s"), [(0, 7, 5), (0, 3, 2), (2, 7, 4), (6, 20, 13), (8, 9, 1)])
async def test_only_acknowledgements_and_the_edges_end_a_gap(begin_s: float, end_s: float, gap_s: float) -> None:
    steps = (1, Acknowledged(1, None)), (2, Unknown("")), (3, Acknowledged(2, None)), (1, Acknowledged(3, None))
    assert (await run_script(ScriptedClient(*steps))).longest_gap_s(begin_s, end_s) == gap_s


async def test_an_acknowledged_write_is_lost_if_its_key_is_missing_or_has_another_revision() -> None:
    client = ScriptedClient(*((1, Acknowledged(revision, None)) for revision in (1, 2, 3)), (1, Unknown("")))
    writer = await run_script(client)
    kept, rewritten, missing = (write.key for write in writer.acknowledged)
    lost = await writer.lost(cast(EtcdClient, StoredKeys({kept: 1, rewritten: 9})))
    assert [write.key for write in lost] == [rewritten, missing]


@pytest.mark.parametrize(
    ("options", "sent"),
    [
        ({"value_bytes": 12}, [(b"w/0/000001", b"w/0/000001  "), (b"w/0/000002", b"w/0/000002  ")]),
        ({"overwrite": True}, [(b"w/0", b"1"), (b"w/0", b"2")]),
    ],
)
async def test_each_write_has_a_new_key_unless_the_writer_overwrites(options: dict[str, Any], sent: object) -> None:
    client = ScriptedClient((1, Unknown("")))
    await run_script(client, **options)
    assert client.sent == sent


async def test_the_end_of_the_block_waits_for_the_write_in_flight() -> None:
    client = ScriptedClient()
    async with TimedWriter([client], b"w/") as writer:
        await client.hangs.wait()
        asyncio.get_running_loop().call_soon(client.answers.set)
    assert [write.outcome for write in writer.unacknowledged] == [Failed(Code.UNAVAILABLE, "late")]


async def test_an_exception_of_a_client_is_raised() -> None:
    with pytest.raises(ZeroDivisionError):
        await run_script(ScriptedClient((1, ZeroDivisionError())))


async def test_waiting_for_writes_has_a_time_limit() -> None:
    with pytest.raises(HarnessError, match="until 3 more writes are acknowledged"):
        async with TimedWriter([ScriptedClient()], b"w/") as writer:
            await writer.more(3, timeout_s=0.0)


def test_a_writer_in_a_thread_raises_the_exception_of_its_client() -> None:
    has_failed = threading.Event()

    class BrokenClient(ScriptedClient):
        async def put(self, key: bytes, value: bytes) -> Outcome[Any]:
            has_failed.set()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError), TimedWriter([BrokenClient()], b"w/").in_thread():
        assert has_failed.wait(60)
