"""Plans for faults of disks, clocks and resources: their undo steps, the replicas that count as down, and invalid
requests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.memory_hogs import HOG
from chaos.cluster.selectors import TargetError
from chaos.faults import fault_named
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from tests.unit.chaos.faults import rig


def planned(cluster: TestCluster, fault: str, *targets: str, **params: Any) -> Any:
    return fault_named(fault).plan(cluster, targets, params, SeededRand(7))


@pytest.mark.parametrize("fault", ["disk-full", "disk-error", "lose-unsynced", "tear", "flip"])
def test_a_replica_whose_disk_is_struck_counts_as_down(tmp_path: Path, fault: str) -> None:
    cluster, _ = rig.cluster(tmp_path)
    injection = planned(cluster, fault, "r2")
    assert injection.args["down"] == ["r2"]
    assert not injection.quorum_lost
    assert [undo.args["name"] for undo in injection.undo] == ["r2"]
    cluster, _ = rig.cluster(tmp_path, down=frozenset({"r1"}))
    assert planned(cluster, fault, "r2").quorum_lost


async def test_a_torn_snapshot_is_put_back_whole_and_nobody_else_may_read_it_meanwhile(tmp_path: Path) -> None:
    """Regression: everybody on the machine could read the copy, and a snapshot contains secrets."""
    cluster, local = rig.cluster(tmp_path)
    (tmp_path / "chaos").mkdir(exist_ok=True)
    snapshot = local.replica_dir("r2") / "snapshots" / f"{9:016x}-{1:016x}.snap"
    snapshot.parent.mkdir(parents=True)
    snapshot.write_bytes(b"secret" * 50)
    snapshot.chmod(0o600)
    injection = planned(cluster, "tear", "r2", where="snapshot")
    await fault_named("tear").inject(cluster, injection)
    assert 0 < snapshot.stat().st_size < 300
    (kept,) = (tmp_path / "chaos").glob("*.kept")
    assert kept.stat().st_mode & 0o777 == 0o600
    await fault_named("tear").undo(cluster, injection.undo[0])
    assert snapshot.read_bytes() == b"secret" * 50
    assert snapshot.stat().st_mode & 0o777 == 0o600
    assert not list((tmp_path / "chaos").glob("torn-*"))
    assert local.calls == ["SIGKILL r2", "start r2", "SIGKILL r2", "arm r2", "start r2"]


@pytest.mark.parametrize("fault", ["disk-full", "flip", "clock-step"])
def test_only_replicas_have_a_disk_and_only_processes_a_clock(tmp_path: Path, fault: str) -> None:
    cluster, _ = rig.cluster(tmp_path)
    with pytest.raises(ConfigError, match="pod/web-1 is n"):
        planned(cluster, fault, "pod/web-1")


@pytest.mark.parametrize(
    ("fault", "params", "says"),
    [
        ("disk-error", {"errno": "EPERM"}, "must be one of EIO, EROFS, ENOSPC"),
        ("flip", {"where": "heart"}, "must be one of wal, snapshot"),
        ("tear", {"where": "heart"}, "must be one of wal, snapshot"),
        ("clock-skew", {"rate": 1}, "which changes nothing"),
        ("clock-step", {"step": 5}, "did you mean 'step_s'"),
        ("monotonic-jump", {"jump_s": -5}, "must be a number from 0.1"),
        ("cpu-throttle", {"percent": 0}, "must be a whole number from 1 to 90"),
        ("memory-pressure", {"mib": "all"}, "must be a whole number from 1"),
    ],
)
def test_what_does_not_fit_is_refused_by_name(tmp_path: Path, fault: str, params: dict[str, Any], says: str) -> None:
    cluster, _ = rig.cluster(tmp_path)
    with pytest.raises(ConfigError, match=says):
        planned(cluster, fault, "r2", **params)


def test_a_process_that_must_be_restarted_for_it_is_named(tmp_path: Path) -> None:
    cluster, _ = rig.cluster(tmp_path)
    assert planned(cluster, "clock-step", "r2", step_s=-60).says == (
        "a jump of -60 s of the wall clock of r2 (r2 restarted first)"
    )


def test_the_same_seed_plans_the_same(tmp_path: Path) -> None:
    cluster, _ = rig.cluster(tmp_path)
    for fault in ("tear", "flip", "cpu-throttle", "memory-pressure"):
        assert planned(cluster, fault, "r2") == planned(cluster, fault, "r2")


def test_who_is_throttled_is_not_throttled_again_until_that_is_healed(tmp_path: Path) -> None:
    """Regression: the second control group was created inside the first, which then could not be removed."""
    cluster, _ = rig.cluster(tmp_path)
    entry = cluster.undo.add("a-run", planned(cluster, "cpu-throttle", "r2"))
    with pytest.raises(TargetError, match="r2 is throttled already"):
        planned(cluster, "cpu-throttle", "r1", "r2")
    planned(cluster, "cpu-throttle", "r1")
    cluster.undo.remove(entry)
    planned(cluster, "cpu-throttle", "r2")


def test_a_clock_that_is_wrong_is_not_set_again_until_that_is_healed(tmp_path: Path) -> None:
    cluster, _ = rig.cluster(tmp_path)
    cluster.undo.add("a-run", planned(cluster, "clock-step", "r2"))
    with pytest.raises(TargetError, match="clock of r2 is already wrong"):
        planned(cluster, "clock-skew", "r2")
    planned(cluster, "clock-skew", "r1")


def test_a_replica_that_is_restarted_for_its_clock_counts_as_down_meanwhile(tmp_path: Path) -> None:
    cluster, _ = rig.cluster(tmp_path)
    assert planned(cluster, "clock-step", "r2").args["down"] == ["r2"]
    assert planned(cluster, "clock-step", "node-1").args["down"] == []


def test_more_memory_than_is_safe_is_left_alone_at_the_moment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _ = rig.cluster(tmp_path)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=400 << 20))
    with pytest.raises(TargetError, match="256 MiB of memory: only 400 MiB are available"):
        planned(cluster, "memory-pressure", mib=256)
    planned(cluster, "memory-pressure", mib=200)


def test_taking_memory_takes_no_processor(tmp_path: Path) -> None:
    """A memory fault that also uses the processor would not show the effect of memory alone."""
    with subprocess.Popen([sys.executable, "-c", HOG, str(64 << 20), str(tmp_path)], stdout=subprocess.PIPE) as hog:
        try:
            assert hog.stdout is not None
            for _ in range(2):
                assert hog.stdout.readline() == b"filled\n"
            process = psutil.Process(hog.pid)
            used = process.cpu_times()
            assert process.memory_info().rss > 64 << 20
            assert used.user < 0.5
        finally:
            hog.kill()
