"""The Secrets that a killed agent has left in memory are removed with its node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.files import memory_links
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan


@pytest.mark.parametrize(
    "remove", [LocalCluster.destroy, lambda cluster: cluster.remove_node("node-2")], ids=["cluster", "node"]
)
def test_removal_frees_the_secret_volumes_of_a_killed_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remove: Callable[[LocalCluster], None]
) -> None:
    """Regression: the Secrets stayed in memory. For root they are mounts, so ``qd local down --destroy`` failed."""
    (tmp_path / "memory").mkdir()
    monkeypatch.setattr(memory_links, "_MEMORY", tmp_path / "memory")
    cluster = LocalCluster.create(tmp_path / ".quarterdeck", plan(replicas=1, nodes=2, port_base=21400))
    volume = cluster.node_dir("node-2") / "pods" / "uid" / ".volumes" / "token"
    volume.parent.mkdir(parents=True)
    memory_links.link_to_memory(volume)
    in_memory = volume.resolve(strict=True)
    remove(cluster)
    assert not in_memory.exists()
    assert not cluster.node_dir("node-2").exists()
