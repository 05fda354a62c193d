"""The folder of the temporary cluster."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.app.cluster import own_folder, remove_cluster
from chaos.cluster.machine_cluster import remove_machines
from chaos.cluster.machine_disks import MachineDisk
from chaos.cluster.machines import Machines
from chaos.faults.namespaces import DISPOSABLE
from controlplane.base.errors import ConfigError
from controlplane.base.files import memory_links
from controlplane.qd.local_cluster.faults.hosts import Hosts


def test_a_folder_with_the_users_files_is_refused_and_unchanged(tmp_path: Path) -> None:
    """``qd --folder . chaos app app/`` deleted the manifests in ``app/``."""
    (tmp_path / "web.yaml").touch()
    with pytest.raises(ConfigError, match=r"it contains web\.yaml"), own_folder(tmp_path, print):
        pass
    assert [one.name for one in tmp_path.iterdir()] == ["web.yaml"]


def test_the_files_of_a_killed_run_are_removed_and_its_reports_stay(tmp_path: Path) -> None:
    (tmp_path / DISPOSABLE).touch()
    for name in ("images", "chaos"):
        (tmp_path / name).mkdir()
    with own_folder(tmp_path, print):
        assert not (tmp_path / "images").exists()
    assert sorted(one.name for one in tmp_path.iterdir()) == ["chaos", "lock"]


def test_a_second_run_is_refused_and_removes_nothing(tmp_path: Path) -> None:
    with own_folder(tmp_path, print):
        (tmp_path / "images").mkdir()
        with pytest.raises(ConfigError, match="another chaos run"), own_folder(tmp_path, print):
            pass
        assert (tmp_path / "images").exists()


@pytest.mark.quick
@pytest.mark.parametrize("remove", [remove_cluster, remove_machines])
def test_the_volumes_in_memory_are_removed_with_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remove: Callable[[Path], bool]
) -> None:
    monkeypatch.setattr(memory_links, "_MEMORY", tmp_path)
    link = tmp_path / "cluster" / "hosts" / "secret"
    link.parent.mkdir(parents=True)
    memory_links.link_to_memory(link)
    memory = link.readlink()
    if remove is remove_machines:
        monkeypatch.setattr(Hosts, "mine", lambda _: False)
        (tmp_path / "cluster" / "network").write_text("[1, []]")
    remove(tmp_path / "cluster")
    assert not memory.exists()


@pytest.mark.quick
@pytest.mark.parametrize(("is_mine", "expected"), [(False, []), (True, ["thaw", "die", "remove"])])
def test_the_machines_in_a_network_that_another_cluster_has_taken_are_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mine: bool, expected: list[str]
) -> None:
    calls: list[str] = []
    monkeypatch.setattr(Hosts, "mine", lambda _: is_mine)
    for owner, name in ((MachineDisk, "thaw"), (Machines, "die"), (Hosts, "remove")):
        monkeypatch.setattr(owner, name, lambda *_, name=name: calls.append(name))
    (tmp_path / "network").write_text('[1, ["m1"]]')
    assert remove_machines(tmp_path)
    assert calls == expected
