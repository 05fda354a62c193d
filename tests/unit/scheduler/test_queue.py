"""The scheduling queue: order, waiting and retries, on a clock that the test advances."""

from __future__ import annotations

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.scheduler.plan import Candidate
from controlplane.scheduler.queue import UNSCHEDULABLE_RETRY_S, SchedulingQueue
from tests.unit.scheduler.objects import pod


def queue_of(*pods: Pod) -> tuple[SchedulingQueue, ManualClock]:
    clock = ManualClock()
    made = SchedulingQueue(clock, SeededRand(1))
    for p in pods:
        made.add(Candidate.of(p))
    return made, clock


def take(queue: SchedulingQueue, limit: int = 10) -> list[str]:
    return [q.candidate.pod.metadata.name for q in queue.take(limit)]


def test_priority_goes_first_then_age_then_arrival() -> None:
    old = pod("old")
    old.metadata.creationTimestamp.seconds = 1
    young = pod("young")
    young.metadata.creationTimestamp.seconds = 2
    queue, _ = queue_of(young, pod("first"), pod("second"), old, pod("vip", priority=10))
    assert take(queue) == ["vip", "first", "second", "old", "young"]


def test_a_pod_in_flight_is_not_handed_out_again() -> None:
    queue, _ = queue_of(pod("a"))
    assert take(queue) == ["a"]
    queue.add(Candidate.of(pod("a")))
    assert take(queue) == []


def test_a_pod_that_waits_for_its_volumes_is_retried_after_a_change_or_a_back_off() -> None:
    queue, clock = queue_of(pod("a"))
    (queued,) = queue.take(1)
    queue.put_back_waiting(queued.candidate.facts.uid)
    assert take(queue) == []
    queue.retry_unschedulable("PersistentVolumeClaimUpdate")
    assert take(queue) == ["a"]
    queue.put_back_waiting(queued.candidate.facts.uid)
    clock.advance(1)
    queue.flush()
    assert take(queue) == ["a"]


def test_an_unschedulable_pod_waits_for_a_change_of_the_cluster() -> None:
    queue, _ = queue_of(pod("a"))
    take(queue)
    queue.put_back_unschedulable("uid-a")
    queue.flush()
    assert take(queue) == []
    queue.retry_unschedulable("NodeAdd")
    assert take(queue) == ["a"]


def test_changes_in_quick_succession_retry_many_waiting_pods_together() -> None:
    """Regression: each pod that ended made the scheduler retry all waiting pods, so a rolling update next to thousands
    of waiting pods kept the event loop busy."""
    queue, clock = queue_of(*(pod(f"p{i}") for i in range(1_000)))
    tried = 0
    for _ in range(500):
        clock.advance(0.01)
        queue.flush()
        for name in take(queue, 1_000):
            tried += 1
            queue.put_back_unschedulable(f"uid-{name}")
        queue.retry_unschedulable("AssignedPodDelete")
    assert 5_000 <= tried <= 7_000
    clock.advance(1)
    queue.flush()
    assert len(take(queue, 2_000)) == 1_000  # the last change also causes a retry


def test_a_change_among_pods_wakes_only_those_that_look_at_other_pods() -> None:
    spread = pod("spread")
    spread.spec.topologySpreadConstraints.add(maxSkew=1, topologyKey="zone")
    queue, _ = queue_of(spread, pod("plain"))
    for name in take(queue):
        queue.put_back_unschedulable(f"uid-{name}")
    queue.retry_unschedulable("AssignedPodAdd", only_related=True)
    queue.flush()
    assert take(queue) == ["spread"]


def test_an_unschedulable_pod_is_tried_again_after_a_while() -> None:
    queue, clock = queue_of(pod("a"))
    take(queue)
    queue.put_back_unschedulable("uid-a")
    assert queue.flush() == UNSCHEDULABLE_RETRY_S
    clock.advance(UNSCHEDULABLE_RETRY_S)
    queue.flush()
    assert take(queue) == ["a"]


def test_a_change_while_a_pod_is_tried_is_not_missed() -> None:
    queue, clock = queue_of(pod("a"))
    take(queue)
    queue.retry_unschedulable("NodeAdd")
    queue.put_back_unschedulable("uid-a")
    clock.advance(1)
    queue.flush()
    assert take(queue) == ["a"]


def test_back_off_grows_with_each_failure_up_to_a_bound() -> None:
    queue, clock = queue_of(pod("a"))
    waits: list[float] = []
    for _ in range(14):
        assert take(queue) == ["a"]
        queue.put_back_failed("uid-a")
        due = queue.flush()
        assert due is not None
        waits.append(due)
        clock.advance(due)
        queue.flush()
    assert waits[0] <= 0.1
    assert waits[3] > waits[0]
    assert 5.0 <= max(waits) <= 10.0


def test_a_pod_that_changed_in_what_it_asks_for_is_tried_anew_and_one_that_did_not_keeps_waiting() -> None:
    queue, _ = queue_of(pod("a", cpu="4"))
    take(queue)
    queue.put_back_unschedulable("uid-a")
    same = pod("a", cpu="4")
    same.metadata.resourceVersion = "7"
    queue.add(Candidate.of(same))
    assert take(queue) == []
    queue.add(Candidate.of(pod("a", cpu="1")))
    assert take(queue) == ["a"]


def test_a_removed_pod_is_forgotten_wherever_it_waits() -> None:
    queue, clock = queue_of(pod("a"), pod("b"), pod("c"))
    queue.remove("uid-a")
    assert take(queue) == ["b", "c"]
    queue.put_back_failed("uid-b")
    queue.remove("uid-b")
    queue.remove("uid-c")
    queue.put_back_failed("uid-c")
    clock.advance(60)
    assert queue.flush() is None
    assert take(queue) == []


def test_a_new_term_tries_what_the_old_one_had_in_flight() -> None:
    queue, _ = queue_of(pod("a"))
    take(queue)
    queue.put_back_now()
    assert take(queue) == ["a"]


def test_a_change_of_the_cluster_examines_only_pods_that_were_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each bound pod caused a pass over the whole queue."""
    queue, _ = queue_of(*(pod(f"p{number}") for number in range(100)))
    take(queue, 2)
    examined: list[Candidate] = []
    monkeypatch.setattr(Candidate, "related", property(examined.append))
    queue.retry_unschedulable("AssignedPodAdd", only_related=True)
    assert len(examined) == 2
