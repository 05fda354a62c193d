"""Fixtures for the tests of the command line."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.local import ports
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader, SnapshotMember
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.store.store import Store
from tests.unit.local.support import script
from tests.unit.qd.cli.bench import bench, offline  # noqa: F401 - fixtures
from tests.unit.qd.cli.commands import PORT_BASE
from tests.unit.qd.cli.rig import Rig
from tests.unit.store.support import Driver


@pytest.fixture
def rig() -> Rig:
    """A cluster that has only its initial namespaces."""
    return Rig()


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate the test from a cluster in the current folder or the environment."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("QD_YES", raising=False)
    for name in ("QD_ENDPOINTS", "QD_FOLDER", "QD_NAMESPACE", "QD_CACERT", "QD_CERT", "QD_KEY", "KUBECONFIG"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The program that runs in place of replicas and agents. It sleeps unless a test replaces it.

    It opens no port, so the check for free ports is off: another test may be using these ports."""
    monkeypatch.setattr(ports, "is_free", lambda _address: True)
    path = Path(script(tmp_path / "program", "exec sleep 60"))
    monkeypatch.setattr(LocalCluster, "python", str(path))
    return path


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Path]:
    """The folder for the cluster of a test. The fixture stops all its processes at the end."""
    folder = tmp_path / ".quarterdeck"
    yield folder
    if LocalCluster.exists(folder):
        LocalCluster.open(folder).down()


@pytest.fixture
def cluster(root: Path, program: Path) -> LocalCluster:
    """A cluster whose folder is prepared, and of which no process runs."""
    return LocalCluster.create(root, plan(replicas=1, nodes=1, port_base=PORT_BASE))


@pytest.fixture
def snapshot_file(tmp_path: Path) -> Path:
    """A snapshot with five keys of the cluster abc, at revision 6."""
    driver = Driver(Store(cluster_id=0xABC))
    for number in range(5):
        driver.put(b"key%d" % number, b"value")
    store = driver.store
    header = SnapshotHeader(
        cluster_id=0xABC, members=[SnapshotMember(name="r1")], index=store.applied_index, term=1,
        revision=store.revision, created_at_ms=1_700_000_000_000, state_format_version=1,
    )  # fmt: skip
    path = tmp_path / "s.qdsnap"
    path.write_bytes(b"".join(encode_snapshot_file(header, store.snapshot())))
    return path
