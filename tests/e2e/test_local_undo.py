"""The restore of a stopped local cluster prints a command that brings the replaced state back."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.etcd_restore import save_store
from tests.e2e.support import Qd


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "options",
    [(), pytest.param(("--store", "etcd"), marks=[pytest.mark.long, pytest.mark.needs("etcd", "etcd-server")])],
)
def test_the_printed_command_brings_back_the_writes_after_the_snapshot(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    qd = Qd(tmp_path)
    (tmp_path / "later.json").write_text(
        json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "later"}})
    )
    try:
        qd.ok("local", "up", "--replicas", "1", "--nodes", "0", "--port-base", "25800", *options)
        if options:
            save_store(LocalCluster.open(qd.root), tmp_path / "snapshot")
        else:
            qd.ok("snapshot", "save", "snapshot")
        qd.ok("apply", "-f", "later.json")
        qd.ok("local", "down")
        undo = qd.ok("snapshot", "restore", "snapshot", "--yes").stderr.partition("To go back: qd ")[2]
        assert "later" not in qd.ok("get", "namespaces").stdout
        assert "before-restore-2" in qd.ok(*shlex.split(undo)).stderr
        assert "later" in qd.ok("get", "namespaces").stdout
    finally:
        qd.clean_up()
