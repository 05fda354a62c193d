"""Caches environment variables that come from the API, and decides what a container gets if the API does not answer.

A container keeps its variables for life. So it waits for the first answer while the agent has a session. Without a
session it starts after one short try, because static pods and restarts must work while the control plane is down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from node.storage.pod_sources import NotNowError

__all__ = ["VariableCache"]

#: The time limit of a request if the container can start without the answer.
_ASK_S: Final = 1.0
#: The time limit of a request if the container must wait for the answer.
_FIRST_ASK_S: Final = 10.0
_KEYS_MAX: Final = 256
#: Waiting helps only after these errors.
_TRANSIENT: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED)


class VariableCache:
    """A cache of the answers of ``read``. An answer is fresh for ``fresh_s``, because many containers may start at
    once. A stale answer is used if the API gives no new one."""

    def __init__(
        self,
        read: Callable[[str], Awaitable[Mapping[str, str]]],
        clock: Clock,
        has_session: Callable[[], bool],
        *,
        fresh_s: float,
    ) -> None:
        self._read = read
        self._clock = clock
        self._has_session = has_session
        self._fresh_s = fresh_s
        #: The variables by key, with the time until which they are fresh. The oldest entry comes first.
        self._known: dict[str, tuple[Mapping[str, str], float]] = {}

    async def get(self, key: str) -> Mapping[str, str]:
        """Return the variables. Raises NotNowError if the container must wait for them."""
        if (known := self._known.get(key)) is not None and self._clock.monotonic() < known[1]:
            return known[0]
        must_wait = known is None and self._has_session()
        try:
            async with asyncio.timeout(_FIRST_ASK_S if must_wait else _ASK_S):
                variables = await self._read(key)
        except (ApiError, TimeoutError) as error:
            if (known := self._known.get(key, known)) is not None:
                variables = known[0]
            elif not must_wait or (isinstance(error, ApiError) and error.code not in _TRANSIENT):
                return {}
            else:
                raise NotNowError(f"cannot read the Services now: {str(error) or 'no answer in time'}") from error
        self._known.pop(key, None)
        if len(self._known) >= _KEYS_MAX:
            del self._known[next(iter(self._known))]
        self._known[key] = variables, self._clock.monotonic() + self._fresh_s
        return variables
