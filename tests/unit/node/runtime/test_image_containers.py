"""Containers whose files come from an image archive: root file system, user, environment, commands, adoption."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from controlplane.base.files.directories import unmount_below
from controlplane.pb.k8s.core_v1_pb2 import Capabilities, Container, ImageVolumeSource, Pod, SecurityContext
from controlplane.qd.local_cluster.containerd_image import find_busybox
from node.kubelet.pod_status import ContainerView, PodState, build_status
from node.runtime.base import (
    ContainerConfig,
    ContainerRuntimeError,
    ContainerState,
    ImageError,
    Mount,
    SandboxConfig,
)
from node.runtime.helper import root as helper_root
from node.runtime.helper.linux import mount_memory
from node.runtime.mounts import ImageRoot, MountNamespaces, ProcessStart
from tests.conftest import not_run
from tests.unit.node.images.support import Made, save, tar
from tests.unit.node.runtime.image_containers_support import AS_ROOT, CONFIG, UID, Host, image_layer
from tests.unit.node.runtime.mounts_support import KINDS


@pytest.fixture(params=KINDS)
async def host(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Host]:
    made = Host(tmp_path, request.param)
    save(made.folder / "own.tar", "own:1", image=Made([image_layer()], CONFIG))
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        if info.state is not ContainerState.EXITED:
            await made.runtime.stop_container(info.id, 0)
    await made.runtime.close()


async def test_a_container_has_what_its_image_says_unless_the_pod_says_otherwise(host: Host) -> None:
    assert await host.prints() == "1234\n2345\n/srv/dir\nimage /home/worker\n"
    assert await host.prints("echo $FROM; cat /proc/self/comm; kill -INT $$") == "image\ncat\n"
    pod = Pod()
    pod.spec.securityContext.runAsUser = 77
    mine = await host.prints("-c", "id -u; pwd; echo $0", command=["sh"], pod=pod, working_dir="/bin")
    assert mine == "77\n/bin\nsh\n"
    assert (
        await host.prints("x", command=["absent"])
        == "cannot run 'absent': No such file or directory (looked for in the image)"
    )


async def test_a_working_directory_does_not_lead_out_of_the_image(host: Host, tmp_path: Path) -> None:
    """The links of a process in /proc lead to the actual file or directory, whatever the text of the link says."""
    outside = f"/proc/{os.getpid()}/root{tmp_path}/made"
    pod = Pod()
    pod.spec.hostPID = True
    privileged = SecurityContext(privileged=True)
    said = await host.prints("pwd", working_dir=outside, pod=pod, context=privileged)
    assert not (tmp_path / "made").exists()
    if host.kind == "user":
        assert "Permission denied" in said
        return
    assert said == f"{tmp_path}/made\n"
    info = await host.run("sleep 300", working_dir=f"/proc/{os.getpid()}/root{tmp_path}", pod=pod, context=privileged)
    done = await host.runtime.exec_sync(info.id, ["/bin/ls", "-a"], 60)
    assert (done.exit_code, done.output) == (0, ".\n..\n")


async def test_what_a_container_writes_changes_neither_the_image_nor_the_next_run(host: Host) -> None:
    save(host.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    script = "cat /of-image /new; echo changed >/of-image; echo new >/new; rm /etc/group; ls /etc"
    assert await host.prints(script) == await host.prints(script)
    (image,) = host.layout.images.iterdir()
    assert (image / "root/of-image").read_text() == "whole\n"
    assert not (image / "root/new").exists()


async def test_root_can_change_owners_and_switch_users_even_if_it_is_the_only_user(host: Host) -> None:
    save(host.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    script = "busybox chown worker:work /of-image && busybox start-stop-daemon -S -c worker -x /bin/cat /of-image"
    assert await host.prints(script) == "whole\n"
    done = await host.runtime.exec_sync((await host.run("sleep 300")).id, ["sh", "-c", script], 60)
    assert (done.exit_code, done.output) == (0, "whole\n")


async def test_a_log_is_not_emptied_by_who_opens_dev_stderr(host: Host) -> None:
    """The entry points of many images open /dev/stderr for writing, as users that do not own the log."""
    assert await host.prints("echo one; echo two >/dev/stderr; echo three >/dev/stdout") == "one\ntwo\nthree\n"


async def test_volumes_are_where_the_images_links_lead(host: Host, tmp_path: Path) -> None:
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume/token").write_text("secret\n")
    mounts = [
        Mount("/var/run/secrets/x", tmp_path / "volume", read_only=True),
        Mount("/etc/hosts", tmp_path / "volume", "token"),
    ]
    assert await host.prints("cat /run/secrets/x/token /etc/hosts", mounts=mounts) == "secret\nsecret\n"


async def test_a_volume_that_is_not_on_the_host_is_missed(host: Host, tmp_path: Path) -> None:
    """Regression: the container ran without the volume, and lost at its next run what it had written at the volume's
    path."""
    assert "No such file" in await host.prints("true", mounts=[Mount("/data", tmp_path / "gone")])


async def test_commands_run_with_the_containers_files_user_and_environment(host: Host) -> None:
    info = await host.run("sleep 300", hostname="db-0")
    done = await host.runtime.exec_sync(info.id, ["sh", "-c", "id -u; pwd; echo $FROM; uname -n; cat /of-image"], 60)
    assert (done.exit_code, done.output) == (0, "1234\n/srv/dir\nimage\ndb-0\nwhole\n")
    # The script opens its terminal by name, as the container's user.
    script = "read typed; echo $typed >/dev/stderr"
    command = await host.runtime.exec(info.id, ["sh", "-c", script], stdin=True, tty=True)
    await command.write(b"typed\n")
    assert b"".join([data async for _, data in command.output()]) == b"typed\r\n" * 2
    await command.end()
    with pytest.raises(ContainerRuntimeError, match="cannot run 'python3': No such file"):
        await host.runtime.exec(info.id, ["python3"], stdin=False, tty=False)


async def test_the_next_agent_adopts_it(host: Host) -> None:
    info = await host.run("echo up; sleep 300")
    await host.runtime.close()
    host.runtime = host.an_agent()
    await host.runtime.start()
    assert host.runtime.status(info.id).image_id.startswith("sha256:")
    assert (await host.runtime.exec_sync(info.id, ["cat", "/of-image"], 60)).output == "whole\n"
    await host.runtime.stop_container(info.id, 0)
    await host.runtime.remove_pod_sandbox(UID)
    assert host.layout.pod_uids() == []


async def test_a_pod_that_may_not_run_as_root_is_refused_if_its_image_does(host: Host) -> None:
    save(host.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    pod = Pod()
    pod.spec.securityContext.runAsNonRoot = True
    with pytest.raises(ContainerRuntimeError, match="runAsNonRoot and image will run as root"):
        await host.run(pod=pod)


async def test_without_mounts_an_image_is_refused_with_the_cause(tmp_path: Path) -> None:
    host = Host(tmp_path, "")
    save(host.folder / "own.tar", "own:1")
    await host.runtime.start()
    with pytest.raises(ImageError, match="no-mounts") as refused:
        await host.run()
    assert refused.value.reason == "ErrImagePull"
    await host.runtime.close()


def test_a_copy_of_an_image_does_not_fill_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("tree", "written"):
        (tmp_path / name).mkdir()
    (tmp_path / "tree/file").write_bytes(b"x" * 100_000)
    for free, fits in ((100_000, False), (1 << 30, True)):
        monkeypatch.setattr(helper_root.os, "statvfs", lambda _, free=free: SimpleNamespace(f_bavail=free, f_frsize=1))
        if fits:
            helper_root._copy(str(tmp_path / "tree"), str(tmp_path / "written"))
        else:
            with pytest.raises(OSError, match="No space left"):
                helper_root._copy(str(tmp_path / "tree"), str(tmp_path / "written"))
        assert (tmp_path / "written/file").exists() == fits


@pytest.mark.parametrize("kind", KINDS)
def test_where_there_is_no_overlay_a_container_gets_a_copy(tmp_path: Path, kind: str) -> None:
    tree, written, root = (tmp_path / name for name in ("tree", "written", "root"))
    for path in (tree, written, root):
        path.mkdir()
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        return
    (tree / "sh").write_bytes(busybox.read_bytes())
    (tree / "sh").chmod(0o755)
    # An overlay mount refuses one directory as both upperdir and workdir.
    image = ImageRoot(tree, written, written, (0, 0))
    start = ProcessStart(("/sh", "-c", "echo >/new; echo /*"), {}, "/", root, (), image=image)
    with open(tmp_path / "log", "wb") as log:
        pid, status = MountNamespaces(kind).spawn(start, marks={}, stdin=log.fileno(), stdout=log.fileno())
    with open(status, "rb") as said:
        assert said.read() == b""
    os.waitpid(pid, 0)
    assert (tmp_path / "log").read_text() == "/dev /new /proc /sh /sys\n"
    assert os.listdir(tree) == ["sh"]


async def test_an_image_volume_has_the_files_of_its_image_and_is_read_only(host: Host) -> None:
    save(host.folder / "data.tar", "data:1", image=Made([tar({"model/weights": b"heavy\n"})], {}))
    image = ImageVolumeSource(reference="data:1", pullPolicy="IfNotPresent")
    mounts = [Mount(path, Path(), inside, True, image=image) for path, inside in (("/all", ""), ("/part", "model"))]
    said = await host.prints("cat /all/model/weights /part/weights; touch /all/new", mounts=mounts)
    assert said.splitlines() == ["heavy", "heavy", "touch: /all/new: Read-only file system"]
    image.reference = "missing:1"
    with pytest.raises(ImageError) as refused:
        await host.run("true", mounts=mounts)
    assert refused.value.image == "missing:1"


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo logged; echo said > /dev/termination-log; exit 1", "said\n"),
        ("echo logged; exit 1", "logged\n"),
        ("echo logged", ""),
    ],
)
async def test_an_ended_container_has_its_termination_message(host: Host, script: str, message: str) -> None:
    container = Container(name="main", args=[script], terminationMessagePolicy="FallbackToLogsOnError")
    await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
    config = ContainerConfig("main", 0, "own:1", (script,), {}, container=container)
    info = await host.runtime.start_container(await host.runtime.create_container(UID, config))
    assert (await host.runtime.wait(info.id)).message == message


async def test_the_security_context_restricts_a_container_and_its_commands(host: Host, tmp_path: Path) -> None:
    container = Container(name="main", command=["sleep", "60"])
    container.securityContext.readOnlyRootFilesystem, container.securityContext.allowPrivilegeEscalation = True, False
    (volume := tmp_path / "volume").mkdir()
    volume.chmod(0o777)
    await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
    config = ContainerConfig("main", 0, "own:1", ("sleep", "60"), {}, container=container, mounts=[Mount("/v", volume)])
    info = await host.runtime.start_container(await host.runtime.create_container(UID, config))
    done = await host.runtime.exec_sync(info.id, ["sh", "-c", "touch /new /v/new; cat /proc/self/status"], 60)
    assert "touch: /new: Read-only file system" in done.output
    assert ("NoNewPrivs:\t1" in done.output, (volume / "new").exists()) == (True, True)


@pytest.mark.parametrize(
    ("context", "wanted"),
    [
        (SecurityContext(), 0xA80425FB),
        (SecurityContext(capabilities=Capabilities(drop=["ALL"], add=["CAP_CHOWN"])), 0x1),
    ],
)
async def test_an_unprivileged_container_has_few_capabilities(
    host: Host, context: SecurityContext, wanted: int
) -> None:
    container = Container(name="main", command=["sleep", "60"], securityContext=context)
    await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
    config = ContainerConfig("main", 0, "own:1", ("sleep", "60"), {}, container=container)
    info = await host.runtime.start_container(await host.runtime.create_container(UID, config))
    for process in (1, "self"):  # the container's program, and a command in the container
        done = await host.runtime.exec_sync(info.id, ["cat", f"/proc/{process}/status"], 60)
        held = int(done.output.partition("CapBnd:")[2].split()[0], 16)
        assert held & ~wanted == 0  # the agent itself may lack some
        assert held & 1


def status_of(pod: Pod, run):
    return build_status(pod, PodState({}, {"main": ContainerView(run)}, "", "", 0), None, 0).containerStatuses[0]


@pytest.mark.slow
async def test_the_strict_policy_leaves_out_the_groups_of_the_image(host: Host) -> None:
    for policy, groups in (("Merge", [2345, 3456, 6000]), ("Strict", [2345, 6000])):
        context = {"supplementalGroups": [6000], "supplementalGroupsPolicy": policy}
        pod = Pod(spec={"securityContext": context, "containers": [{"name": "main"}]})
        ended = await host.runtime.wait((await host.run("id -G", pod=pod)).id)
        user = status_of(pod, ended).user.linux
        assert (user.uid, user.gid) == (1234, 2345)
        if host.kind == "mount":  # otherwise the container has a single group
            assert list(map(int, ended.log_path.read_text().split())) == user.supplementalGroups == groups


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount on the host")
async def test_a_recursive_mount_makes_the_mounts_inside_it_read_only(host: Host, tmp_path: Path) -> None:
    assert host.runtime.features.recursive_read_only
    (inner := tmp_path / "volume/inner").mkdir(parents=True)
    mount_memory(str(inner), 4096)
    pod = Pod(spec={"containers": [{"name": "main", "volumeMounts": [{"recursiveReadOnly": "IfPossible"}]}]})
    try:
        for mode, said in (("Disabled", ""), ("Enabled", "touch: /v/inner/x: Read-only file system\n")):
            mounts = [Mount("/v", inner.parent, read_only=True, recursive=mode == "Enabled")]
            ended = await host.runtime.wait((await host.run("touch /v/inner/x", mounts=mounts)).id)
            assert (status_of(pod, ended).volumeMounts[0].recursiveReadOnly, ended.log_path.read_text()) == (mode, said)
    finally:
        unmount_below(inner)
