"""Secrets and tokens are in memory, for root and for other users. The kernel is real."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.files import memory_links
from controlplane.base.files.directories import unmount_below
from controlplane.pb.k8s.core_v1_pb2 import Secret
from node.layout import read_json, write_json
from node.runtime.environments import save_record, with_environment
from node.runtime.record import ContainerRecord
from node.runtime.secret_memory import SecretMemory, can_mount_memory
from node.storage.volumes import PodVolumes, VolumeError
from tests.conftest import not_run
from tests.unit.node.storage.volumes_support import Volumes

VALUE = "made-up-password"
TOKEN = "kube-api-access-x"


class SecretVolumes(Volumes):
    """A pod with a Secret and with the token that admission adds."""

    def __init__(self, folder: Path, *, may_mount: bool) -> None:
        super().__init__(folder)
        self.may_mount = may_mount
        self.is_alone = False
        self.objects.secrets["db"] = Secret(data={"password": VALUE.encode()})
        self.objects.token_text = f"token {VALUE}"
        self.pod.spec.volumes.add(name="db").volumeSource.secret.secretName = "db"
        self.pod.spec.volumes.add(name=TOKEN).volumeSource.projected.sources.add().serviceAccountToken.path = "token"
        self.restart_agent()

    def restart_agent(self) -> None:
        self._made = PodVolumes(
            self.layout, self.objects, self.clock, in_memory=self.may_mount, is_alone=lambda: self.is_alone
        )

    def reboot(self) -> None:
        unmount_below(self.layout.root)
        self.restart_agent()

    def on_disk(self) -> list[Path]:
        files = (Path(parent, name) for parent, _, names in os.walk(self.layout.root) for name in names)
        device = self.layout.root.stat().st_dev
        return [one for one in files if one.is_file() and one.stat().st_dev == device and VALUE in one.read_text()]

    def write_like_earlier_release(self) -> None:
        version = self.path("db") / "..old"
        version.mkdir(parents=True)
        (version / "password").write_text(VALUE)
        (self.path("db") / "..data").symlink_to("..old")
        (self.path("db") / "password").symlink_to("..data/password")


@pytest.fixture(params=["root", "user"])
def volumes(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SecretVolumes]:
    if not can_mount_memory():
        not_run("mounts need root")
    if request.param == "user":
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        monkeypatch.setattr(memory_links, "_own_folders", lambda: [Path(f"/dev/shm/quarterdeck-test-{os.getpid()}")])
    yield SecretVolumes(tmp_path, may_mount=request.param == "root")
    unmount_below(tmp_path)
    if request.param == "user" and (folder := memory_links._own_folders()[0]).exists():
        folder.rmdir()  # this fails if anything was left


async def test_secrets_outlast_the_agent_but_not_a_reboot(volumes: SecretVolumes) -> None:
    await volumes.make()
    assert volumes.on_disk() == []
    volumes.objects.silent = True
    volumes.restart_agent()
    await volumes.make()
    assert (volumes.path("db") / "password").read_text() == VALUE
    volumes.reboot()
    with pytest.raises(VolumeError, match="no replica answers"):
        await volumes.make()
    volumes.objects.silent = False
    await volumes.make()
    assert (volumes.path(TOKEN) / "token").exists()
    assert volumes.on_disk() == []


async def test_without_a_majority_a_pod_starts_and_gets_its_token_later(volumes: SecretVolumes) -> None:
    volumes.is_alone = True
    await volumes.make()
    assert volumes.held(TOKEN) == {}
    volumes.is_alone = False
    await volumes.refresh()
    assert [*volumes.held(TOKEN)] == ["token"]


async def test_the_copy_of_an_earlier_release_goes_when_it_is_unused_and_replaceable(volumes: SecretVolumes) -> None:
    volumes.write_like_earlier_release()
    script = f"mount --bind {volumes.path('db')} /mnt && echo && read _; cat /mnt/password"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], text=True, **pipes) as container:  # noqa: ASYNC220
        container.stdout.readline()
        await volumes.make()
        assert container.communicate()[0] == VALUE
    volumes.objects.silent = True
    await volumes.make()
    assert (volumes.path("db") / "password").read_text() == VALUE
    volumes.objects.silent = False
    await volumes.make()
    assert (volumes.path("db") / "password").read_text() == VALUE
    assert volumes.on_disk() == []


async def test_a_link_to_a_foreign_directory_gets_no_secret(volumes: SecretVolumes, tmp_path: Path) -> None:
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "..data").symlink_to(".")
    volumes.path("db").parent.mkdir(parents=True)
    volumes.path("db").symlink_to(tmp_path / "foreign")
    await volumes.refresh()
    await volumes.make()
    assert volumes.on_disk() == []


def test_the_environment_of_an_earlier_release_moves_to_memory_until_its_run_ends(volumes: SecretVolumes) -> None:
    layout, memory, uid = volumes.layout, SecretMemory(may_mount=volumes.may_mount), volumes.pod.metadata.uid
    layout.records(uid).mkdir(parents=True)
    record = ContainerRecord("c1", uid, "main", 0, "host", "", "/", "SIGTERM", 1, env={"PASSWORD": VALUE})
    write_json(layout.record(uid, "c1"), record.to_json())
    for _ in range(2):
        stored = ContainerRecord.from_json(read_json(layout.record(uid, "c1")))
        assert with_environment(layout, memory, stored).env == record.env
        assert volumes.on_disk() == []
    save_record(layout, memory, replace(record, finished_at_ms=2))
    assert volumes.on_disk() == list(layout.environments(uid).iterdir()) == []


def test_a_link_is_made_while_the_memory_of_another_pod_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread or agent removed an empty parent that had just been created, and the container did not start."""
    monkeypatch.setattr(memory_links, "_own_folders", lambda: [tmp_path / "memory"])
    mkdir, others = os.mkdir, [tmp_path / "other"]

    def mkdir_and_free(path: Path, mode: int) -> None:
        mkdir(path, mode)
        if path.name == tmp_path.name and others:
            memory_links.free_below(others.pop())

    monkeypatch.setattr(os, "mkdir", mkdir_and_free)
    memory_links.link_to_memory(tmp_path / "link")
    assert others == []
    assert memory_links.leads_to_memory(tmp_path / "link")
