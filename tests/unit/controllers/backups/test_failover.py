"""A fail-over gives up the writes since the last backup, so each of its conditions must hold."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.controllers.backups.failover import VolumeFailovers
from controlplane.controllers.nodes.nodelifecycle_decide import NodeHealth, marked
from controlplane.kube.backups import EXCLUDE, FAILOVER, FAILOVER_S, order_of
from tests.unit.controllers.backups.support import TermRig

pytestmark = pytest.mark.quick


class FailoverRig(TermRig):
    """The claim asks for fail-overs, and its volume has a backup."""

    def __init__(self, **backup: Any) -> None:
        super().__init__()
        self.inventory.the_claim.metadata.annotations[FAILOVER] = "true"
        self.add_backup("last", **backup)
        self.failovers = VolumeFailovers(self.term)

    async def fall_silent(self, fenced: tuple[str, ...] = ("present",)) -> None:
        """Let the agent confirm its fence of these directories, and then fail."""
        await self.sync()
        self.failovers.confirmed["home"] = fenced
        await self.moves_after(0)
        self.set_ready("home", "Unknown")
        await self.moves_after(0)

    async def moves_after(self, seconds: float, *, is_active: bool = True) -> bool:
        self.clock.advance(seconds)
        await self.failovers.advance([[self.volume]], is_active=is_active)
        return order_of(self.volume) is not None

    @property
    def warning(self) -> str:
        return self.term.report.warnings["default/v"]


async def test_a_volume_fails_over_only_after_the_whole_silence() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    assert not await rig.moves_after(FAILOVER_S - 1)
    assert await rig.moves_after(1)


async def test_an_answer_of_an_agent_without_a_session_restarts_the_silence() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    rig.agents.answered_s["home"] = rig.clock.monotonic() + 10
    assert not await rig.moves_after(FAILOVER_S + 9)
    assert await rig.moves_after(1)


async def test_no_volume_fails_over_while_backups_are_off() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    assert not await rig.moves_after(FAILOVER_S, is_active=False)


async def test_a_volume_that_has_opted_out_of_backups_stays() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    rig.inventory.the_claim.metadata.annotations[EXCLUDE] = "true"
    assert not await rig.moves_after(FAILOVER_S)
    assert "has opted out" in rig.warning


async def test_the_volume_of_a_cordoned_node_stays() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    rig.inventory.nodes["home"].spec.unschedulable = True
    assert not await rig.moves_after(FAILOVER_S)
    assert "was cordoned" in rig.warning


async def test_a_volume_stays_if_its_agent_has_not_confirmed_the_fence() -> None:
    rig = FailoverRig()
    await rig.fall_silent(fenced=())
    assert not await rig.moves_after(FAILOVER_S)
    assert "may not have paused the pod" in rig.warning


async def test_a_volume_stays_if_no_control_plane_has_seen_its_node_fail() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    rig.failovers = VolumeFailovers(rig.term)
    await rig.moves_after(0)
    assert not await rig.moves_after(FAILOVER_S)
    assert "the control plane was down" in rig.warning


@pytest.mark.parametrize(("silent_for_s", "is_witnessed"), [(4, True), (60, False)])
async def test_a_late_verdict_does_not_prove_that_the_control_plane_saw_the_failure(
    silent_for_s: int, is_witnessed: bool
) -> None:
    """The control plane has run for 60 s. A node that was stopped before that must not lose its volumes."""
    rig = FailoverRig()
    await rig.fall_silent()
    rig.set_ready("home", "True")
    rig.agents.connected_since_s["other"] = rig.clock.monotonic()
    rig.failovers = VolumeFailovers(rig.term)
    rig.clock.advance(60)
    nodes, now_ms = rig.inventory.nodes, rig.clock.wall_ms()
    dead = marked(nodes["home"], NodeHealth.DEAD, reason="", evict=True, wall_ms=now_ms, silent_for_s=silent_for_s)
    assert dead is not None
    nodes["home"] = dead
    await rig.moves_after(0)
    assert await rig.moves_after(FAILOVER_S) is is_witnessed


async def test_a_volume_stays_while_the_place_cannot_be_read() -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    rig.catalog.histories = None
    assert not await rig.moves_after(FAILOVER_S)
    assert "cannot be read" in rig.warning


@pytest.mark.parametrize(
    ("backup", "why"),
    [
        ({"hours_ago": 2}, "was overdue"),
        ({"handle": "former"}, "no backup"),
        ({"hours_ago": -2}, "is unknown"),
        ({"misdated": True}, "is unknown"),
        ({"damaged": True}, "no backup"),
    ],
)
async def test_a_volume_without_a_recent_backup_stays(backup: dict[str, Any], why: str) -> None:
    rig = FailoverRig(**backup)
    await rig.fall_silent()
    assert not await rig.moves_after(FAILOVER_S)
    assert why in rig.warning


async def test_volumes_whose_last_backups_are_of_different_times_stay() -> None:
    rig = FailoverRig()
    group = [rig.volume, rig.add_volume("log", "log")]
    rig.add_backup("another", volume="log", handle="log")
    await rig.sync()
    rig.failovers.confirmed["home"] = ["present", "log"]
    await rig.failovers.advance([group], is_active=True)
    rig.set_ready("home", "Unknown")
    await rig.failovers.advance([group], is_active=True)
    rig.clock.advance(FAILOVER_S)
    await rig.failovers.advance([group], is_active=True)
    assert order_of(rig.volume) is None
    assert "no backup has all volumes" in rig.warning


@pytest.mark.parametrize(("counted_s", "rest_s"), [(40, FAILOVER_S - 40), (FAILOVER_S - 1, 5)])
async def test_a_new_manager_continues_the_silence_but_first_asks_the_agent(counted_s: float, rest_s: float) -> None:
    rig = FailoverRig()
    await rig.fall_silent()
    await rig.moves_after(counted_s)
    rig.agents.connected_since_s["other"] = 0
    rig.failovers = VolumeFailovers(rig.term, rig.failovers.silences())
    await rig.moves_after(0)
    assert not await rig.moves_after(rest_s - 1)
    assert await rig.moves_after(1)


async def test_a_failure_in_the_future_has_no_witness() -> None:
    """The control plane may have been down when the node fell silent, although agents have had sessions since."""
    rig = FailoverRig()
    await rig.fall_silent()
    rig.inventory.nodes["home"].status.conditions[0].lastTransitionTime.seconds += 3_600
    rig.agents.connected_since_s["other"] = rig.clock.monotonic()
    rig.failovers = VolumeFailovers(rig.term)
    await rig.moves_after(0)
    assert not await rig.moves_after(FAILOVER_S)
    assert "the control plane was down" in rig.warning
