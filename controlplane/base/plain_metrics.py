"""Metrics that change with every write. They are plain numbers, which the registry reads at each scrape.

The Prometheus library needs a lock and five function calls for each change. Use its metrics for all rarer changes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any

from prometheus_client import REGISTRY
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

__all__ = ["LabeledCounter", "LabeledGauge", "Observations", "PlainCounter", "PlainGauge", "PlainHistogram", "Series"]


class PlainCounter:
    """A counter without labels. Add to ``count``."""

    def __init__(self, name: str, text: str) -> None:
        self.count = 0
        self._name, self._text = name, text
        REGISTRY.register(self)

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily(self._name, self._text, value=self.count)


class PlainGauge:
    """A gauge without labels. Set ``value``."""

    def __init__(self, name: str, text: str) -> None:
        self.value = 0
        self._name, self._text = name, text
        REGISTRY.register(self)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(self._name, self._text, value=self.value)


class Series:
    """One series of a counter or a gauge with labels. Change ``value``."""

    def __init__(self) -> None:
        self.value = 0


class _Labeled:
    """The series of a metric, by the values of their labels. ``family`` is the library's class for the metric."""

    def __init__(self, family: Any, name: str, text: str, labels: Sequence[str]) -> None:
        self._family = family
        self._name, self._text, self._labels = name, text, labels
        self._series: dict[tuple[str, ...], Series] = {}
        REGISTRY.register(self)

    def labels(self, *values: str) -> Series:
        """Return the series with these values of the labels. It is shown from now on."""
        return self._series.setdefault(values, Series())

    def remove_by_labels(self, labels: dict[str, str]) -> None:
        _remove(self._series, self._labels, labels)

    def collect(self) -> Iterator[Metric]:
        family = self._family(self._name, self._text, labels=self._labels)
        for values, series in list(self._series.items()):
            family.add_metric(values, series.value)
        yield family


class LabeledCounter(_Labeled):
    """A counter with labels."""

    def __init__(self, name: str, text: str, labels: Sequence[str]) -> None:
        super().__init__(CounterMetricFamily, name, text, labels)


class LabeledGauge(_Labeled):
    """A gauge with labels."""

    def __init__(self, name: str, text: str, labels: Sequence[str]) -> None:
        super().__init__(GaugeMetricFamily, name, text, labels)


class Observations:
    """One series of a histogram."""

    def __init__(self, bounds: list[float]) -> None:
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self._bounds, value)] += 1
        self.sum += value


class PlainHistogram:
    """A histogram. ``buckets`` are the upper bounds, in ascending order."""

    def __init__(self, name: str, text: str, labels: Sequence[str] = (), *, buckets: Sequence[float]) -> None:
        self._name, self._text, self._labels = name, text, labels
        self._bounds = [float(bound) for bound in buckets]
        self._series: dict[tuple[str, ...], Observations] = {}
        REGISTRY.register(self)

    def labels(self, *values: str) -> Observations:
        """Return the series with these values of the labels. It is shown from now on."""
        return self._series.setdefault(values, Observations(self._bounds))

    def remove_by_labels(self, labels: dict[str, str]) -> None:
        _remove(self._series, self._labels, labels)

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, self._text, labels=self._labels)
        bounds = [*map(_bound_text, self._bounds), "+Inf"]
        for values, series in list(self._series.items()):
            family.add_metric(values, list(zip(bounds, accumulate(series.counts), strict=True)), series.sum)
        yield family


def _remove(series: dict[tuple[str, ...], Any], names: Sequence[str], labels: dict[str, str]) -> None:
    """Remove the series that have all of these labels."""
    wanted = [(names.index(name), value) for name, value in labels.items()]
    for values in [one for one in series if all(one[index] == value for index, value in wanted)]:
        del series[values]


def _bound_text(bound: float) -> str:
    """Return the label ``le`` of a bucket as the Prometheus library writes it: from a million on, with an exponent."""
    if bound < 1e6:
        return repr(float(bound))
    digits, _, exponent = format(bound, ".14e").partition("e")
    return f"{digits.rstrip('0').rstrip('.')}e{exponent}"
