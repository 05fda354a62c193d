"""The trial restore starts a real replica on a backup, and compares the keys that it serves."""

from __future__ import annotations

import pytest

from controlplane.base.errors import CorruptStateError
from controlplane.client.backup_objects import write_settings
from controlplane.kube.backups import BackupSettings
from controlplane.local import trial
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from tests.unit.qd.cli.rig import Rig
from tests.unit.recovery.resources_support import file_of

pytestmark = pytest.mark.slow


@pytest.fixture
def backup(tmp_path):
    """A backup always has the settings of backups, and the record of its leader. A restore changes both."""
    rig = Rig()
    rig.do(write_settings(rig.client(), BackupSettings(place="/a", place_id="a", key="secret")))
    kvs = rig.store.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs
    own = [KeyValue(key=key, value=b"r1", mod_revision=1, version=1) for key in (b"/quarterdeck/leader", b"/user")]
    return file_of(tmp_path / "snapshot", *kvs, *own)


async def test_the_keys_that_a_restore_changes_on_purpose_do_not_fail_the_trial(backup, tmp_path):
    """Regression: every trial failed with "serves other keys than the backup has"."""
    await trial._serve_and_compare(backup, tmp_path, "")


async def test_a_missing_key_of_the_user_fails_the_trial(backup, tmp_path, monkeypatch):
    async def served(*arguments, real=trial._served):
        return {key: value for key, value in (await real(*arguments)).items() if key != b"/user"}

    monkeypatch.setattr(trial, "_served", served)
    with pytest.raises(CorruptStateError, match="serves other keys"):
        await trial._serve_and_compare(backup, tmp_path, "")
