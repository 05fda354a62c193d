"""A controller waits for its cache after its writes, however long they took."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.client.interface import UnavailableError
from controlplane.controllers.bulk_writes import IN_FLIGHT_MAX, BulkWrites
from controlplane.controllers.expectations import EXPECTATION_TIMEOUT_S
from controlplane.controllers.workloads.pod_control import PodControl
from controlplane.pb.k8s.core_v1_pb2 import Pod

PODS = [Pod(metadata={"name": f"p{number}"}) for number in range(127)]


class Bench:
    """A PodControl whose writes take a second each, and are stored at the revision 7."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.cache = SimpleNamespace(resource_version=7)
        self.is_available = True
        self.sent = 0
        self.options: dict[str, Any] = {}
        env = SimpleNamespace(
            clock=self.clock,
            client=SimpleNamespace(create=self._write, delete=self._write),
            events=SimpleNamespace(event=lambda *_args: None),
            caches=SimpleNamespace(of=lambda _kind: self.cache),
            bulk=BulkWrites(),
        )
        self.control = PodControl(env)

    async def _write(self, *_args: Any, **options: Any) -> Pod:
        self.sent += 1
        self.options = options
        self.clock.advance(1)
        if not self.is_available:
            raise UnavailableError(Code.UNAVAILABLE, "no leader")
        return Pod(metadata={"resourceVersion": "7"})


@pytest.mark.parametrize("verb", ["create", "delete"])
async def test_the_last_pods_of_a_slow_batch_are_still_expected(verb: str) -> None:
    """Regression: their expectations had timed out before they were sent, so a ReplicaSet created them again."""
    control = Bench().control
    await getattr(control, verb)("web", None, PODS)
    for pod in PODS[:-1]:
        control.note("web", pod.metadata.name, None)
    assert control.expectations.wait_s("web") == 30
    control.note("web", PODS[-1].metadata.name, None)
    assert control.expectations.wait_s("web") is None


@pytest.mark.parametrize("verb", ["create", "delete"])
async def test_a_stored_write_times_out_only_when_the_cache_has_passed_it(verb: str) -> None:
    """Regression: when the cache was more than 30 s behind, a ReplicaSet created its pods a second time."""
    bench = Bench()
    bench.cache.resource_version = 6
    await getattr(bench.control, verb)("web", None, PODS[:1])
    bench.clock.advance(10 * EXPECTATION_TIMEOUT_S)
    assert bench.control.expectations.wait_s("web") is not None
    bench.cache.resource_version = 7
    assert bench.control.expectations.wait_s("web") is None


async def test_deletions_stop_when_the_cluster_is_unavailable_and_are_not_expected() -> None:
    bench = Bench()
    bench.is_available = False
    with pytest.raises(UnavailableError):
        await bench.control.delete("web", None, PODS)
    assert bench.sent == IN_FLIGHT_MAX
    assert bench.control.expectations.wait_s("web") is None


@pytest.mark.quick
async def test_a_deletion_names_the_uid_so_that_a_successor_of_the_pod_stays() -> None:
    bench = Bench()
    await bench.control.delete("web", None, [Pod(metadata={"name": "a", "uid": "uid-a"})])
    assert bench.options["uid"] == "uid-a"
