"""``node.cleanup`` removes the pods that an agent has left."""

from __future__ import annotations

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from node.cleanup import remove_pods
from node.layout import Layout
from node.runtime import procs
from node.runtime.process import ProcessRuntime
from tests.unit.node.runtime.process_support import alive, run


async def test_a_pod_that_outlived_its_agent_is_killed_and_removed(layout: Layout) -> None:
    procs.restore_child_signals()
    agent, cleaner = (ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand()) for _ in range(2))
    await agent.start()
    container = await run(agent, "sleep", "600")
    await agent.close()
    assert alive(container.pid)
    await remove_pods(cleaner, layout)
    assert not alive(container.pid)
    assert layout.pod_uids() == []
