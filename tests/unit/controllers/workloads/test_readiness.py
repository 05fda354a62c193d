"""For how long a manager takes a pod to have been ready."""

from __future__ import annotations

import pytest

from controlplane.base.clock import ManualClock
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.controllers.workloads.readiness import ReadyTimes
from controlplane.pb.k8s.core_v1_pb2 import Pod


@pytest.mark.parametrize(
    ("before", "stated_s", "counted_s"), [(None, 61, 60), (None, 9_999, 100), (None, -50, 0), (Pod(), 61, 0)]
)
def test_timestamps_count_only_for_a_pod_that_was_ready_before_and_only_up_to_its_age(before, stated_s, counted_s):
    """Regression: with minReadySeconds, a new manager replaced all pods of a DaemonSet's rollout at once."""
    clock = ManualClock()
    times, now_s = ReadyTimes(clock, ClusterTime(clock).age_s), clock.wall_ms() // 1000
    pod = Pod(metadata={"creationTimestamp": {"seconds": now_s - 101}}, status={"phase": "Running"})
    pod.status.conditions.add(type="Ready", status="True", lastTransitionTime={"seconds": now_s - stated_s})
    times.note(before, pod)
    assert times.for_s(pod) == counted_s
