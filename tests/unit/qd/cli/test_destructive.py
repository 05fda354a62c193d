"""Dry runs change nothing and refuse like real runs, and ``QD_YES`` replaces no required ``--yes``."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.qd.cli_common import options
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.settings import MachineSettings
from controlplane.recovery import lost_quorum, quarantine
from tests.unit.qd.cli.commands import qd


def test_uninstall_dry_run_marks_no_duplicate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    MachineSettings("m1", "127.0.0.1").save(tmp_path)
    monkeypatch.setattr("controlplane.qd.cli.uninstall.refuse_duplicate", mark := AsyncMock())
    assert qd("uninstall", "--data-dir", str(tmp_path), "--dry-run").exit_code == 0
    mark.assert_not_called()


def test_recover_dry_run_reports_an_interrupted_recovery(tmp_path: Path) -> None:
    quarantine.impose(tmp_path, f"{lost_quorum._REASON}before-recovery-1")
    assert "was interrupted" in qd("recover", "--data-dir", str(tmp_path), "--dry-run").stderr
    assert quarantine.reason(tmp_path)


@pytest.mark.quick
def test_only_kept_data_of_another_cluster_needs_force(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.qd.procedures.whole_restore.local._save_kept", stop := Mock())
    monkeypatch.setattr("controlplane.qd.procedures.whole_restore.local_settings.LocalSettings.compare", AsyncMock())
    monkeypatch.setattr("controlplane.qd.procedures.whole_restore.local._restore", restore := AsyncMock())
    (other := Path("before-restore-1")).mkdir()
    (own := cluster.root / other).mkdir()
    assert "add --allow-other-cluster" in qd("snapshot", "restore", str(other), "--yes").stderr
    stop.assert_not_called()
    qd("snapshot", "restore", str(other), "--yes", "--allow-other-cluster")
    qd("snapshot", "restore", str(own), "--yes")
    assert [call.kwargs["force"] for call in restore.await_args_list] == [True, True]


def test_restore_dry_run_checks_its_source(cluster: LocalCluster, snapshot_file: Path) -> None:
    (empty := cluster.root / "before-restore-1").mkdir()
    assert "no usable data" in qd("snapshot", "restore", str(empty), "--dry-run").stderr
    dry_run = ("snapshot", "restore", str(snapshot_file), "--dry-run")
    assert "belongs to cluster" in qd(*dry_run, "--allow-unsettled-volumes", "--allow-auth-change").stderr
    for option in ("--allow-other-cluster", "--force"):
        assert qd(*dry_run, option).exit_code == 0


@pytest.mark.parametrize("in_scripts", [False, True])
def test_qd_yes_skips_only_optional_questions(monkeypatch: pytest.MonkeyPatch, in_scripts: bool) -> None:
    monkeypatch.setenv("QD_YES", "1")
    monkeypatch.setattr(options, "has_terminal", lambda: True)
    monkeypatch.setattr("click.confirm", ask := Mock())
    options.confirm("Delete?", in_scripts=in_scripts)
    assert ask.called == in_scripts


@pytest.mark.quick
def test_restore_dry_run_of_a_member_writes_nothing_and_refuses_existing_data(
    snapshot_file: Path, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    member = ("--name", "a", "--data-dir", str(data), "--initial-cluster", "a=127.0.0.1:1@127.0.0.1:2@127.0.0.1:3")
    words = ("snapshot", "restore", str(snapshot_file), *member, "--cluster-token", "new", "--dry-run")
    assert "would write the data of member a" in qd(*words).output
    assert not data.exists()
    (data / "wal" / "segment").mkdir(parents=True)
    assert "already holds data" in qd(*words).stderr
