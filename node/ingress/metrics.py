"""Counts the requests of Ingresses in the server's process. ``metrics_link`` brings the text to the agent.

No label comes from a client, so the number of series depends only on the Ingresses.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from itertools import accumulate
from typing import Final

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

from controlplane.base.clock import Clock
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressBackend
from node.exposition import Series, families_text, labels_text
from node.ingress.routes import IngressRoute

__all__ = ["CountedRequest", "IngressMetrics"]

_LABELS: Final = ("namespace", "ingress", "service")
_REQUESTS = CounterMetricFamily(
    "quarterdeck_ingress_requests",
    "Requests by the status that the client got; 499: the client left before. Requests that match no Ingress have "
    "only a code.",
    labels=(*_LABELS, "code"),
)
_DURATION = HistogramMetricFamily(
    "quarterdeck_ingress_request_duration_seconds",
    "Time from the head of a request to the end of its answer, or to the switch of protocols.",
    labels=_LABELS,
)
_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_BOUNDS: Final = (*map(str, _BUCKETS_S), "+Inf")
#: nginx's status for a request whose client has left before the answer.
_CLIENT_LEFT: Final = 499
#: Other statuses are counted by their class, such as 5xx, because some backends let the client choose the status.
_CODES: Final = {int(status): str(int(status)) for status in (*HTTPStatus, _CLIENT_LEFT)}

_Key = tuple[str, str, str]
_UNMATCHED: Final[_Key] = ("", "", "")


class _Counts:
    """The requests of one Service of one Ingress."""

    def __init__(self, key: _Key) -> None:
        self.labels = labels_text(_LABELS, *key)[:-1]
        self.by_code: dict[str, int] = {}
        self.by_duration = [0] * len(_BOUNDS)
        self.sum_s = 0.0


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
        counts, self._counts = self._counts, None
        if counts is not None:
            code = _CODES.get(self.status) or f"{self.status // 100}xx"
            took_s = self._clock.monotonic() - self._began_s
            counts.by_code[code] = counts.by_code.get(code, 0) + 1
            counts.by_duration[bisect_left(_BUCKETS_S, took_s)] += 1
            counts.sum_s += took_s


class IngressMetrics:
    """The requests of all Ingresses of one server."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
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
        every = list(self._counts.values())
        for series_of in (_requests, _durations):
            texts = (text for counts in every if (text := families_text(series_of(counts))))
            for index, text in enumerate(texts):
                yield text.split(b"\n", 2)[2] if index else text  # HELP and TYPE appear once


def _requests(counts: _Counts) -> Iterator[Series]:
    for code, count in counts.by_code.items():
        yield _REQUESTS, f'{counts.labels},code="{code}"}}', count


def _durations(counts: _Counts) -> Iterator[Series]:
    for bound, count in zip(_BOUNDS, accumulate(counts.by_duration), strict=True):
        yield _DURATION, f'_bucket{counts.labels},le="{bound}"}}', count
    yield _DURATION, f"_count{counts.labels}}}", sum(counts.by_duration)
    yield _DURATION, f"_sum{counts.labels}}}", counts.sum_s


def _key_of(ingress: Ingress, backend: IngressBackend) -> _Key:
    meta = ingress.metadata
    return meta.namespace, meta.name, backend.service.name


def _backends_of(ingress: Ingress) -> Iterator[IngressBackend]:
    if ingress.spec.HasField("defaultBackend"):
        yield ingress.spec.defaultBackend
    yield from (path.backend for rule in ingress.spec.rules for path in rule.ingressRuleValue.http.paths)
