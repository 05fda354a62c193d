"""The choice of the pods that move back between trials."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from chaos.app.placement import moves_to, placement_of
from chaos.cluster.observe import ObservedPod

NODES = ("m1", "m2", "m3")


def pods(*nodes: str) -> list[ObservedPod]:
    return [ObservedPod(str(n), f"web-{n}", node, 0, True, False, workload="web") for n, node in enumerate(nodes)]


def test_spread_pods_move_back_one_at_a_time() -> None:
    assert len(moves_to("m1", placement_of(pods("m1", "m1", "m2")), pods("m2", "m2", "m3"))) == 1


def test_pods_that_began_on_one_node_move_back_together() -> None:
    assert len(moves_to("m1", placement_of(pods("m1", "m1")), pods("m2", "m2"))) == 2


def test_no_pod_moves_for_a_workload_that_was_scaled_down() -> None:
    assert moves_to("m3", placement_of(pods(*NODES)), pods("m1", "m2")) == []


@given(st.lists(st.tuples(st.sampled_from(NODES), st.sampled_from(NODES)), max_size=8))
def test_only_surplus_pods_move_and_the_first_placement_returns(places: list[tuple[str, str]]) -> None:
    first, now = placement_of(pods(*(then for then, _ in places))), pods(*(later for _, later in places))
    for node in NODES:
        while moves := moves_to(node, first, now):
            assert placement_of(moves) <= placement_of(now) - first
            now = [replace(pod, node=node) if pod in moves else pod for pod in now]
    assert placement_of(now) == first
