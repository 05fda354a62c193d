"""Which cluster the console's fault buttons may affect."""

from __future__ import annotations

from pathlib import Path

from chaos.console import machine_of
from controlplane.base.clock import SystemClock
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan


def test_only_the_folders_own_cluster_has_buttons(tmp_path: Path) -> None:
    spec = LocalCluster.create(tmp_path / "one", plan(replicas=3, nodes=0, port_base=23300)).spec
    settings = CliSettings(folder=tmp_path / "one")
    assert machine_of(settings, spec.endpoints, SystemClock()) is not None
    assert machine_of(settings, spec.endpoints[:1], SystemClock()) is not None
    assert machine_of(settings, ["10.0.0.1:7410"], SystemClock()) is None
    assert machine_of(CliSettings(folder=tmp_path / "none"), ["10.0.0.1:7410"], SystemClock()) is None
