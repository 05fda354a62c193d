"""Runs `etcdctl check perf`, etcd's own load test: one minute of puts by etcd's Go client."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from tools.bench.peers import etcdctl

__all__ = ["LOADS", "SECONDS", "CheckPerf", "check_perf", "parse"]

#: Workloads of 50, 200, 500 and 1,000 clients.
LOADS: Final = ("s", "m", "l", "xl")
#: Duration of each workload.
SECONDS: Final = 60.0


class CheckPerf(NamedTuple):
    """The result of `check perf`. ``deviation_s`` is the standard deviation of the latencies."""

    writes_per_s: float
    slowest_s: float
    deviation_s: float


async def check_perf(endpoints: list[str], load: str, *arguments: str) -> CheckPerf:
    """Run `check perf` and return its figures. Its exit code is ignored, because it only contains etcd's own rating of
    the figures. Raises RuntimeError if there are no figures."""
    return parse(await etcdctl("check", "perf", f"--load={load}", *arguments, endpoints=endpoints, check=False))


def parse(text: str) -> CheckPerf:
    """Read the figures from the report. Raises RuntimeError if there are none."""
    found = [
        re.search(pattern, text)
        for pattern in (
            r"Throughput (?:is|too low:) (\d+)",
            r"Slowest request took(?: too long:)? ([\d.]+)s",
            r"Stddev (?:is|too high:) ([\d.]+)s",
        )
    ]
    figures = [float(match[1]) for match in found if match is not None]
    if len(figures) != len(found):
        raise RuntimeError(f"the output of etcdctl check perf cannot be read: {text[-500:]}")
    return CheckPerf(*figures)
