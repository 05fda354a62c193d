"""The Ingress avoids an endpoint that hangs while its siblings answer."""

from __future__ import annotations

from math import inf

import pytest

from node.ingress.outliers import Outliers
from node.proxy.balancer import Balancer

A, B, C = ENDPOINTS = tuple((f"240.42.{number}.2", 80) for number in (1, 2, 3))


def request_times(latency_s, seconds):
    """Send ten requests a second, and return their times by endpoint."""
    outliers, balancer, pending = Outliers(), Balancer(), []
    balancer.update(ENDPOINTS, 0)
    sent = {endpoint: [] for endpoint in ENDPOINTS}
    for now_s in (tenth / 10 for tenth in range(10 * seconds)):
        for answer in [one for one in pending if one[2] <= now_s]:
            outliers.answered(*answer)
            pending.remove(answer)
        endpoint = outliers.choose(balancer.candidates("", now_s), ENDPOINTS, now_s)
        sent[endpoint].append(now_s)
        pending.append((endpoint, now_s, now_s + latency_s(endpoint, now_s)))
    return sent


def test_a_hung_endpoint_gets_five_requests_and_then_single_ones_at_growing_intervals():
    sent = request_times(lambda endpoint, _: inf if endpoint == A else 0.01, 100)
    assert sent[A] == pytest.approx([0, 0.3, 0.6, 0.9, 1.2, 31.5, 91.8], abs=0.5)


def test_a_late_answer_ends_the_ejection():
    sent = request_times(lambda endpoint, now_s: max(0.01, 5 - now_s) if endpoint == A else 0.01, 10)
    assert sent[A][5] == pytest.approx(5, abs=0.5)


@pytest.mark.parametrize("latencies_s", [(inf, inf, inf), (8, 4, 3), (0.9, 0.001, 0.001)])
def test_no_endpoint_is_ejected_unless_a_sibling_is_much_faster(latencies_s):
    sent = request_times(lambda endpoint, _: latencies_s[ENDPOINTS.index(endpoint)], 30)
    assert [len(times) for times in sent.values()] == [100] * 3


def test_an_ejected_endpoint_is_used_if_no_other_is_left():
    outliers = Outliers()
    for endpoint in [A] * 5 + [B]:
        outliers.choose([endpoint], ENDPOINTS, 0.0)
    outliers.answered(B, 0.1, 0.2)
    assert [outliers.choose(candidates, ENDPOINTS, 2.0) for candidates in ([A, B], [A], [])] == [B, A, None]
