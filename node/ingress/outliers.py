"""Finds endpoints that have stopped answering while their siblings answer. The module has no side effects.

As in Envoy, five consecutive failures eject an endpoint for 30 s, and each further ejection lasts 30 s longer. Requests
have no short timeout here, so a request counts as failed until the endpoint answers any request. An ejected endpoint is
only tried last, so a Service never loses all its endpoints. Its first answer ends the ejection.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from node.proxy.balancer import Endpoint

__all__ = ["Outliers"]

_FAILURES: Final = 5
_EJECTION_S, _EJECTION_S_MAX = 30.0, 300.0
#: An endpoint may be quiet for this time, and for this multiple of the time that a sibling has needed.
_QUIET_S, _QUIET_FACTOR = 1.0, 3.0
_ENDPOINTS_MAX: Final = 16_384


@dataclass(slots=True)
class _Record:
    #: The number of requests since the last answer, and the time of the first one.
    unanswered: int = 0
    quiet_since_s: float = 0.0
    #: When the last answered request was sent, and how long it took.
    sent_s: float = -float("inf")
    took_s: float = 0.0
    ejections: int = 0
    ejected_until_s: float = -float("inf")


class Outliers:
    """The recent requests and answers of each endpoint."""

    def __init__(self) -> None:
        self._records: dict[Endpoint, _Record] = {}

    def choose(self, candidates: Iterable[Endpoint], siblings: Sequence[Endpoint], now_s: float) -> Endpoint | None:
        """Return the first candidate that is not ejected, or else the first one, and count a request to it."""
        chosen = None
        for endpoint in candidates:
            if not self._is_ejected(endpoint, siblings, now_s):
                chosen = endpoint
                break
            chosen = chosen or endpoint
        if chosen is not None:
            record = self._records[chosen] = self._records.pop(chosen, _Record())  # the newest comes last
            record.quiet_since_s = record.quiet_since_s if record.unanswered else now_s
            record.unanswered += 1
            if len(self._records) > _ENDPOINTS_MAX:
                del self._records[next(iter(self._records))]
        return chosen

    def answered(self, endpoint: Endpoint, sent_s: float, now_s: float) -> None:
        """Record the answer to a request, whatever its status."""
        if endpoint in self._records:
            self._records[endpoint] = _Record(sent_s=sent_s, took_s=now_s - sent_s)

    def forget(self, endpoint: Endpoint) -> None:
        """Start afresh with an endpoint that did not hang: its process had ended, or its machine was silent."""
        self._records.pop(endpoint, None)

    def _is_ejected(self, endpoint: Endpoint, siblings: Sequence[Endpoint], now_s: float) -> bool:
        if (record := self._records.get(endpoint)) is None:
            return False
        if record.unanswered >= _FAILURES and now_s >= record.ejected_until_s and self._lags(record, siblings, now_s):
            record.ejections += 1
            record.ejected_until_s = now_s + min(_EJECTION_S * record.ejections, _EJECTION_S_MAX)
            record.unanswered = _FAILURES - 1  # afterwards, one request tests the endpoint
        return now_s < record.ejected_until_s

    def _lags(self, record: _Record, siblings: Sequence[Endpoint], now_s: float) -> bool:
        quiet_s = now_s - record.quiet_since_s
        others = (one for one in map(self._records.get, siblings) if one and one.sent_s > record.quiet_since_s)
        return quiet_s >= _QUIET_S and any(quiet_s >= _QUIET_FACTOR * one.took_s for one in others)
