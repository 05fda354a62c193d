"""A restore reads the backups of its own cluster, and finds the time before a deletion."""

import pytest

from controlplane.base.errors import NotCoveredError
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.qd.procedures.partial_restore.namespaces import find_deletions
from controlplane.qd.procedures.snapshots.source import parse_time_ms
from controlplane.raft.snapshots import encode_snapshot_file, read_snapshot_file
from controlplane.recovery.names import ClusterName
from controlplane.recovery.object_store import open_objects
from controlplane.recovery.objects.history import ClusterHistory, RunningCluster
from controlplane.recovery.repository import BackupKeys, Repository
from controlplane.store.snapshot import load, restored_state
from tests.unit.recovery.resources_support import config, file_of, stored, team

OWN = 1


def save(folder, founding, time_s, *names, restores=0, origin="ours"):
    """Save a snapshot with ConfigMaps of these names, of a cluster that has been restored so many times."""
    system = Namespace(metadata={"name": "kube-system", "uid": origin})
    path = file_of(folder / "one.qdsnap", *map(stored, (system, team(), *map(config, names))))
    info, chunks = read_snapshot_file(path)
    header, bump = info.header, restores * RESTORE_REVISIONS + time_s
    header.index, header.created_at_ms, header.revision = time_s, 1000 * time_s, header.revision + bump
    state = restored_state(load(chunks), revision_bump=bump, applied_index=time_s, cluster_id=1)
    path.write_bytes(b"".join(encode_snapshot_file(header, state)))
    Repository(open_objects(str(folder / "place")), ClusterName(1, founding)).save(path, saved_by="test")


def history_in(folder):
    cluster = RunningCluster(ClusterName(1, OWN), "ours", RESTORE_REVISIONS + 1000, 1_000_000)
    return ClusterHistory(open_objects(str(folder / "place")), BackupKeys(), cluster, None)


def test_only_the_folders_of_the_cluster_and_its_predecessor_are_read(tmp_path):
    save(tmp_path, 2, 10, "older-stranger", origin="other")
    save(tmp_path, 3, 100, "predecessor")
    save(tmp_path, 4, 200, "rehearsal-of-predecessor", restores=1)
    save(tmp_path, 5, 250, "stranger", origin="other")
    save(tmp_path, OWN, 300, "own", restores=1)
    save(tmp_path, 6, 400, "rehearsal", restores=2)
    save(tmp_path, 3, 500, "predecessor-that-still-writes")
    history = history_in(tmp_path)
    states = [history.at(time_ms) for time_ms in (None, 600_000, 299_000)]
    names = [which.name for state in states for which in state.contents.objects if which.namespace]
    assert names == ["own", "own", "predecessor"]
    with pytest.raises(NotCoveredError):
        history.at(50_000)


def test_each_deletion_is_named_with_the_last_time_before_it(tmp_path):
    save(tmp_path, OWN, 100, "first", "second", "kept")
    save(tmp_path, OWN, 200, "second", "kept")
    save(tmp_path, OWN, 300, "kept")
    history = history_in(tmp_path)
    lines = [line.split() for line in find_deletions(history, "team", history.at(None), [])]
    found = [(words[2], parse_time_ms(words[-1]) // 1000) for words in lines]
    assert found == [("configmap/second;", 299), ("configmap/first;", 199)]
