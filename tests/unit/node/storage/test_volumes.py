"""The contents of volumes, and how they follow the objects that they are made from."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import Code
from controlplane.base.files.directories import unmount_below
from controlplane.client.interface import UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Secret
from node.layout import UnsafeNameError
from node.rules.environment import ContainerConfigError, build_env
from node.storage import memory_volumes
from node.storage.memory_volumes import release_memory
from node.storage.pod_sources import ApiSources, BoundVolume
from node.storage.volumes import PodVolumes, VolumeError, mounts_of
from tests.unit.base.files.directories_support import deep_tree
from tests.unit.node.storage.volumes_support import FACTS, Objects, Volumes


@pytest.fixture
def volumes(tmp_path: Path) -> Volumes:
    return Volumes(tmp_path)


async def test_volumes_are_directories(volumes: Volumes) -> None:
    pod = volumes.pod
    pod.spec.volumes.add(name="scratch").volumeSource.emptyDir.SetInParent()
    settings = pod.spec.volumes.add(name="settings").volumeSource.configMap
    settings.localObjectReference.name = "cm"
    pod.spec.containers[0].volumeMounts.add(name="scratch", mountPath="/data")
    pod.spec.containers[0].volumeMounts.add(name="settings", mountPath="/etc/app", subPath="a")
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "text"})
    await volumes.make()
    scratch, file = mounts_of(volumes.layout, pod, pod.spec.containers[0], {})
    assert (scratch.path, scratch.read_only, scratch.source.is_dir()) == ("/data", False, True)
    assert (scratch.relabel, file.relabel) == (True, True)
    assert (file.path, file.read_only, (file.source / file.inside).read_text()) == ("/etc/app", True, "text")


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts: needs root, as containers do")
async def test_an_empty_dir_can_be_in_memory_until_its_pod_is_over(volumes: Volumes) -> None:
    """Regression: the volume was on the disk, so secrets that must not be stored were written there."""
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir
    source.medium, source.sizeLimit.string = "Memory", "1Mi"
    made, place = PodVolumes(volumes.layout, volumes.objects, volumes.clock, in_memory=True), volumes.path("v")
    try:
        for _ in range(2):  # one run for each container
            await made.make(volumes.pod, FACTS)
            (place / "file").write_bytes(b"x" * 1000)
        with pytest.raises(OSError, match="No space left"):
            (place / "large").write_bytes(b"x" * 2_000_000)
        assert place.stat().st_mode & 0o777 == 0o777
        release_memory(volumes.layout, volumes.pod)
        assert list(place.iterdir()) == []
    finally:
        unmount_below(place)


async def test_a_volume_that_an_earlier_release_put_on_the_disk_stays_there(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir.medium = "Memory"
    await volumes.make()
    (volumes.path("v") / "file").touch()
    await PodVolumes(volumes.layout, volumes.objects, volumes.clock, in_memory=True).make(volumes.pod, FACTS)
    assert (volumes.path("v") / "file").exists()


@pytest.mark.parametrize(
    ("own", "of_pod", "wanted"),
    [("", "", 100 << 20), ("much", "", 100 << 20), ("2Mi", "", 2 << 20), ("2Mi", "1Mi", 1 << 20), ("", "3Mi", 3 << 20)],
)
def test_a_volume_in_memory_is_no_larger_than_its_pod_may_be(
    volumes: Volumes, monkeypatch: pytest.MonkeyPatch, own: str, of_pod: str, wanted: int
) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(memory_volumes, "mount_memory", lambda _place, size: sizes.append(size))
    monkeypatch.setattr(memory_volumes.psutil, "virtual_memory", lambda: SimpleNamespace(total=100 << 20))
    volume = volumes.pod.spec.volumes.add(name="v")
    volume.volumeSource.emptyDir.sizeLimit.string = own
    if of_pod:
        volumes.pod.spec.containers[0].resources.limits["memory"].string = of_pod
    volumes.path("v").mkdir(parents=True)
    memory_volumes.make_in_memory(volumes.path("v"), volumes.pod, volume)
    assert sizes == [wanted]


async def test_files_have_the_modes_they_were_given(volumes: Volumes) -> None:
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.configMap
    source.localObjectReference.name, source.defaultMode = "cm", 0o600
    source.items.add(key="a", path="a")
    source.items.add(key="b", path="sub/b", mode=0o755)
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1", "b": "2"})
    await volumes.make()
    assert volumes.held("v") == {"a": ("1", 0o600), "sub/b": ("2", 0o755)}


async def test_only_the_agents_user_reads_a_secret_from_the_disk(volumes: Volumes) -> None:
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.secret
    source.secretName = "s"
    volumes.objects.secrets["s"] = Secret(data={"key": b"x"})
    await volumes.make()
    assert volumes.held("v") == {"key": ("x", 0o600)}


async def test_the_user_of_an_image_reads_secrets_too(volumes: Volumes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    volumes.pod.spec.containers[0].image = "example.com/web:1"
    volumes.pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/v")
    volumes.pod.spec.volumes.add(name="v").volumeSource.secret.secretName = "s"
    volumes.objects.secrets["s"] = Secret(data={"key": b"x"})
    await volumes.make()
    assert volumes.held("v") == {"key": ("x", 0o644)}


async def test_a_projected_volume_holds_all_its_sources(volumes: Volumes) -> None:
    volumes.pod.metadata.labels.update(b='2"', a="1")
    volumes.pod.spec.containers[0].resources.limits["cpu"].string = "2"
    sources = volumes.pod.spec.volumes.add(name="v").volumeSource.projected.sources
    sources.add().secret.localObjectReference.name = "s"
    sources.add().configMap.localObjectReference.name = "cm"
    sources.add().serviceAccountToken.path = "token"
    fields = sources.add().downwardAPI.items
    fields.add(path="labels").fieldRef.fieldPath = "metadata.labels"
    fields.add(path="namespace").fieldRef.fieldPath = "metadata.namespace"
    limit = fields.add(path="cpu").resourceFieldRef
    limit.containerName, limit.resource = "main", "limits.cpu"
    volumes.objects.secrets["s"] = Secret(data={"key": b"x"})
    volumes.objects.config_maps["cm"] = ConfigMap(data={"ca.crt": "ca"})
    await volumes.make()
    assert {path: text for path, (text, _) in volumes.held("v").items()} == {
        "key": "x",
        "ca.crt": "ca",
        "token": "t1",
        "labels": 'a="1"\nb="2\\""',
        "namespace": "default",
        "cpu": "2",
    }


@pytest.mark.parametrize(("agent_uid", "mode"), [(0, 0o644), (1000, 0o600)])
async def test_a_host_program_can_read_its_token_after_it_drops_root(
    volumes: Volumes, monkeypatch: pytest.MonkeyPatch, agent_uid: int, mode: int
) -> None:
    """Regression: only root could read the token, so Patroni could not reach the API."""
    monkeypatch.setattr(os, "geteuid", lambda: agent_uid)
    volumes.pod.spec.containers[0].image = "host"
    volumes.pod.spec.volumes.add(name="v").volumeSource.projected.sources.add().serviceAccountToken.path = "token"
    await volumes.make()
    assert volumes.held("v") == {"token": ("t1", mode)}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to a group")
async def test_with_fs_group_only_that_group_can_read_the_token_of_a_host_program(volumes: Volumes) -> None:
    volumes.pod.spec.containers[0].image = "host"
    volumes.pod.spec.securityContext.fsGroup = 77
    volumes.pod.spec.volumes.add(name="v").volumeSource.projected.sources.add().serviceAccountToken.path = "token"
    await volumes.make()
    assert volumes.held("v") == {"token": ("t1", 0o640)}


async def test_what_is_missing_is_named_unless_it_is_optional(volumes: Volumes) -> None:
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.secret
    source.secretName = "s"
    with pytest.raises(ContainerConfigError, match='secret "s" not found'):
        await volumes.make()
    source.items.add(key="k", path="k")
    volumes.objects.secrets["s"] = Secret()
    with pytest.raises(ContainerConfigError, match="Secret s has no key 'k'"):
        await volumes.make()
    source.optional = True
    await volumes.make()
    assert volumes.held("v") == {}


async def test_files_follow_their_objects_all_at_one_moment(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "cm"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1", "b": "1"})
    await volumes.make()
    before = (volumes.path("v") / "..data").readlink()
    await volumes.refresh()
    assert (volumes.path("v") / "..data").readlink() == before, "nothing changed"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"b": "2", "c": "2"})
    await volumes.refresh()
    assert {path: text for path, (text, _) in volumes.held("v").items()} == {"b": "2", "c": "2"}
    left = {entry.name for entry in volumes.path("v").iterdir()}
    assert left == {"..data", (volumes.path("v") / "..data").readlink().name, "b", "c"}


async def test_what_a_program_makes_in_such_a_volume_goes_however_deep_it_is(volumes: Volumes) -> None:
    """Regression: agents ended while they checked whether the files are still those of the object."""
    volumes.pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "cm"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1"})
    await volumes.make()
    with deep_tree(volumes.path("v") / "..data"):
        await volumes.refresh()
        assert os.listdir(volumes.path("v") / "..data") == ["a"]
    assert volumes.held("v") == {"a": ("1", 0o644)}


async def test_what_cannot_be_written_leaves_nothing_and_the_place_of_another_volume_stays(volumes: Volumes) -> None:
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.configMap
    source.localObjectReference.name = "cm"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1"})
    await volumes.make()
    (volumes.path("v") / "place").mkdir()
    volumes.objects.config_maps["cm"].data["a"] = "2"
    await volumes.refresh()
    there = sorted(os.listdir(volumes.path("v")))
    assert there[-2:] == ["a", "place"]
    source.items.add(key="a", path="a")
    source.items.add(key="a", path="a/b")
    with pytest.raises(OSError, match="exists"):
        await volumes.refresh()
    assert sorted(os.listdir(volumes.path("v"))) == there


#: A pod that runs as root, on a node without mount namespaces, mounts a host directory in its volume.
MOUNTED = """
import asyncio, subprocess, sys
from pathlib import Path
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from tests.unit.node.storage.volumes_support import Volumes

async def main(state, foreign):
    volumes = Volumes(state)
    volumes.pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "cm"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1"})
    await volumes.make()
    place = volumes.path("v") / "..data" / "place"
    place.mkdir()
    subprocess.run(["mount", "--bind", foreign, place], check=True)
    volumes.objects.config_maps["cm"].data["a"] = "2"
    await volumes.refresh()

asyncio.run(main(*map(Path, sys.argv[1:])))
"""


@pytest.mark.provokes("a file system is mounted there")
def test_an_old_version_of_a_volume_is_not_removed_with_what_is_mounted_in_it(tmp_path: Path) -> None:
    precious = tmp_path / "foreign" / "precious"
    precious.mkdir(parents=True)
    unshare = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--user", "--map-root-user"])]
    command = [*unshare, sys.executable, "-c", MOUNTED, str(tmp_path / "state"), str(precious.parent)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "a file system is mounted there" in done.stderr
    assert precious.exists()


async def test_a_container_starts_again_without_a_control_plane(volumes: Volumes) -> None:
    """The previous contents of its volumes are good enough."""
    volumes.pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "cm"
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1"})
    volumes.objects.silent = True
    with pytest.raises(VolumeError, match="no replica answers"):
        await volumes.make()
    volumes.objects.silent = False
    await volumes.make()
    volumes.objects.silent = True
    await volumes.make()
    await volumes.refresh()
    assert volumes.held("v") == {"a": ("1", 0o644)}


async def test_files_of_an_older_agent_are_replaced(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "cm"
    volumes.path("v").mkdir(parents=True)
    (volumes.path("v") / "a").write_text("old")
    (volumes.path("v") / "b").mkdir()
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1", "b": "2"})
    await volumes.make()
    assert {path: text for path, (text, _) in volumes.held("v").items()} == {"a": "1", "b": "2"}


def _no_account(objects: Objects) -> None:
    objects.token_text = None


def _old_replicas(objects: Objects) -> None:
    objects.silent = True


@pytest.mark.parametrize("lack", [_no_account, _old_replicas])
async def test_a_pod_starts_without_what_it_did_not_ask_for(volumes: Volumes, lack: Callable[[Objects], None]) -> None:
    """The pod did not ask for its token. The agent adds the token later, and a restarted program finds it."""
    sources = volumes.pod.spec.volumes.add(name="kube-api-access-xxxxx").volumeSource.projected.sources
    sources.add().serviceAccountToken.path = "token"
    sources.add().downwardAPI.items.add(path="namespace").fieldRef.fieldPath = "metadata.namespace"
    lack(volumes.objects)
    await asyncio.gather(volumes.make(), volumes.clock.run_for(60))
    assert volumes.held("kube-api-access-xxxxx").keys() == {"namespace"}
    volumes.objects.silent, volumes.objects.token_text = False, "t1"
    await volumes.refresh()
    assert volumes.held("kube-api-access-xxxxx").keys() == {"namespace", "token"}
    lack(volumes.objects)
    await volumes.refresh()
    await volumes.make()
    assert volumes.held("kube-api-access-xxxxx").keys() == {"namespace", "token"}, "an outage takes nothing away"


async def test_a_container_waits_for_its_token_while_the_api_does_not_answer(volumes: Volumes) -> None:
    sources = volumes.pod.spec.volumes.add(name="kube-api-access-xxxxx").volumeSource.projected.sources
    sources.add().serviceAccountToken.path = "token"
    client = AsyncMock()
    client.create_token.side_effect = UnavailableError(Code.UNAVAILABLE, "no answer within 10 s")
    volumes.objects.token = ApiSources(client, volumes.clock).token
    with pytest.raises(ContainerConfigError, match="no answer"):
        await volumes.make()


async def test_a_sub_path_may_name_variables_and_is_made(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir.SetInParent()
    container = volumes.pod.spec.containers[0]
    container.volumeMounts.add(name="v", mountPath="/data", subPathExpr="$(POD_NAME)/logs")
    await volumes.make()
    (mount,) = mounts_of(volumes.layout, volumes.pod, container, {"POD_NAME": "a"})
    assert (mount.source, mount.inside) == (volumes.path("v"), "a/logs")
    assert (mount.source / mount.inside).is_dir()


@pytest.mark.parametrize(
    ("value", "why"),
    [("/tmp", "must not be an absolute path"), ("..", "without '..'"), ("", "missing value for PLACE")],
)
async def test_variables_lead_to_no_place_outside_a_volume_or_to_all_of_it(
    volumes: Volumes, value: str, why: str
) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir.SetInParent()
    container = volumes.pod.spec.containers[0]
    container.volumeMounts.add(name="v", mountPath="/data", subPathExpr="$(PLACE)")
    await volumes.make()
    with pytest.raises(ContainerConfigError, match=why):
        mounts_of(volumes.layout, volumes.pod, container, {"PLACE": value})


async def mounted_part(volumes: Volumes, source: dict[str, object], sub_path: str) -> Path:
    volumes.pod.spec.volumes.add(name="v", volumeSource=source)
    volumes.pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/data", subPath=sub_path)
    await volumes.make()
    (mount,) = mounts_of(volumes.layout, volumes.pod, volumes.pod.spec.containers[0], {})
    return mount.source / mount.inside


@pytest.mark.parametrize("sub_path", ["db", "a/b/", "link/db"])
async def test_a_missing_sub_path_gets_the_mode_of_its_host_path(
    volumes: Volumes, tmp_path: Path, sub_path: str
) -> None:
    (tmp_path / "host/real").mkdir(parents=True)
    (tmp_path / "host/link").symlink_to("real")
    (tmp_path / "host").chmod(0o2770)
    part = await mounted_part(volumes, {"hostPath": {"path": str(tmp_path / "host")}}, sub_path)
    assert part.stat().st_mode == 0o42770


async def test_a_missing_key_is_a_directory_until_the_key_exists(volumes: Volumes) -> None:
    part = await mounted_part(volumes, {"configMap": {"localObjectReference": {"name": "cm"}, "optional": True}}, "key")
    assert part.is_dir()
    volumes.objects.config_maps["cm"] = ConfigMap(data={"key": "text"})
    await volumes.refresh()
    assert part.read_text() == "text"


@pytest.mark.parametrize("sub_path", [".", "./"])
async def test_a_dot_as_sub_path_is_the_whole_volume(volumes: Volumes, sub_path: str) -> None:
    assert await mounted_part(volumes, {"emptyDir": {}}, sub_path) == volumes.path("v")


async def test_a_host_path_that_cannot_be_created_blocks_the_pod_only_if_it_is_mounted(volumes: Volumes) -> None:
    source = {"hostPath": {"path": "/dev/null/data"}}
    volumes.pod.spec.volumes.add(name="unused", volumeSource=source)
    with pytest.raises(VolumeError, match='volume "v": hostPath /dev/null/data does not exist'):
        await mounted_part(volumes, source, "")


async def test_a_sub_path_through_a_link_makes_nothing_elsewhere(volumes: Volumes, tmp_path: Path) -> None:
    """Regression: a container of another user could make the agent create directories that everybody can write to."""
    volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir.SetInParent()
    container = volumes.pod.spec.containers[0]
    container.volumeMounts.add(name="v", mountPath="/data", subPath="out/new")
    await volumes.make()
    (tmp_path / "foreign").mkdir()
    (volumes.path("v") / "out").symlink_to(tmp_path / "foreign")
    with pytest.raises(ContainerConfigError, match="a symbolic link leads out of volume 'v'"):
        mounts_of(volumes.layout, volumes.pod, container, {})
    assert not list((tmp_path / "foreign").iterdir())


async def test_a_host_path_is_made_or_checked_as_its_type_says(volumes: Volumes, tmp_path: Path) -> None:
    source = volumes.pod.spec.volumes.add(name="v").volumeSource.hostPath
    source.path, source.type = str(tmp_path / "new"), "DirectoryOrCreate"
    await volumes.make()
    assert (tmp_path / "new").is_dir()
    source.path, source.type = str(tmp_path / "data/base"), ""
    await volumes.make()
    assert (tmp_path / "data/base").is_dir()  # container runtimes create it too
    source.type = "Socket"
    with pytest.raises(ContainerConfigError, match="is not a Socket"):
        await volumes.make()


def test_a_path_out_of_the_container_is_refused(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.emptyDir.SetInParent()
    volumes.pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/a/../../b")
    with pytest.raises(ContainerConfigError, match="without"):
        mounts_of(volumes.layout, volumes.pod, volumes.pod.spec.containers[0], {})
    with pytest.raises(UnsafeNameError):
        volumes.layout.pod("../x")


async def test_a_volume_kind_that_is_not_served_is_named(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v")  # this agent does not know the volume's source
    with pytest.raises(ContainerConfigError, match="supports only emptyDir, configMap, secret"):
        await volumes.make()


AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount, and give files to others")


@AS_ROOT
@pytest.mark.parametrize(
    ("of_pod", "of_second", "expected"),
    [
        ({"runAsUser": 7}, {}, (0o600, 7, 0)),
        ({"fsGroup": 9}, {}, (0o640, 0, 9)),
        ({"runAsUser": 7, "fsGroup": 9}, {"runAsUser": 7}, (0o640, 7, 9)),
        ({"runAsUser": 7}, {"runAsUser": 8}, (0o644, 0, 0)),
        ({}, {"runAsUser": 8}, (0o644, 0, 0)),
    ],
)
async def test_a_token_belongs_to_the_only_user_of_its_pod(volumes: Volumes, of_pod, of_second, expected) -> None:
    spec = volumes.pod.spec
    spec.MergeFrom(type(spec)(securityContext=of_pod, containers=[{"image": "web", "securityContext": of_second}]))
    spec.volumes.add(name="v").volumeSource.projected.sources.add().serviceAccountToken.path = "token"
    await volumes.make()
    found = (volumes.path("v") / "token").stat()
    assert (found.st_mode & 0o777, found.st_uid, found.st_gid) == expected


@AS_ROOT
async def test_an_ephemeral_container_of_another_user_does_not_change_a_token(volumes: Volumes) -> None:
    """Regression: `kubectl debug` made the token readable for all."""
    spec = volumes.pod.spec
    spec.securityContext.runAsUser = 1000
    spec.volumes.add(name="v").volumeSource.projected.sources.add().serviceAccountToken.path = "token"
    spec.ephemeralContainers.add(ephemeralContainerCommon={"name": "debug", "securityContext": {"runAsUser": 2000}})
    await volumes._made.make(volumes.pod, FACTS)
    found = (volumes.path("v") / "token").stat()
    assert (found.st_mode & 0o777, found.st_uid) == (0o600, 1000)


@AS_ROOT
async def test_a_sub_path_in_memory_has_the_group_and_the_sticky_bit_of_its_volume(volumes: Volumes) -> None:
    volumes.pod.spec.securityContext.fsGroup = 9
    volumes._made = PodVolumes(volumes.layout, volumes.objects, volumes.clock, in_memory=True)
    try:
        found = (await mounted_part(volumes, {"emptyDir": {"medium": "Memory"}}, "part")).stat()
    finally:
        unmount_below(volumes.path("v"))
    assert (found.st_mode, found.st_gid) == (0o43777, 9)


@AS_ROOT
@pytest.mark.parametrize(
    ("policy", "of_top", "of_file"), [("", 0, 9), ("", 9, 0), ("OnRootMismatch", 9, 0), ("Always", 9, 9)]
)
async def test_fs_group_follows_its_policy_in_a_local_volume_behind_a_link(
    volumes: Volumes, tmp_path: Path, policy: str, of_top: int, of_file: int
) -> None:
    (top := tmp_path / "disk").mkdir()
    (top / "file").touch()
    os.chown(top, 0, of_top)
    top.chmod(0o2770)
    (tmp_path / "link").symlink_to(top)
    volumes.pod.spec.securityContext.fsGroup, volumes.pod.spec.securityContext.fsGroupChangePolicy = 9, policy
    volumes.objects.volumes["data"] = BoundVolume("local", path=str(tmp_path / "link"))
    await mounted_part(volumes, {"persistentVolumeClaim": {"claimName": "data"}}, "")
    assert (top / "file").stat().st_gid == of_file


async def test_a_container_starts_again_after_its_config_map_was_deleted(volumes: Volumes) -> None:
    volumes.objects.config_maps["cm"] = ConfigMap(data={"a": "1"})
    part = await mounted_part(volumes, {"configMap": {"localObjectReference": {"name": "cm"}}}, "a")
    volumes.objects.config_maps.clear()
    await volumes.make()
    assert part.read_text() == "1"


async def test_a_volume_is_set_up_only_when_a_container_mounts_it(volumes: Volumes) -> None:
    volumes.pod.spec.containers[0].image = "example.com/web:1"
    volumes.pod.spec.volumes.add(name="v").volumeSource.secret.secretName = "absent"
    await volumes.make()
    volumes.pod.spec.ephemeralContainers.add().ephemeralContainerCommon.volumeMounts.add(name="v")
    with pytest.raises(VolumeError, match='secret "absent" not found'):
        await volumes.make()


async def file_variable(volumes: Volumes, write: Callable[[Path], object], *, optional: bool) -> str | None:
    write(await mounted_part(volumes, {"emptyDir": {}}, "") / "env")
    container, selector = volumes.pod.spec.containers[0], {"volumeName": "v", "path": "env", "key": "K"}
    container.env.add(name="V", valueFrom={"fileKeyRef": {**selector, "optional": optional}})
    files = await volumes._made.env_files(volumes.pod, container)
    return build_env(volumes.pod, container, FACTS, {}, {}, files).get("V")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("# K='no'\n\n  K='a $(B) #c' # note\r\nK='later'\ninvalid", "a $(B) #c"),
        ("A='\nK=x\n'\nK='two\nlines'", "two\nlines"),
        ("K= 'a'", None),
        ("K=''", None),
        ("A='a'\n", None),
    ],
)
async def test_a_variable_comes_from_a_file(volumes: Volumes, text: str, value: str | None) -> None:
    assert await file_variable(volumes, lambda path: path.write_text(text), optional=True) == value


@pytest.mark.parametrize("line", ["K=secret", "K ='secret'", "K='secret", "K='secret'x", "='secret'", "secret"])
async def test_an_invalid_line_of_variables_is_named_but_not_quoted(volumes: Volumes, line: str) -> None:
    with pytest.raises(ContainerConfigError, match="line 2 of 'env' in volume 'v'") as refused:
        await file_variable(volumes, lambda path: path.write_text(f"\n{line}\n"), optional=True)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("write", "why"),
    [
        (lambda _path: None, "key 'K' not found"),
        (os.mkfifo, "must be a regular file"),
        (lambda path: path.write_bytes(bytes(2 << 20)), "of at most"),
        (lambda path: path.symlink_to("../other"), "cannot be read"),
    ],
)
async def test_variables_come_only_from_a_small_file_in_the_volume(volumes: Volumes, write, why: str) -> None:
    with pytest.raises(ContainerConfigError, match=why):
        await file_variable(volumes, write, optional=False)


@pytest.mark.parametrize(("own", "seen"), [("", "200"), ("0", "200"), ("100", "100")])
async def test_a_container_without_a_limit_sees_that_of_its_pod(volumes: Volumes, own: str, seen: str) -> None:
    volumes.pod.spec.resources.limits["memory"].string = "200"
    if own:
        volumes.pod.spec.containers[0].resources.limits["memory"].string = own
    item = {"path": "limit", "resourceFieldRef": {"containerName": "main", "resource": "limits.memory"}}
    assert (await mounted_part(volumes, {"downwardAPI": {"items": [item]}}, "limit")).read_text() == seen


async def test_all_files_of_variables_share_one_limit(volumes: Volumes) -> None:
    """Regression: the agent kept one copy in memory for each name of a large file."""
    selector = {"volumeName": "v", "path": "./env", "key": "K"}
    volumes.pod.spec.containers[0].env.add(name="W", valueFrom={"fileKeyRef": selector})
    with pytest.raises(ContainerConfigError, match="at most"):
        await file_variable(volumes, lambda path: path.write_text(f"K='{'x' * 600_000}'"), optional=False)


async def test_a_new_token_does_not_empty_a_directory_that_is_mounted_as_a_sub_path(volumes: Volumes) -> None:
    volumes.pod.spec.volumes.add(name="v").volumeSource.projected.sources.add().serviceAccountToken.path = "a/token"
    volumes.pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/a", subPath="a")
    await volumes.make()
    mounted = (volumes.path("v") / "a").resolve()
    (mounted / "token").write_text("the token of an earlier agent")
    await volumes.refresh()
    assert (mounted / "token").read_text() == "t1"
