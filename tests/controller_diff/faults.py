"""The way from a manager to the API. It delays requests and events at random, and may inject faults."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from controlplane.base.errors import Code
from controlplane.kube.errors import UnavailableError

_FAULTS = ("deposed before", "deposed after", "answer lost", "repeated", "refused")


class FaultyCalls:
    """Implements ``ResourceCalls``. ``faults`` counts the injected faults."""

    def __init__(self, api, chance, latency_s, depose):
        self._api, self._chance, self._latency_s, self._depose = api, chance, latency_s, depose
        self._rate = self._until_s = 0.0
        self._is_reliable = False
        self.faults = Counter()

    def inject(self, rate, for_s):
        """Let this share of the requests and events meet a fault."""
        self._rate, self._until_s = rate, asyncio.get_running_loop().time() + for_s

    @contextmanager
    def reliable(self):
        self._is_reliable = True
        try:
            yield
        finally:
            self._is_reliable = False

    def __getattr__(self, method):
        return partial(self._call, getattr(self._api, method))

    def _draw(self, faults):
        is_over = self._is_reliable or asyncio.get_running_loop().time() > self._until_s
        if is_over or self._chance.random() >= self._rate:
            return ""
        self.faults[fault := self._chance.choice(faults)] += 1
        return fault

    async def _delay(self):
        if self._latency_s:
            await asyncio.sleep(self._latency_s * self._chance.random() ** 3)

    async def _call(self, method, request):
        fault = self._draw(_FAULTS)
        await self._delay()
        if fault == "refused":
            raise UnavailableError(Code.UNAVAILABLE, "injected refusal")
        if fault == "deposed before":
            await self._depose()
        answer = await method(request)
        if fault == "deposed after":
            await self._depose()
        if fault == "answer lost":
            raise UnavailableError(Code.UNAVAILABLE, "injected loss of the answer", unknown_outcome=True)
        await self._delay()
        return await method(request) if fault == "repeated" else answer

    @asynccontextmanager
    async def watch(self, request):
        async with self._api.watch(request) as events:
            yield self._delayed(events)

    async def _delayed(self, events):
        async for event in events:
            if event.HasField("object"):
                await (asyncio.sleep(self._chance.uniform(0.1, 2)) if self._draw(["watch delayed"]) else self._delay())
            yield event
