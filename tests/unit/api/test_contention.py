"""Concurrent writers of one object."""

from __future__ import annotations

import asyncio
import json

from controlplane.api.contention import ContendedObjects, WriterTurn
from controlplane.api.writes import ATTEMPTS_MAX
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.session_rig import Rig


async def test_many_overlapping_patches_of_one_object_all_succeed() -> None:
    """Regression: each commit made all other patches start again, until they failed with a conflict."""
    replica = Rig(1).replicas[0]
    await replica.api.bootstrap()
    commit, commits = replica.kv.txn, []

    async def slow_commit(*arguments, **options):
        commits.append(arguments)
        for _ in range(20):
            await asyncio.sleep(0)
        return await commit(*arguments, **options)

    def patch(number: int) -> api_pb2.PatchRequest:
        text = json.dumps({"metadata": {"labels": {f"writer-{number}": "done"}}}).encode()
        return api_pb2.PatchRequest(resource="namespaces", name="default", type=api_pb2.PatchRequest.MERGE, patch=text)

    replica.kv.txn, writers = slow_commit, 3 * ATTEMPTS_MAX
    answers = await asyncio.gather(*(replica.api.patch(patch(number)) for number in range(writers)))
    assert max(sum(v == "done" for v in one.namespace.metadata.labels.values()) for one in answers) == writers
    assert writers <= len(commits) < 2 * writers


async def test_a_writer_that_gives_up_passes_its_turn_on() -> None:
    contended = ContendedObjects()
    first, second, third = (WriterTurn(contended, ("leases", "default", "a")) for _ in range(3))
    await first.wait()
    gives_up, waits = asyncio.create_task(second.wait()), asyncio.create_task(third.wait())
    await asyncio.sleep(0)
    gives_up.cancel()
    second.end()
    await asyncio.sleep(0)
    assert not waits.done()
    first.end()
    await asyncio.wait_for(waits, 1)
    third.end()
    assert not third.is_contended
