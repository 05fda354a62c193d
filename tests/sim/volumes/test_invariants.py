"""Runs some seeds, and proves that the checks can fail. ``make sim`` runs more seeds."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.sim.violation import ViolationError
from tests.sim.volumes.world import World

_BACKUPS = "controlplane.controllers.backups"


@pytest.mark.parametrize("seed", [1, 954, 1250, 1461, 3621, 5729, 6225, 6499])  # all but the first have found a fault
def test_the_invariants_hold(seed):
    world = World(seed)
    world.run()
    assert world.writes > 50


@pytest.mark.slow
@pytest.mark.parametrize(
    ("invariant", "found"), [(1, "after a planned stop"), (2, "db-0 started with volumes of different times")]
)
def test_the_simulator_finds_the_lost_data_of_release_0_5(invariant, found):
    options = ["--release=0.5.0", f"--invariant={invariant}", "--seeds=30", "--jobs=1", "--keep-going"]
    ended = subprocess.run([sys.executable, "-m", __package__, *options], capture_output=True, text=True, check=False)
    assert found in ended.stdout, ended.stderr


async def _finds_nothing(_self):
    return set()


async def _returns_at_once(*_arguments):
    """The command does not wait for its orders."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("invariant", "target", "bug"),
    [
        (1, f"{_BACKUPS}.failover._is_in_maintenance", lambda _: False),
        (1, f"{_BACKUPS}.restores.VolumeRestores._why_cancelled", lambda *_: ""),
        (2, "node.backup.fence.FENCE_S", 1_000),
        (3, "controlplane.kube.volume_history.ReplacedFiles.losses", lambda _: iter(())),
        (4, f"{_BACKUPS}.saves.VolumeSaves.is_slow", lambda *_: False),
        (5, "tests.sim.volumes.place.Place.clusters", _finds_nothing),
        (6, f"{_BACKUPS}.restores.VolumeRestores._repair_rewound", _finds_nothing),
        (6, "controlplane.cli.backup.orders.follow_orders", _returns_at_once),
        (6, "controlplane.cli.backup.choice.earlier_volumes", lambda *_: []),
        (6, f"{_BACKUPS}.catalog.source_volume", lambda *_: ""),
        ("pauses", f"{_BACKUPS}.saves.workloads_of", lambda _: set()),
    ],
)
def test_the_simulator_finds_a_planted_bug(invariant, target, bug, monkeypatch):
    def run_seeds():
        for seed in range(1, 200):
            World(seed, invariant).run()

    monkeypatch.setattr(target, bug)
    with pytest.raises(ViolationError, match=f"invariant {invariant}"):
        run_seeds()
