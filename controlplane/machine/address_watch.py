"""Tells the cluster's diagnosis when no machine holds the address of ``qd api-address``.

Every machine with a replica checks the address, because the leader's command may be the part that has failed. A machine
reports each outage once, and any machine that reaches the address withdraws the report.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from controlplane.base.options import split_address
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.published import publish, publish_request
from controlplane.machine.api_address import AddressKeys, is_movable, load_address

__all__ = ["AddressWatch"]

_TOPIC: Final = "api-address"
_CONNECT_S: Final = 3.0
#: The address needs a few seconds to move to a new leader, so single failures are not reported.
_FAILURES_MIN: Final = 3


async def _accepts(address: str) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return False
    writer.close()
    return True


class AddressWatch:
    """Checks the cluster's address from the machine ``name``. ``accepts`` tries a connection to ``host:port``."""

    def __init__(self, client: AddressKeys, name: str, accepts: Callable[[str], Awaitable[bool]] = _accepts) -> None:
        self._client = client
        self._name = name
        self._accepts = accepts
        self._failures = 0
        self._reported = False

    async def check(self) -> None:
        """Check once. Call this every few seconds. Raises ApiError."""
        address = await load_address(self._client)
        if not is_movable(address) or await self._accepts(address):
            self._failures, self._reported = 0, False
            key = publish_request(_TOPIC, []).key
            if any(one.key == key and one.value for one in (await self._client.get_prefix(key)).kvs):
                await publish(self._client, _TOPIC, [])
            return
        self._failures += 1
        if self._failures >= _FAILURES_MIN and not self._reported:
            what = f"the API address {address} does not answer {self._name}, so kubectl and kubelets cannot use it"
            remedy = (
                "The leader's machine must be in that network, and run `qd server` as root with nft. Its output has "
                "the reason (event=api_address_not_moved). Meanwhile, run `qd leader move` to another machine"
            )
            await publish(self._client, _TOPIC, [ClusterFinding("api_address_missing", what, remedy)])
            self._reported = True
