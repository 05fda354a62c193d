"""Commands that replace or delete data refuse to guess."""

from __future__ import annotations

import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.errors import Code, ConfigError
from controlplane.client import UnavailableError
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore import running
from controlplane.recovery.names import ClusterName
from tests.unit.qd.cli.commands import qd
from tests.unit.recovery.support import CLUSTER, NAME, Life


@pytest.mark.parametrize("command", [("restore", "--yes"), ("prune", "--keep-last", "1", "--yes")])
def test_the_user_chooses_among_clusters_that_ran_at_the_same_time(tmp_path, command):
    life = Life(tmp_path / "archive")
    for key in (b"a", b"b"):
        life.put(key)
        life.save()
    shutil.copytree(life.root / str(NAME), life.root / str(ClusterName(CLUSTER, 7)))
    done = qd("snapshot", *command, str(life.root))
    assert done.exit_code == 2
    assert "--cluster c1-7" in done.stderr
    assert len(list(life.root.rglob("*.qdsnap"))) == 4


@pytest.mark.quick
async def test_a_restore_that_could_give_a_pod_earlier_files_needs_force(monkeypatch):
    monkeypatch.setattr(running, "are_volumes_settled", AsyncMock(return_value=False))
    settings = Mock(client=AsyncMock)
    with pytest.raises(ConfigError, match=r"nothing was changed.*--force"):
        await running._wait_for_volumes(settings, force=False, patience_s=0)
    await running._wait_for_volumes(settings, force=True, patience_s=0)


async def test_a_restore_without_a_leader_says_how_to_go_on(cluster, snapshot_file, monkeypatch):
    monkeypatch.setattr(running, "preview_live", AsyncMock(side_effect=UnavailableError(Code.UNAVAILABLE, "no leader")))
    settings = Mock(local_at=lambda _: SimpleNamespace(spec=cluster.spec, processes=Mock()))
    options = {"dry_run": True, "yes": False, "no_undo": False, "force": False, "old_access": None}
    with pytest.raises(UnavailableError, match=r"\(no leader\).*`qd local stop r1`"):
        await running.restore_running(settings, snapshot_file, Source("file"), [], Mock(), command="qd", **options)
