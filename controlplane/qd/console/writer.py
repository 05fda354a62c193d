"""Makes a small write ten times a second, as an ordinary client would. It shows how long an election affects clients.

The writes renew a single Lease while a page is visible, and the Lease is deleted afterwards. A Lease is used because
audit policies usually skip Lease renewals. If a write has to wait for a new leader, the client retries it, and it is
applied only once.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client import AlreadyExistsError, ApiClient, ApiError, NotFoundError
from controlplane.client.fence import WAITED_OUT
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.qd.console.history import ConsoleHistory

__all__ = ["LEASE", "NAME", "PERIOD_S", "SteadyWriter"]

LEASE: Final = KindInfo(Unstructured, "Lease", "coordination.k8s.io/v1", "leases", "unstructured", True)
NAME: Final = "quarterdeck-console"
PERIOD_S: Final = 0.1
#: Delay after a refused write. The permissions of the user may change.
_REFUSED_S: Final = 5.0
_DELETE_S: Final = 1.0


class SteadyWriter:
    """Write while :meth:`run` runs, and record the results in the history.

    Attributes:
        refused: the reason why the cluster refuses the writes of this user. Empty if it accepts them or has not
            answered.
    """

    def __init__(self, client: ApiClient, history: ConsoleHistory, clock: Clock, *, namespace: str) -> None:
        self._client = client
        self._history = history
        self._clock = clock
        self._object = Unstructured(api_version=LEASE.api_version, kind=LEASE.kind)
        self._object.metadata.name = NAME
        self._object.metadata.namespace = namespace
        self._count = 0
        self.refused = ""

    async def run(self) -> None:
        """Write until cancelled."""
        self._history.begin(self._clock.monotonic())
        try:
            while True:
                began_s = self._clock.monotonic()
                await self._write(began_s)
                pause_s = _REFUSED_S if self.refused else began_s + PERIOD_S - self._clock.monotonic()
                await self._clock.sleep(max(0.0, pause_s))
        finally:
            self._history.end()
            with keep_cancellation():
                await self._clean_up()

    async def _write(self, began_s: float) -> None:
        self._count += 1
        # The clock has a resolution of milliseconds. Use a counter for the microseconds, so that each renewal changes
        # the object.
        at_s, ms = divmod(self._clock.wall_ms(), 1000)
        renewed = f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%S}.{ms:03}{self._count % 1000:03}Z"
        fields = {"spec": {"holderIdentity": NAME, "renewTime": renewed}}
        set_fields(self._object, fields)
        try:
            try:  # use a patch, because several consoles write the same object
                await self._client.patch(LEASE.as_type, NAME, fields, namespace=self._object.metadata.namespace)
            except NotFoundError:
                await self._client.create(self._object)
        except AlreadyExistsError:
            return  # another console created it first
        except ApiError as error:
            if error.code in WAITED_OUT:
                return  # the pause continues
            self.refused = error.message
            self._history.end()
            return
        if self.refused:
            self.refused = ""
            self._history.begin(began_s)
        now_s = self._clock.monotonic()
        self._history.look(now_s, self._clock.wall_ms() / 1000)
        self._history.acknowledged(now_s, now_s - began_s)

    async def _clean_up(self) -> None:
        try:
            async with asyncio.timeout(_DELETE_S):
                await self._client.delete(LEASE.as_type, NAME, namespace=self._object.metadata.namespace)
        except ApiError, TimeoutError:
            # The Lease was never created, or there is no majority. In the latter case it stays, and the next console
            # reuses it.
            pass
