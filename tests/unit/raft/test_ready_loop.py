"""The loop that runs the steps of the core: when either half of a step fails, and which messages need no step."""

from __future__ import annotations

import asyncio
from concurrent.futures import Executor, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import CorruptStateError, StorageError
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Ready
from controlplane.raft.ready_loop import ReadyLoop


@pytest.mark.interpreted
async def test_a_failed_apply_is_the_reported_error_even_if_the_disk_also_fails() -> None:
    def apply(ready: Ready) -> None:
        raise CorruptStateError("the replicas disagree")

    def save(flush: object, thread: Executor) -> asyncio.Future[None]:
        saved: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        saved.set_exception(StorageError("cannot sync"))
        return saved

    core: Any = SimpleNamespace(step=Ready, apply=apply)
    storage: Any = SimpleNamespace(journal=SimpleNamespace(take_dirty=object), wal=SimpleNamespace(save=save))

    def attend(ready: Ready) -> None:
        raise AssertionError("the turn did not end")

    with ThreadPoolExecutor(1) as thread:
        loop = ReadyLoop(
            core=core,
            storage=storage,
            config=RaftConfig(),
            clock=ManualClock(),
            sync_thread=thread,
            send=lambda peer_id, message: True,
            released=lambda ready: None,
            attend=attend,
        )
        with pytest.raises(CorruptStateError, match="disagree"):
            await loop.run(lambda: False)


@pytest.mark.interpreted
async def test_a_heartbeat_is_answered_without_a_step_only_while_the_whole_log_is_durable() -> None:
    """The answer acknowledges the whole log, so the leader would count an entry that a power failure can still lose."""
    heartbeat, sent, queued, flushes = RaftMessage(), [], [], [object()]
    saved: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    core: Any = SimpleNamespace(
        step=Ready,
        apply=lambda ready: None,
        has_work=False,
        has_slow_disk=False,
        next_wake=lambda: 1e9,
        engine=SimpleNamespace(election_deadline=1e9),
        receive=lambda peer_id, message, size_bytes: queued.append(peer_id),
        receive_read_message=lambda peer_id, message: None,
        receive_without_step=lambda peer_id, message: [RaftMessage()],
    )
    wal = SimpleNamespace(save=lambda flush, thread: saved, pending=[])
    storage: Any = SimpleNamespace(
        journal=SimpleNamespace(take_dirty=lambda: flushes.pop() if flushes else None), wal=wal
    )

    async def settle() -> None:
        for _ in range(5):
            await asyncio.sleep(0)

    loop = ReadyLoop(
        core=core,
        storage=storage,
        config=RaftConfig(),
        clock=ManualClock(),
        sync_thread=Executor(),
        send=lambda peer_id, message: sent.append(peer_id) is None,
        released=lambda ready: None,
        attend=lambda ready: None,
    )
    running = asyncio.ensure_future(loop.run(lambda: False))
    await settle()
    loop.receive(1, heartbeat, 0)  # during the sync
    saved.set_result(None)
    await settle()
    loop.receive(2, heartbeat, 0)
    wal.pending.append(b"the record of an installed snapshot")
    loop.receive(3, heartbeat, 0)
    running.cancel()
    assert (sent, queued) == ([2], [1, 3])
