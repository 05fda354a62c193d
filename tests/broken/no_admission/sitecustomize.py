"""A replica without admission: it reads every ready socket, starts every request at once, and never pauses a list."""

from __future__ import annotations

from typing import Any

from controlplane.api.flow.control import FlowControl
from controlplane.api.flow.queues import Ticket
from controlplane.base.event_loop import cooperative
from controlplane.transport.ports import pacing


def start_now(self: Any, request_class: Any, body_bytes: int = 0) -> Ticket:
    now_s = self._now_s()
    ticket = Ticket(request_class, body_bytes, now_s, self._release)
    self._start(ticket, now_s)
    return ticket


FlowControl.start_now = start_now  # type: ignore[method-assign]
pacing._BUDGETS_S = tuple(60.0 for _ in pacing._BUDGETS_S)  # type: ignore[misc, assignment]
cooperative.LONG_S = cooperative.LONG_S_MAX = 60.0  # type: ignore[misc]
