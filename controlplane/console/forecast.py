"""The forecast on the page: what happens if a machine fails, or is drained."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from controlplane.base.cancellation import keep_cancellation
from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.client import ApiClient
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.forecast.majority import VotingReplicas
from controlplane.forecast.objects import read_objects
from controlplane.forecast.predict import predict_cooperatively
from controlplane.forecast.result import Forecast

__all__ = ["ForecastMonitor"]

log = logging.getLogger("quarterdeck.console")

#: The pause between two forecasts is this long, unless a replica fails or returns. It is always this many times as
#: long as the last one took.
_PAUSE_S: Final = 30.0
_SHARE: Final = 50
#: The replicas have answered or timed out after this time.
_FIRST_S: Final = 1.5
_EFFECTS_MAX: Final = 6
#: A longer computation is cancelled.
_COMPUTE_S_MAX: Final = 60.0


class ForecastMonitor:
    """Compute the forecast while :meth:`run` runs. The work has short steps, so that the page stays live.

    Attributes:
        view: None before the first attempt. ``nodes`` has the first findings of each node, and the number of the
            others. ``unread`` says what is missing.
    """

    def __init__(self, client: ApiClient, replicas: Callable[[], Sequence[ReplicaAnswer]], clock: Clock) -> None:
        self._client = client
        self._replicas = replicas
        self._clock = clock
        #: The earliest time for the next forecast, and the time at which it is due if no replica comes or goes.
        self._due_s = self._routine_s = 0.0
        self._assumed = VotingReplicas()
        self.view: dict[str, Any] | None = None

    async def run(self) -> None:
        """Update the view until cancelled."""
        while True:
            await self._clock.sleep(max(_FIRST_S, self._due_s - self._clock.monotonic()))
            if self._clock.monotonic() < self._routine_s and VotingReplicas.of(self._replicas()) == self._assumed:
                continue
            began_s, now_ms = self._clock.monotonic(), self._clock.wall_ms()
            share = 0  # a failed read takes long because it waits, and not because it is expensive
            try:
                self._assumed = control_plane = VotingReplicas.of(self._replicas())
                with keep_cancellation():
                    objects = await read_objects(self._client, has_majority=not control_plane.loss())
                    share = _SHARE
                    async with asyncio.timeout(_COMPUTE_S_MAX):
                        found = await predict_cooperatively(objects, control_plane, now_ms, with_zones=False)
            except TimeoutError:
                found = Forecast(
                    (), (f"the forecast takes more than {_COMPUTE_S_MAX:g} s; run `qd forecast NODE`",), ()
                )
            except StatusError as error:
                found = Forecast((), (error.message,), ())
            except Exception as error:  # a bug of the forecast must not end the console
                log.exception("event=forecast_failed")
                found = Forecast((), (f"the forecast failed: {error!r}",), ())
            self.view = _view(found, now_ms)
            ended_s = self._clock.monotonic()
            self._due_s, self._routine_s = ended_s + share * (ended_s - began_s), ended_s + _PAUSE_S


def _view(found: Forecast, at_ms: int) -> dict[str, Any]:
    nodes = []
    for place in found.places:
        rows = [{"fault": fault, "severity": one.severity, "text": one.message} for fault, one in place.merged()]
        nodes.append({"name": place.name, "rows": rows[:_EFFECTS_MAX], "more": max(0, len(rows) - _EFFECTS_MAX)})
    return {"at_ms": at_ms, "nodes": nodes, "unread": list(found.unread), "notes": list(found.notes)}
