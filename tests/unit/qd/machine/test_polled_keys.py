"""The periodic reads of a machine share one request."""

import asyncio
from unittest.mock import AsyncMock

from controlplane.base.clock import ManualClock
from controlplane.client import EtcdClient
from controlplane.qd.machine.api_address import load_address
from controlplane.qd.machine.polled_keys import PolledKeys
from tests.unit.qd.machine.api_address_support import store_address


async def test_a_round_needs_one_request_and_sees_earlier_writes(quarterdeck):
    async with EtcdClient([quarterdeck.endpoint]) as client:
        polled = PolledKeys(client, clock := ManualClock())

        async def read_round():
            address, other = await asyncio.gather(load_address(polled), polled.get_prefix(b"/quarterdeck/x/"))
            return address, [one.value for one in other.kvs]

        assert await read_round() == ("", [])
        await store_address(client, "192.0.2.1:7410")
        await polled.put(b"/quarterdeck/x/1", b"new")
        client.get_prefixes = AsyncMock(wraps=client.get_prefixes)
        clock.advance(1)
        assert await read_round() == ("192.0.2.1:7410", [b"new"])
        assert client.get_prefixes.await_count == 1
