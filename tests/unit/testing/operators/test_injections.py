"""When a fault strikes."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.injections import injection_for
from tests.unit.testing.operators.support import call


async def test_the_snapshot_of_a_restore_has_the_users_whole_step() -> None:
    rig = Mock(site=AsyncMock(), user=Mock(idle=asyncio.Event()))
    injection_for(rig, FaultPoint("s", 1, "restore", "create/Pod/a"), lambda one: True).begin()
    write = asyncio.create_task(rig.relay.intercept(AsyncMock(call=call("create", "Pod/a"))))
    await asyncio.sleep(0)
    rig.site.snapshot.assert_not_called()
    rig.user.idle.set()
    await write
    rig.site.snapshot.assert_awaited_once()
