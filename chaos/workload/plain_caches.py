"""A list-and-watch cache that resumes as client-go's reflector does. It keeps only its resource version, and records
each change of that version, and the beginning and end of each watch."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

import aiohttp

from chaos.history import CacheSeen, CacheStep, Recorder
from controlplane.base.clock import Clock

__all__ = ["CONFIG_MAPS", "LABELS", "NAMESPACE", "PlainCache"]

NAMESPACE: Final = "default"
CONFIG_MAPS: Final = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
LABELS: Final = {"quarterdeck.dev/chaos": "plain"}
_SELECTOR: Final = {"labelSelector": ",".join(map("=".join, LABELS.items()))}
#: client-go begins with the same pause after an error.
_PAUSE_S: Final = 0.8
_TOO_MANY_REQUESTS: Final = 429


class PlainCache:
    """A cache at one address. ``get`` sends a GET request, as a session of aiohttp does."""

    def __init__(self, name: str, get: Callable[..., Any], url: str, recorder: Recorder, clock: Clock) -> None:
        self._name = name
        self._get = get
        self._url = url + CONFIG_MAPS
        self._recorder = recorder
        self._clock = clock
        #: 0: the cache must list.
        self._revision = 0

    async def run(self) -> None:
        """Keep the cache up to date until cancelled."""
        while True:
            try:
                if not self._revision:
                    await self._list()
                if self._revision and await self._watch():
                    continue
            except aiohttp.ClientError, OSError:
                pass  # after a refused or broken connection, client-go resumes without a list
            await self._clock.sleep(_PAUSE_S)

    async def _list(self) -> None:
        async with self._get(self._url, params=_SELECTOR) as answer:
            if answer.ok:
                self._note("list", (await answer.json())["metadata"]["resourceVersion"])

    async def _watch(self) -> bool:
        """Return whether the watch has ended without an error."""
        query = {**_SELECTOR, "watch": "1", "allowWatchBookmarks": "true", "resourceVersion": str(self._revision)}
        async with self._get(self._url, params=query) as answer:
            if not answer.ok:
                self._revision *= answer.status == _TOO_MANY_REQUESTS
                return False
            self._note("open")
            try:
                async for line in answer.content:
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        self._note("broken")
                        self._revision *= event["object"].get("code") == _TOO_MANY_REQUESTS
                        return False
                    step: CacheStep = "bookmark" if event["type"] == "BOOKMARK" else "event"
                    self._note(step, event["object"]["metadata"]["resourceVersion"])
            except aiohttp.ClientError, OSError, ValueError:  # the last line may be incomplete
                self._note("broken")
                return False
        self._note("end")
        return True

    def _note(self, step: CacheStep, version: str = "") -> None:
        self._revision = int(version or self._revision)
        self._recorder.cache(CacheSeen(self._recorder.now_ns(), self._name, step, self._revision))
