"""``qd server`` founds no empty cluster in a folder where one has lived."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.refounding import begin_empty, refuse_founding
from controlplane.qd.machine.settings import MachineSettings

MACHINE = MachineSettings("m1", "127.0.0.1")
BACKUP = "backups/00000000000000ab/snapshots"
TRACES = [BACKUP, "backups/cluster-keys.json", "replica/wal", "replica/etcd-revision", "pki/members/m1.crt",
          "pki/nodes/m1.crt", "node/lineage", "node/volumes/pvc-1"]  # fmt: skip


def create(folder, *paths):
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).touch()


@pytest.mark.parametrize("trace", TRACES)
def test_any_trace_of_a_cluster_prevents_an_empty_one(tmp_path, trace):
    create(tmp_path, trace)
    with pytest.raises(ConfigError, match=r"no empty cluster was founded.*qd server --restore.*--new-cluster"):
        refuse_founding(tmp_path, MACHINE)


def test_an_archive_on_another_disk_is_a_trace_and_the_advice_names_it(tmp_path):
    create(tmp_path, BACKUP)
    machine = MachineSettings("m1", "127.0.0.1", replica_args=(f"--archive={tmp_path / 'backups'}",))
    with pytest.raises(ConfigError, match=f"qd server --restore {tmp_path / 'backups'}`"):
        refuse_founding(tmp_path / "empty", machine)


def test_an_interrupted_first_start_does_not_prevent_founding(tmp_path):
    create(tmp_path, "lock", "pki/ca.crt", "pki/ca.key", "pki/admin.crt", "replica/store.json")
    assert refuse_founding(tmp_path, MACHINE) is None


def test_a_new_cluster_on_purpose_deletes_only_the_agents_tie_to_the_old_one(tmp_path):
    create(tmp_path, *TRACES)
    said = []
    begin_empty(tmp_path, said.append)
    (kept,) = tmp_path.glob("before-new-cluster-*")
    assert [one for one in TRACES if (kept / one).exists()] == TRACES[2:6]
    assert [one for one in TRACES if (tmp_path / one).exists()] == [*TRACES[:2], "node/volumes/pvc-1"]
    assert str(kept) in said[0]
