"""The forecast on the page: what happens if a machine fails, or is drained."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client import ApiClient
from controlplane.client.fence import WAITED_OUT
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import read_objects
from controlplane.qd.forecast.predict import predict_cooperatively
from controlplane.qd.forecast.result import Forecast

__all__ = ["ForecastMonitor"]

log = logging.getLogger("quarterdeck.console")

#: The pause between two forecasts while no replica or node changes. The duration of the last one is added, but at
#: most as much again.
_PAUSE_S: Final = 30.0
#: The pause after a forecast for which the cluster did not answer.
_RETRY_S: Final = 3.0
#: The replicas have answered or timed out after this time.
_FIRST_S: Final = 1.5
_LOOK_S: Final = 0.25
_EFFECTS_MAX: Final = 6
#: A longer computation is cancelled.
_COMPUTE_S_MAX: Final = 60.0


class ForecastMonitor:
    """Compute the forecast while :meth:`run` runs. The work has short steps, so that the page stays live.

    Args:
        nodes: returns the status of each node, by name.
    """

    def __init__(
        self,
        client: ApiClient,
        replicas: Callable[[], Sequence[ReplicaAnswer]],
        nodes: Callable[[], Mapping[str, str]],
        clock: Clock,
    ) -> None:
        self._client = client
        self._replicas = replicas
        self._nodes = nodes
        self._clock = clock
        #: The earliest time for the next forecast after a change of a node, and its time without any change.
        self._rested_s = 0.0
        self._due_s = 0.0
        self._assumed_replicas = VotingReplicas()
        self._assumed_nodes: Mapping[str, str] = {}
        self._view: dict[str, Any] | None = None

    def view(self, *, serves: bool = False) -> dict[str, Any] | None:
        """The last forecast, or None before the first one. ``serves``: whether the cluster answers writes now.

        Returns:
            ``nodes`` has the first findings of each node, and the number of the others. ``unread`` says what is
            missing. ``is_outdated`` is True if the forecast assumes other replicas or nodes than the page shows.
        """
        if self._view is None:
            return None
        is_refuted = serves and bool(self._assumed_replicas.loss())
        has_changed = self._have_replicas_changed(self._assumed_replicas) or self._nodes() != self._assumed_nodes
        return {**self._view, "is_outdated": is_refuted or has_changed}

    async def run(self) -> None:
        """Update the view until cancelled."""
        while True:
            await self._clock.sleep(_FIRST_S)
            if self._is_due():
                replicas = VotingReplicas.of(self._replicas())
                # A read that began with a majority would wait for its return.
                await run_until_first(self._renew(replicas), self._until_replicas_change(replicas))

    def _is_due(self) -> bool:
        now_s = self._clock.monotonic()
        if now_s >= self._due_s or self._have_replicas_changed(self._assumed_replicas):
            return True
        return now_s >= self._rested_s and self._nodes() != self._assumed_nodes

    def _have_replicas_changed(self, assumed: VotingReplicas) -> bool:
        return VotingReplicas.of(self._replicas()) != assumed

    async def _until_replicas_change(self, assumed: VotingReplicas) -> None:
        while not self._have_replicas_changed(assumed):
            await self._clock.sleep(_LOOK_S)

    async def _renew(self, replicas: VotingReplicas) -> None:
        began_s = self._clock.monotonic()
        now_ms = self._clock.wall_ms()
        nodes = self._nodes()
        is_answered = True
        try:
            with keep_cancellation():
                objects = await read_objects(self._client, has_majority=not replicas.loss())
                async with asyncio.timeout(_COMPUTE_S_MAX):
                    found = await predict_cooperatively(objects, replicas, now_ms, with_zones=False)
        except TimeoutError:
            found = Forecast((), (f"the forecast takes more than {_COMPUTE_S_MAX:g} s; run `qd forecast NODE`",), ())
        except StatusError as error:
            found = Forecast((), (error.message,), ())
            is_answered = error.code not in WAITED_OUT
        except Exception as error:  # a bug of the forecast must not end the console
            log.exception("event=forecast_failed")
            found = Forecast((), (f"the forecast failed: {error!r}",), ())
        self._view = _view(found, now_ms)
        self._assumed_replicas = replicas
        self._assumed_nodes = nodes
        ended_s = self._clock.monotonic()
        self._rested_s = ended_s + min(ended_s - began_s, _PAUSE_S)
        self._due_s = self._rested_s + _PAUSE_S if is_answered else ended_s + _RETRY_S


def _view(found: Forecast, at_ms: int) -> dict[str, Any]:
    nodes = []
    for place in found.places:
        rows = [{"fault": fault, "severity": one.severity, "text": one.message} for fault, one in place.merged()]
        nodes.append({"name": place.name, "rows": rows[:_EFFECTS_MAX], "more": max(0, len(rows) - _EFFECTS_MAX)})
    return {"at_ms": at_ms, "nodes": nodes, "unread": list(found.unread), "notes": list(found.notes)}
