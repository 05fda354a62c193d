"""Clients reach the best machine within three seconds, whichever links fail."""

from __future__ import annotations

from itertools import combinations, permutations

import pytest

from tests.sim.links import CLIENT, GOAL_S, Network, play, play_five

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("size", range(7))
def test_every_matrix_of_one_way_links_among_three_machines(size):
    cuts = combinations(permutations(range(3), 2), size)
    assert {(cut, seed): broken for cut in cuts for seed in range(2) if (broken := play(3, cut, seed))} == {}


def test_random_one_way_links_among_five_machines():
    assert {seed: broken for seed in range(30) if (broken := play_five(seed))} == {}


def test_a_holder_that_has_become_less_fit_does_not_delay_bids_to_another_holder():
    assert play_five(203354265) == []


@pytest.mark.parametrize("after_s", [0.01, 0.2, 0.5, 1.0, 4.0])
def test_a_new_node_neither_moves_the_address_nor_delays_its_move(after_s):
    for seed in range(5):
        network = Network(3, seed)
        (holder,) = network.holders()
        network.add_node()
        network.run(after_s)
        assert network.holders() == [holder]
        network.loss = {((holder + 1) % 3, holder): 1.0}
        network.run(GOAL_S)
        assert network.run(3.0) == 3


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("defect", ["deaf", "mute"])
def test_a_machine_that_only_sends_or_only_receives_draws_no_clients(count, defect):
    for ill in range(count):
        others = [one for one in range(CLIENT, count) if one != ill]
        assert play(count, [(one, ill) if defect == "deaf" else (ill, one) for one in others], seed=count) == []


@pytest.mark.parametrize("seed", range(5))
def test_a_holder_that_loses_a_fifth_of_its_frames_loses_the_address_for_good(seed):
    network = Network(3, seed)
    (holder,) = network.holders()
    network.loss = {link: 0.2 for link in permutations(range(CLIENT, 3), 2) if holder in link}
    network.run(2 * GOAL_S)
    assert network.run(10.0) == 2


@pytest.mark.parametrize("seed", range(5))
def test_outages_of_another_machine_do_not_move_the_address(seed):
    network = Network(3, seed)
    (holder,) = network.holders()
    for seconds in (0.7, 1.0, 3.0, 9.0, 0.4):
        network.loss = {link: 1.0 for link in permutations(range(CLIENT, 3), 2) if (holder + 1) % 3 in link}
        network.run(seconds)
        network.loss = {}
        network.run(8.0)
        assert network.holders() == [holder]


@pytest.mark.parametrize("seed", range(3))
def test_a_machine_with_a_flapping_link_takes_the_address_at_most_twice(seed):
    network = Network(3, seed)
    (holder,), takes = network.holders(), network.takes
    for network.loss in [{(other, (holder + 1) % 3): 1.0 for other in range(3)}, {}] * 6:
        network.run(2.0)
    assert (network.takes - takes, network.holders()) == (2, [holder])
