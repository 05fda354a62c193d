"""When trials start. A server in the test plays the processes of the trials."""

from __future__ import annotations

import asyncio

from controlplane.testing.operators import workers
from controlplane.testing.operators.records import TrialOrder, TrialRecord, json_line
from controlplane.testing.operators.scenario import Scenario


async def test_a_waiting_trial_makes_room_for_the_one_with_the_lowest_rank(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(workers, "usable_cores", lambda: 0.5)
    monkeypatch.setattr(workers, "free_bytes", lambda: 1 << 40)
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    processes, started = asyncio.Queue(), []

    async def accept(reader, writer) -> None:
        await reader.readline()
        processes.put_nowait(writer)

    pool = workers.TrialWorkers("socket", None)
    order = TrialOrder(Scenario("create", ()), 1)
    async with await asyncio.start_unix_server(accept, "socket"), asyncio.TaskGroup() as trials:
        for rank in (1, 3, 2):
            trials.create_task(pool.run(order, rank=rank, on_start=lambda rank=rank: started.append(rank)))
        writers = []
        for expected in ([1], [1, 2], [1, 2, 3]):
            writers.append(await processes.get())
            assert started == expected
            writers[-1].write(json_line({"working": False}))
        for writer in writers:
            writer.write(json_line({"record": TrialRecord()}))
            writer.close()
