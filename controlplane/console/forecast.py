"""The forecast on the page: what happens if a machine fails, or is drained."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.client import ApiClient
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.forecast.majority import VotingReplicas
from controlplane.forecast.objects import read_objects
from controlplane.forecast.predict import predict
from controlplane.forecast.result import Forecast

__all__ = ["ForecastMonitor"]

log = logging.getLogger("quarterdeck.console")

#: The pause between two forecasts is at least this long, and this many times as long as the last one took.
_PAUSE_S: Final = 30.0
_SHARE: Final = 50
#: The replicas have answered or timed out after this time.
_FIRST_S: Final = 1.5
_EFFECTS_MAX: Final = 6


class ForecastMonitor:
    """Compute the forecast while :meth:`run` runs. A thread does the work, so that the page stays live.

    Attributes:
        view: None before the first attempt. ``nodes`` has the first findings of each node, and the number of the
            others. ``unread`` says what is missing.
    """

    def __init__(self, client: ApiClient, replicas: Callable[[], Sequence[ReplicaAnswer]], clock: Clock) -> None:
        self._client = client
        self._replicas = replicas
        self._clock = clock
        self._due_s = 0.0
        self.view: dict[str, Any] | None = None

    async def run(self) -> None:
        """Update the view until cancelled."""
        while True:
            await self._clock.sleep(max(_FIRST_S, self._due_s - self._clock.monotonic()))
            began_s, now_ms = self._clock.monotonic(), self._clock.wall_ms()
            try:
                control_plane = VotingReplicas.of(self._replicas())
                objects = await read_objects(self._client, has_majority=not control_plane.loss())
                found = await asyncio.to_thread(predict, objects, control_plane, now_ms, with_zones=False)
            except StatusError as error:
                found = Forecast((), (error.message,), ())
            except Exception as error:  # a bug of the forecast must not end the console
                log.exception("event=forecast_failed")
                found = Forecast((), (f"the forecast failed: {error!r}",), ())
            self.view = _view(found, now_ms)
            ended_s = self._clock.monotonic()
            # A failed read takes long because it waits, and not because it is expensive.
            self._due_s = ended_s + max(_PAUSE_S, _SHARE * (ended_s - began_s) if found.places else 0)


def _view(found: Forecast, at_ms: int) -> dict[str, Any]:
    nodes = []
    for place in found.places:
        rows = [{"fault": fault, "severity": one.severity, "text": one.message} for fault, one in place.merged()]
        nodes.append({"name": place.name, "rows": rows[:_EFFECTS_MAX], "more": max(0, len(rows) - _EFFECTS_MAX)})
    return {"at_ms": at_ms, "nodes": nodes, "unread": list(found.unread), "notes": list(found.notes)}
