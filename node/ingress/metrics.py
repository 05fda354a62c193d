"""Counts the requests of Ingresses in the server's process. ``metrics_link`` brings the text to the agent.

No label comes from a client, so the number of series depends only on the Ingresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Final

from prometheus_client import Counter, Histogram, disable_created_metrics, generate_latest

from controlplane.base.clock import Clock
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressBackend
from node.ingress.routes import IngressRoute

__all__ = ["CountedRequest", "IngressMetrics"]

_LABELS: Final = ("namespace", "ingress", "service")
_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
#: nginx's status for a request whose client has left before the answer.
_CLIENT_LEFT: Final = 499
#: Other statuses are counted by their class, such as 5xx, because some backends let the client choose the status.
_CODES: Final = {int(status): str(int(status)) for status in (*HTTPStatus, _CLIENT_LEFT)}

_Key = tuple[str, str, str]
_UNMATCHED: Final[_Key] = ("", "", "")


class _Counts:
    """The metrics of one Service of one Ingress. Each Service has its own, so that they can be formatted one at a
    time, and so that a request that outlasts its Ingress does not bring the series back."""

    def __init__(self, key: _Key) -> None:
        self._key = key
        self.requests = Counter(
            "quarterdeck_ingress_requests",
            "Requests by the status that the client got; 499: the client left before. Requests that match no Ingress "
            "have only a code.",
            (*_LABELS, "code"),
            registry=None,
        )
        self.durations = Histogram(
            "quarterdeck_ingress_request_duration_seconds",
            "Time from the head of a request to the end of its answer, or to the switch of protocols.",
            _LABELS,
            buckets=_BUCKETS_S,
            registry=None,
        )
        self._duration = self.durations.labels(*key)

    def add(self, status: int, took_s: float) -> None:
        self.requests.labels(*self._key, _CODES.get(status) or f"{status // 100}xx").inc()
        self._duration.observe(took_s)


class CountedRequest:
    """A request that is being answered. ``status`` is what the client has got so far."""

    __slots__ = ("_began_s", "_clock", "_counts", "status")

    def __init__(self, counts: _Counts, clock: Clock) -> None:
        self._counts: _Counts | None = counts
        self._clock = clock
        self._began_s = clock.monotonic()
        self.status = _CLIENT_LEFT

    def answered(self, status: int) -> None:
        """Note the status. An upgrade is counted at once, because its connection may stay open for days."""
        self.status = status
        if status == HTTPStatus.SWITCHING_PROTOCOLS:
            self.end()

    def end(self) -> None:
        """Count the request, unless it has been counted."""
        if self._counts is not None:
            self._counts.add(self.status, self._clock.monotonic() - self._began_s)
            self._counts = None


class IngressMetrics:
    """The requests of all Ingresses of one server."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        disable_created_metrics()  # type: ignore[no-untyped-call]  # as in the agent, which serves these metrics
        self._counts: dict[_Key, _Counts] = {}

    def begin(self, route: IngressRoute | None) -> CountedRequest:
        """Begin to measure a request. None: it matches no Ingress."""
        key = _UNMATCHED if route is None else _key_of(route.ingress, route.backend)
        if (counts := self._counts.get(key)) is None:
            counts = self._counts[key] = _Counts(key)
        return CountedRequest(counts, self._clock)

    def count_unmatched(self, status: int) -> None:
        """Count a request that was refused before it matched an Ingress."""
        request = self.begin(None)
        request.answered(status)
        request.end()

    def follow(self, ingresses: Iterable[Ingress]) -> None:
        """Remove the series of all other Ingresses, and of Services that these no longer name."""
        kept = {_UNMATCHED, *(_key_of(one, backend) for one in ingresses for backend in _backends_of(one))}
        self._counts = {key: counts for key, counts in self._counts.items() if key in kept}

    def parts(self) -> Iterator[bytes]:
        """Yield the text format in pieces, so that the caller can serve requests in between."""
        requests = [counts.requests for counts in self._counts.values()]
        durations = [counts.durations for counts in self._counts.values()]
        for family in (requests, durations):
            for index, text in enumerate(map(generate_latest, family)):
                yield text.split(b"\n", 2)[2] if index else text  # HELP and TYPE appear once


def _key_of(ingress: Ingress, backend: IngressBackend) -> _Key:
    meta = ingress.metadata
    return meta.namespace, meta.name, backend.service.name


def _backends_of(ingress: Ingress) -> Iterator[IngressBackend]:
    if ingress.spec.HasField("defaultBackend"):
        yield ingress.spec.defaultBackend
    yield from (path.backend for rule in ingress.spec.rules for path in rule.ingressRuleValue.http.paths)
