"""The load part ``demand``: the users of the autoscaled application, and the record of its pods and of the nodes.

The load is open: requests start at the given rate, however many earlier ones still wait. Each request has its own
connection to the Service, and is not retried. The part is idle until an experiment sets a rate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

from chaos.history import Op, Recorder
from chaos.judge.autoscaling import DEMAND, RATE, SIZE, ObservedSize
from chaos.workload.demand_app import NAMESPACE
from chaos.workload.fresh import fetch
from chaos.workload.pace import Pace
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["RATE_MAX", "Demand"]

#: Requests per second.
RATE_MAX: Final = 200
#: A request fails at once if this many are waiting. Many accounts may have only 1024 open files in a process.
_WAITING_MAX: Final = 800
_LOOK_EVERY_S: Final = 0.1


class Demand:
    """The users and the observer.

    Attributes:
        requests: the requests that have ended since the rate was last 0.
        waiting: the start time of each request that waits for its answer, by its id.
        sizes: the observed sizes since the rate was last 0.
        timed_out: whether one of ``requests`` has got no answer within the timeout.
    """

    def __init__(self, api: ApiClient, recorder: Recorder, clock: Clock, rand: Rand, timeout_s: float) -> None:
        self._api, self._recorder, self._clock, self._rand = api, recorder, clock, rand
        self._timeout_s = timeout_s
        self._pace: Pace | None = None
        self._sending: asyncio.Task[None] | None = None
        self._observing: list[asyncio.Task[None]] = []
        self.requests: list[Op] = []
        self.waiting: dict[int, int] = {}
        self.sizes: list[ObservedSize] = []
        self.timed_out = False

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """Tasks that must not end while there is a rate."""
        return [*self._observing, *([self._sending] if self._sending is not None else [])]

    async def set_rate(
        self, per_s: float, address: tuple[str, int], mark: Callable[..., object], nodes_changed: Callable[[], None]
    ) -> None:
        """Send this many requests per second from now on. ``mark`` writes a mark of the trial."""
        if not self._observing:
            self.requests, self.sizes, self.timed_out = [], [], False
            await self._observe(mark, nodes_changed)
        mark(RATE, per_s=per_s)
        self._pace = Pace(per_s, self._clock)
        self._sending = self._sending or asyncio.create_task(self._send(address))

    async def stop(self, mark: Callable[..., object]) -> None:
        """Send no more requests, wait for the answers, and stop observing."""
        if (sending := self._sending) is not None:
            mark(RATE, per_s=0)
            self._pace = self._sending = None
            await sending
        await self.close()

    async def close(self) -> None:
        """Cancel the requests and the observer."""
        tasks, self._observing, self._sending = self.tasks, [], None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _send(self, address: tuple[str, int]) -> None:
        async with TaskGroup() as requests:
            while self._pace is not None:
                requests.create_task(self._request(address))
                await self._pace.slot()

    async def _request(self, address: tuple[str, int]) -> None:
        op_id, call_ns = self._recorder.next_id(), self._recorder.now_ns()
        failure: str | None = f"not sent, because {_WAITING_MAX} requests were waiting"
        if len(self.waiting) < _WAITING_MAX:
            self.waiting[op_id] = call_ns
            try:
                failure = await fetch(*address, timeout_s=self._timeout_s)
            finally:
                del self.waiting[op_id]
            self.timed_out |= self._recorder.now_ns() - call_ns >= 0.99e9 * self._timeout_s
        else:
            self.timed_out = True
        op = Op(
            op_id, f"d{op_id}", "http", f"{address[0]}:{address[1]}", "/", call_ns, self._recorder.now_ns(),
            "fail" if failure else "ok", attempts_failed=int(bool(failure)), error=failure or "", part=DEMAND,
        )  # fmt: skip
        self.requests.append(op)
        self._recorder.op(op)

    async def _observe(self, mark: Callable[..., object], nodes_changed: Callable[[], None]) -> None:
        options: dict[str, Any] = {"clock": self._clock, "rand": self._rand, "backoff_cap_s": 0.2}
        pods, nodes = Informer(self._api, Pod, namespace=NAMESPACE, **options), Informer(self._api, Node, **options)

        def look() -> None:
            ready = [pod for pod in pods.list() if pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp")]
            size = ObservedSize(
                pods=len(pods),
                ready=len(ready),
                unschedulable=sum(map(_is_unschedulable, pods.list())),
                nodes=sorted(node.metadata.name for node in nodes.list()),
                serving=sorted({pod.spec.nodeName for pod in ready}),
            )
            if self.sizes and size.nodes != self.sizes[-1].nodes:
                nodes_changed()
            if size not in self.sizes[-1:]:
                self.sizes.append(size)
                mark(SIZE, **asdict(size))

        async def keep_looking() -> None:
            while True:
                await self._clock.sleep(_LOOK_EVERY_S)
                look()

        self._observing = [asyncio.create_task(pods.run()), asyncio.create_task(nodes.run())]
        await pods.wait_synced()
        await nodes.wait_synced()
        look()
        self._observing.append(asyncio.create_task(keep_looking()))


def _is_unschedulable(pod: Pod) -> bool:
    return not pod.spec.nodeName and any(one.reason == "Unschedulable" for one in pod.status.conditions)
