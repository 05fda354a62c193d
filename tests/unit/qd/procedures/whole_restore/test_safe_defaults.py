"""Commands that replace or delete data refuse to guess."""

from __future__ import annotations

import io
import shutil
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import click
import pytest

from controlplane.base.errors import Code, ConfigError
from controlplane.client import UnavailableError
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore import running, way_back
from controlplane.recovery.names import ClusterName
from controlplane.recovery.restore import RestoreChoices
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
    with pytest.raises(ConfigError, match=r"nothing was changed.*add --allow-unsettled-volumes$"):
        await running._wait_for_volumes(settings, force=False, patience_s=0)
    await running._wait_for_volumes(settings, force=True, patience_s=0)


async def test_a_restore_without_a_leader_says_how_to_go_on(cluster, snapshot_file, monkeypatch):
    monkeypatch.setattr(running, "preview_live", AsyncMock(side_effect=UnavailableError(Code.UNAVAILABLE, "no leader")))
    settings = Mock(local_at=lambda _: SimpleNamespace(spec=cluster.spec, processes=Mock()))
    options = {"dry_run": True, "yes": False, "no_undo": False, "old_access": None}
    with pytest.raises(UnavailableError, match=r"\(no leader\).*`qd local stop r1`"):
        await running.restore_running(settings, snapshot_file, Source("file"), [], Mock(), command="qd", **options)


@pytest.fixture
def replacements(rig, tmp_path, monkeypatch):
    """Let the rig stand in for a running cluster. Each attempt to replace its state adds the number of undo files."""
    attempts = []

    async def preview(*_, **__):
        return []

    async def save(_settings, path, _keys):
        path.touch()

    async def replace_state(*_):
        attempts.append(len(list(tmp_path.glob("undo/*.qdsnap"))))
        raise ConfigError("the test ends here")

    admin = SimpleNamespace(api=rig.client(), lock=lambda *_: nullcontext())
    monkeypatch.setattr(running, "ClusterAdmin", lambda *_: nullcontext(admin))
    monkeypatch.setattr(running, "preview_live", preview)
    monkeypatch.setattr(running, "replace_state", replace_state)
    monkeypatch.setattr(way_back, "save_as_file", save)
    return attempts


def restore_into(rig, file, *, dry_run=False, yes=False, no_undo=False):
    settings = CliSettings(endpoints=("127.0.0.1:1",), folder=file.parent, connect=rig.connect)
    options = {"dry_run": dry_run, "yes": yes, "no_undo": no_undo, "old_access": None}
    rig.do(running.restore_running(settings, file, Source("file"), [], RestoreChoices(), command="qd", **options))


@pytest.mark.quick
def test_a_running_cluster_keeps_its_state_in_a_dry_run_or_without_confirmation(
    rig, snapshot_file, replacements, monkeypatch
):
    restore_into(rig, snapshot_file, dry_run=True, yes=True)
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    with pytest.raises(click.Abort):
        restore_into(rig, snapshot_file)
    assert replacements == []


@pytest.mark.quick
@pytest.mark.parametrize(("no_undo", "saved"), [(False, 1), (True, 0)])
def test_the_state_of_a_running_cluster_is_saved_before_it_is_replaced(
    rig, snapshot_file, replacements, no_undo, saved
):
    with pytest.raises(ConfigError, match="the test ends here"):
        restore_into(rig, snapshot_file, yes=True, no_undo=no_undo)
    assert replacements == [saved]
