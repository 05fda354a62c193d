"""Reports of `etcdctl check perf`, as etcdctl 3.4 prints them."""

from __future__ import annotations

import pytest

from tools.bench.checkperf import CheckPerf, parse


def test_figures_are_read_whatever_etcdctl_thinks_of_them() -> None:
    low = "FAIL: Throughput too low: 3676 writes/s\nSlowest request took too long: 0.5s\nFAIL: Stddev too high: 0.3s"
    assert parse(low) == CheckPerf(3676, 0.5, 0.3)
    good = "PASS: Throughput is 150 writes/s\nPASS: Slowest request took 0.021s\nPASS: Stddev is 0.002s\nPASS"
    assert parse(good) == CheckPerf(150, 0.021, 0.002)


def test_an_error_is_shown_instead_of_figures() -> None:
    with pytest.raises(RuntimeError, match="connection refused"):
        parse("Error: connection refused")
