"""Tells the cluster's diagnosis when no machine holds a movable address.

Every machine with a replica checks the addresses, because the holder's command may be the part that has failed. A
machine reports each outage once, and any machine that finds no fault withdraws the report.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from controlplane.base.processes.options import split_address
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.published import publish, publish_request
from controlplane.qd.machine.api_address import AddressKeys, is_movable, load_address

__all__ = ["AddressWatch"]

_TOPIC: Final = "api-address"
_CONNECT_S: Final = 3.0
#: An upgrade or a restart can cause single failures, which are not reported.
_FAILURES_MIN: Final = 3
_REMEDY: Final = (
    "`qd address list` shows whether another host has the address. Otherwise, a machine in that network must run "
    "`qd server` as root with nft; its output has the reason (event=api_address_not_moved)"
)


async def _accepts(address: str) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return False
    writer.close()
    return True


class AddressWatch:
    """Checks the cluster's addresses from the machine ``name``.

    Args:
        accepts: tries a connection to ``host:port``.
        unheld: returns the addresses for which this machine knows of no holder.
    """

    def __init__(
        self,
        client: AddressKeys,
        name: str,
        accepts: Callable[[str], Awaitable[bool]] = _accepts,
        *,
        unheld: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._client = client
        self._name = name
        self._accepts = accepts
        self._unheld = unheld
        self._failures = 0
        self._reported: list[ClusterFinding] = []

    async def check(self) -> None:
        """Check once. Call this every few seconds. Raises ApiError."""
        findings = await self._findings()
        key = publish_request(_TOPIC, []).key
        stored = next((one.value for one in (await self._client.get_prefix(key)).kvs if one.key == key), None)
        if not findings:
            self._failures, self._reported = 0, []
            if stored:
                await publish(self._client, _TOPIC, [])
            return
        self._failures += 1
        # A restore deletes the key.
        if self._failures >= _FAILURES_MIN and (findings != self._reported or stored is None):
            await publish(self._client, _TOPIC, findings)
            self._reported = findings

    async def _findings(self) -> list[ClusterFinding]:
        address, findings = await load_address(self._client), []
        if is_movable(address) and not await self._accepts(address):
            what = f"the API address {address} does not answer {self._name}, so kubectl and kubelets cannot use it"
            findings.append(ClusterFinding("api_address_missing", what, _REMEDY))
        # The connection has already judged the address of the API.
        if others := [ip for ip in self._unheld() if ip != address.rpartition(":")[0]]:
            what = f"no machine holds {', '.join(others)}, so the applications at that address cannot be reached"
            findings.append(ClusterFinding("address_missing", what, _REMEDY))
        return findings
