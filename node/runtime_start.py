"""Starts the container runtime of an agent. The runtime may be down for a long time.

Meanwhile the agent has a session with a replica, in which it reports that its node is not ready, with the reason.
Without a session, the node would count as dead, and its pods would be replaced, although they are still running. The
agent starts and ends no pods before it knows which pods are running.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from controlplane.base.clock import Clock
from controlplane.pb.quarterdeck.v1.node_pb2 import Goodbye
from node.link.session import GOODBYE_MAX_S, AgentSession
from node.runtime.base import Runtime

__all__ = ["standing_by"]

#: The time in which a working runtime starts.
_SOON_S: Final = 1.0


@asynccontextmanager
async def standing_by(
    runtime: Runtime, session: AgentSession, stop: asyncio.Event, clock: Clock
) -> AsyncIterator[bool]:
    """Start the runtime, and enter the block with True. If the agent was asked to stop before the start was complete,
    enter it with False. If a session was necessary, it lasts until the end of the block, because pods are adopted in
    the block. Raises ConfigError."""
    loop = asyncio.get_running_loop()
    starting, stopping = loop.create_task(runtime.start()), loop.create_task(stop.wait())
    talking = loop.create_task(_talk(runtime, session, clock))
    try:
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        # Wait for a working runtime even if the agent stops, because the pods must end with the agent.
        await asyncio.wait({starting}, timeout=_SOON_S if runtime.trouble else None)
        if starting.done():
            starting.result()
        else:  # the pods may be running, and the next agent adopts them
            session.say_goodbye(Goodbye(reason="the agent was asked to stop"))
            await asyncio.wait({talking}, timeout=GOODBYE_MAX_S if session.connected else 0)
        yield starting.done()
    finally:
        for task in (starting, stopping, talking):
            task.cancel()
        await asyncio.gather(starting, stopping, talking, return_exceptions=True)


async def _talk(runtime: Runtime, session: AgentSession, clock: Clock) -> None:
    await clock.sleep(_SOON_S)
    while not runtime.trouble:  # the runtime reports no problem, and is only slow
        await clock.sleep(_SOON_S)
    await session.run()
