"""The pause that a new leader reports agrees with the pause that a client sees."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.sim.node import SimNode
from tests.sim.stage import Stage

#: A heartbeat before the fault, and the client's retry after the election.
_TOLERANCE_S = 0.15

FAULTS: dict[str, Callable[[Stage, SimNode], None]] = {
    "crash": lambda _, leader: leader.crash(power=False),
    "freeze": lambda _, leader: leader.pause(5),
    "partition": lambda stage, leader: stage.split([leader], stage.others(leader)),
    "stop": lambda _, leader: leader.terminate(),
}


def write_at(stage: Stage, node: SimNode) -> None:
    while True:
        answers = stage.start(node, stage.putting())
        stage.until(lambda answers=answers: bool(answers))
        if not isinstance(answers[0], Exception):
            return


@pytest.mark.parametrize("fault", FAULTS)
def test_the_pause_after_the_loss_of_the_leader_is_that_of_a_client(fault: str) -> None:
    with Stage() as stage:
        old = stage.leader()
        assert old.replica.failover is None
        stage.run(3)  # idle time is no pause
        began_s = stage.now
        FAULTS[fault](stage, old)
        stage.run(0.02)
        write_at(stage, stage.others(old)[0])
        seen_s = stage.now - began_s
        new = stage.leader(but=old)
        stage.run(0.1)
        assert new.replica.failover.pause_s == pytest.approx(seen_s, abs=_TOLERANCE_S)


@pytest.mark.parametrize("seed", range(4))
def test_the_pause_covers_the_whole_time_without_a_majority(seed: int) -> None:
    with Stage(seed=seed) as stage:
        old = stage.leader()
        stage.run(2)
        began_s = stage.now
        stage.split(*([node] for node in stage.nodes))
        stage.start(old, stage.putting())
        stage.run(5)
        assert old.replica.failover is None
        stage.net.heal(old.name, stage.others(old)[0].name)
        stage.net.heal(stage.others(old)[0].name, old.name)
        write_at(stage, old)
        assert stage.leader() is old  # it has the longest log
        assert old.replica.failover.pause_s == pytest.approx(stage.now - began_s, abs=_TOLERANCE_S)


def test_late_messages_of_a_deposed_leader_do_not_shorten_the_pause() -> None:
    """Regression: a flapping link delivered old heartbeats, and the next leader reported half of the pause."""
    with Stage() as stage:
        old = stage.leader()
        stage.run(2)
        began_s = stage.now
        stage.split(*([node] for node in stage.nodes))
        stage.run(2)
        for follower in stage.others(old):
            stage.net.heal(old.name, follower.name)
        stage.run(0.02)
        stage.heal()
        stage.split([old], stage.others(old))
        write_at(stage, stage.others(old)[0])
        assert stage.leader(but=old).replica.failover.pause_s == pytest.approx(stage.now - began_s, abs=_TOLERANCE_S)


def test_a_long_partition_of_one_follower_does_not_count_as_a_pause() -> None:
    with Stage() as stage:
        old = stage.leader()
        absent, other = stage.others(old)
        stage.split([absent], [old, other])
        stage.run(20)
        stage.heal()
        stage.until(lambda: absent.replica.status().leader == old.name)
        stage.run(0.02)
        assert absent.replica.core.engine.leader_worked_s > stage.now - 1
