"""A local cluster that has lost its data is not founded again by accident, and its advice names the way back."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.losses import begin_empty, note_complete, refuse_founding
from tests.unit.qd.local_cluster.losses_support import advice_of, cluster_with

TRACES = ["nodes/node-1/lineage", "nodes/node-1/ranges.json", "nodes/gone/volumes/pvc-1", "kubeconfig",
          "archive/00000000000000ab/log/0000000000000001-2.qdlog"]  # fmt: skip


@pytest.mark.parametrize("store", ["embedded", "etcd"])
@pytest.mark.parametrize("trace", TRACES)
def test_any_trace_of_a_cluster_prevents_an_empty_one(tmp_path, trace, store):
    cluster = cluster_with(tmp_path, trace, store=store)
    with pytest.raises(ConfigError, match=r"no empty cluster was founded\. To restore it, run `qd snapshot restore"):
        refuse_founding(cluster, cluster.names)
    refuse_founding(cluster, ["node-1"])


def test_a_first_start_that_was_interrupted_can_be_repeated(tmp_path):
    cluster = cluster_with(tmp_path, "replicas/r1/wal", "nodes/node-1/format.json", "pki/members/r1.crt")
    assert refuse_founding(cluster, cluster.names) is None


@pytest.mark.parametrize(
    ("kept", "advice", "is_refused"),
    [
        ([], "qd snapshot restore", True),
        (["r1/wal"], "qd recover --data-dir", True),
        (["r1/wal", "r1/before-recovery-1"], "Run `qd local up`", False),
        (["r1/wal", "r2/wal"], "Run `qd local up`", False),
    ],
)
def test_the_advice_for_a_replica_without_data_depends_on_the_survivors(tmp_path, kept, advice, is_refused):
    cluster = cluster_with(tmp_path, "kubeconfig", *(f"replicas/{one}" for one in kept))
    assert advice in advice_of(cluster)["r3"]
    assert "qd local start r3" not in advice_of(cluster)["r3"]
    if is_refused:
        with pytest.raises(ConfigError, match=advice):
            refuse_founding(cluster, ["r3"])
    else:
        refuse_founding(cluster, ["r3"])


def test_a_recovery_counts_only_until_the_others_have_joined_again(tmp_path):
    cluster = cluster_with(tmp_path, "kubeconfig", "replicas/r1/wal", "replicas/r1/before-recovery-1")
    note_complete(cluster)
    assert "qd recover --data-dir" in advice_of(cluster)["r3"]


def test_a_new_cluster_on_purpose_deletes_neither_volumes_nor_backups_nor_a_survivor(tmp_path):
    cluster = cluster_with(tmp_path, *TRACES, "replicas/r1/wal")
    token = cluster.spec.token
    begin_empty(cluster)
    assert LocalCluster.open(tmp_path).spec.token != token
    assert [one for one in TRACES if not (tmp_path / one).exists()] == ["nodes/node-1/lineage"]
    assert [one.parent.name for one in tmp_path.glob("replicas/*/wal")] == ["r1-old-1"]


def test_a_cluster_with_its_data_is_not_replaced(tmp_path):
    cluster = cluster_with(tmp_path, "replicas/r1/wal", "replicas/r2/wal")
    with pytest.raises(ConfigError, match="has its data"):
        begin_empty(cluster)
