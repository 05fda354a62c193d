"""The load and the observations that tests of upgrades share."""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Self

from controlplane.client import EtcdClient
from controlplane.client.etcd_client import Acknowledged
from controlplane.transport.tls import Reloader
from tests.e2e.machines import Machines

#: The limit for the acknowledgement of each write. It is generous, because the machine may be busy.
_WRITE_S_MAX = 60.0


class SteadyClient:
    """Writes one key after the other in a thread of its own, during a ``with`` block."""

    def __init__(self, endpoints: list[str], admin: Reloader) -> None:
        self._endpoints = endpoints
        self._admin = admin
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))
        self.acknowledged = 0
        self.failed: list[object] = []
        self.kept = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    async def _run(self) -> None:
        async with EtcdClient(self._endpoints, credentials=self._admin, timeout_ms=int(_WRITE_S_MAX * 1000)) as client:
            while not self._stopped.is_set():
                outcome = await client.put(b"upgrade/%d" % self.acknowledged, b"x")
                if isinstance(outcome, Acknowledged):
                    self.acknowledged += 1
                else:
                    self.failed.append(outcome)
                await asyncio.sleep(0.2)
            self.kept = len((await client.get_prefix(b"upgrade/")).kvs)


def container_pids(machines: Machines, name: str) -> list[int]:
    """The processes of the started containers on a machine."""
    records = (machines.folder / name / "node" / "pods").glob("*/.agent/containers/*.json")
    return sorted(filter(None, (json.loads(path.read_text())["pid"] for path in records)))
