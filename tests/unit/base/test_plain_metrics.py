"""Plain metrics look like those of the Prometheus library."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from controlplane.base import plain_metrics


@pytest.mark.parametrize("labels", [{}, {"verb": "GET", "code": "200"}])
def test_a_plain_histogram_has_the_samples_of_the_librarys(labels: dict[str, str]) -> None:
    buckets = (0.00001, 0.5, 1, 2, 999_999, 1e6, 2**20, 1_500_000.5, 1e10)
    plain = plain_metrics.PlainHistogram("took", "Time.", list(labels), buckets=buckets)
    plain_metrics.REGISTRY.unregister(plain)
    library = Histogram("took", "Time.", list(labels), buckets=buckets, registry=CollectorRegistry())
    for value in (0, 0.5, 0.75, 1, 7):
        plain.labels(*labels.values()).observe(value)
        (library.labels(*labels.values()) if labels else library).observe(value)
    (expected,), (found,) = library.collect(), plain.collect()
    assert found.samples == [sample for sample in expected.samples if sample.name != "took_created"]


@pytest.mark.parametrize(
    ("ours", "theirs"), [(plain_metrics.LabeledCounter, Counter), (plain_metrics.LabeledGauge, Gauge)]
)
def test_plain_numbers_have_the_samples_of_the_librarys(ours, theirs) -> None:
    plain, library = (
        ours("seen", "Things.", ["verb"]),
        theirs("seen", "Things.", ["verb"], registry=CollectorRegistry()),
    )
    plain_metrics.REGISTRY.unregister(plain)
    for verb in ("GET", "PUT", "GET"):
        plain.labels(verb).value += 1
        library.labels(verb).inc()
    (expected,), (found,) = library.collect(), plain.collect()
    assert found.type == expected.type
    assert found.samples == [sample for sample in expected.samples if sample.name != "seen_created"]
