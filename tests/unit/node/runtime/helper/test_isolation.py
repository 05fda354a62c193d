"""Cases of PID namespaces, commands and users that the comparison with containerd in ``tests/containers`` lacks."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from controlplane.base.host import user_namespaces
from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec
from node.runtime import procs
from node.runtime.base import ContainerConfig, ContainerInfo, ExecTimeoutError, ImageError, Mount, SandboxConfig
from node.runtime.helper_link import HelperLink
from node.runtime.mounts import MountNamespaces
from node.runtime.signals import stop_signal_number
from tests.conftest import not_run
from tests.unit.node.images.support import Made, directory, save, tar
from tests.unit.node.runtime.image_containers_support import AS_ROOT, UID, Host, image_layer
from tests.unit.node.runtime.mounts_support import KINDS
from tests.waiting import eventually


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    made = Host(tmp_path, KINDS[-1])
    save(
        made.folder / "own.tar", "own:1", image=Made([image_layer(), tar({"etc/apt/apt.conf.d": directory()})], AS_ROOT)
    )
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        await made.runtime.stop_container(info.id, 0)
    await made.runtime.remove_pod_sandbox(UID)
    await made.runtime.close()


async def run_on_host(host: Host, name: str, script: str, pod: Pod) -> ContainerInfo:
    await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
    config = ContainerConfig(name, 0, "host", ("sh", "-c", script), {"PATH": os.environ["PATH"]}, pod=pod)
    return await host.runtime.start_container(await host.runtime.create_container(UID, config))


def members(pid: int) -> list[psutil.Process]:
    """Return all processes in the PID namespace of a process."""
    namespace, found = os.readlink(f"/proc/{pid}/ns/pid"), []
    for process in psutil.process_iter():
        try:
            found += [process] if os.readlink(f"/proc/{process.pid}/ns/pid") == namespace else []
        except OSError:  # the process has ended
            continue
    return found


def has_ended(process: psutil.Process) -> bool:
    return procs.identity_of(process.pid) is None


@pytest.mark.parametrize("kind", ["image", "hostPID", "host"])
async def test_a_daemon_without_an_environment_ends_with_its_container(host: Host, kind: str) -> None:
    seconds = str(700_000 + os.getpid())
    script = f"busybox env -i busybox setsid sleep {seconds} & exec sleep 300"
    if kind == "host":
        info = await run_on_host(host, "main", script.replace("busybox ", ""), Pod())
    else:
        info = await host.run(script, pod=Pod(spec=PodSpec(hostPID=kind == "hostPID")))

    def daemons() -> list[psutil.Process]:
        return [one for one in psutil.Process(info.pid).children() if one.cmdline() == ["sleep", seconds]]

    await eventually(daemons)
    (daemon,) = daemons()
    await host.runtime.stop_container(info.id, 0)
    assert has_ended(daemon)


async def test_a_container_cannot_mount_a_proc_without_the_masks(host: Host) -> None:
    """Regression: the host's /proc stayed mounted below the root directory, so the kernel allowed a new one."""
    script = "busybox unshare -Urmpf sh -c 'echo trying; busybox mount -t proc none /run 2>&- || echo refused'"
    assert (await host.prints(script, pod=Pod(spec=PodSpec(hostNetwork=True)))).split() == ["trying", "refused"]


async def test_the_program_is_not_found_through_descriptors_of_the_helper(host: Host, tmp_path: Path) -> None:
    (tmp_path / "volume").mkdir()
    (tmp_path / "beside").write_text("#!/bin/sh\n")
    (tmp_path / "beside").chmod(0o755)
    places = ":".join(f"/proc/self/fd/{number}/.." for number in range(3, 40))
    save(host.folder / "own.tar", "own:1", image=Made([image_layer()], {**AS_ROOT, "Env": [f"PATH={places}"]}))
    said = await host.prints(command=["beside"], mounts=[Mount("/v", tmp_path / "volume")])
    assert said.startswith("cannot run 'beside'")


async def test_an_empty_program_name_is_a_start_error(host: Host) -> None:
    assert (await host.prints(command=[""])).startswith("cannot run ''")


async def test_root_has_its_own_device_files(host: Host) -> None:
    """Regression: ``chown`` of /dev/null or /dev/stdin in a container changed the host's /dev/null."""
    if "mount" not in KINDS:
        not_run("needs root")
    host.kind = "mount"
    await host.runtime.close()
    host.runtime = host.an_agent()
    await host.runtime.start()
    script = "stat -Lc %d /dev /dev/null /dev/stdin; busybox mknod /dev/made c 1 3; cat /dev/made 2>&- || echo refused"
    own, *others = (await host.prints(script)).split()
    assert others == [own, own, "refused"]


async def test_a_command_waits_until_its_container_has_left_the_files_of_the_host(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting: list[HelperLink] = []
    permit = HelperLink.permit
    monkeypatch.setattr(HelperLink, "permit", lambda link: waiting.append(link))
    starting = asyncio.create_task(host.run("exec sleep 300"))
    await eventually(lambda: waiting)
    (info,) = host.runtime.list_containers()
    before = set(psutil.Process().children())
    command = asyncio.create_task(host.runtime.exec_sync(info.id, ["/bin/cat", "/of-image"], 60))
    await asyncio.sleep(0)
    started_early = set(psutil.Process().children()) - before
    permit(waiting[0])
    await starting
    assert ((await command).output, started_early) == ("whole\n", set())


async def test_process_1_of_a_pod_has_no_capabilities_and_no_mounts_of_the_host(host: Host) -> None:
    """A container with SYS_PTRACE can use both."""
    pod = Pod(spec=PodSpec(shareProcessNamespace=True))
    said = await host.prints("cat /proc/1/status; echo mounts $(busybox wc -l </proc/1/mountinfo)", pod=pod)
    assert f"CapPrm:\t{0:016}" in said
    assert said.endswith("mounts 1\n")


async def test_a_failed_check_for_pid_namespaces_is_repeated(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: MountNamespaces) -> str:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(MountNamespaces, "check_pids", fail)
        assert "Too many open files" in await host.prints("echo $$")
    assert await host.prints("echo $$") == "1\n"


async def test_a_command_that_runs_out_of_time_is_killed_with_its_children(host: Host) -> None:
    info = await host.run("exec sleep 300")
    with pytest.raises(ExecTimeoutError):
        await host.runtime.exec_sync(info.id, ["sh", "-c", "sleep 300 & sleep 300"], 0.2)
    await eventually(lambda: [one.pid for one in members(info.pid) if not has_ended(one)] == [info.pid])


async def test_a_command_ends_although_its_background_process_keeps_printing(host: Host) -> None:
    info = await host.run("exec sleep 300")
    assert (await host.runtime.exec_sync(info.id, ["sh", "-c", "busybox yes & exit 3"], 60)).exit_code == 3


@pytest.mark.slow
async def test_process_1_of_a_pod_outlives_containers_is_replaced_if_killed_and_ends_with_the_pod(host: Host) -> None:
    async def first_process() -> psutil.Process:
        info = await host.run("exec sleep 300", pod=Pod(spec=PodSpec(shareProcessNamespace=True)))
        (pause,) = (one for one in members(info.pid) if one.pid != info.pid)
        await host.runtime.stop_container(info.id, 0)
        return pause

    pause = await first_process()
    assert (pause.name(), await first_process()) == ("pause", pause)
    pause.kill()
    await eventually(lambda: has_ended(pause))
    pause = await first_process()
    await host.runtime.remove_pod_sandbox(UID)
    await eventually(lambda: has_ended(pause))


@pytest.mark.parametrize("images", [["host", "host"], ["host", "own:1"]])
async def test_containers_without_an_image_and_their_commands_have_the_ipc_namespace_of_the_pod(
    host: Host, images: list[str]
) -> None:
    pod = Pod(spec=PodSpec(containers=[Container(image=image) for image in images]))
    first = await run_on_host(host, "first", "exec sleep 300", pod)
    if images[1] == "host":
        second = await run_on_host(host, "second", "exec sleep 300", pod)
    else:
        second = await host.run("exec sleep 300", pod=pod)
    seen = await host.runtime.exec_sync(first.id, ["readlink", "/proc/self/ns/ipc"], 60)
    assert seen.output.strip() == os.readlink(f"/proc/{second.pid}/ns/ipc") != os.readlink("/proc/self/ns/ipc")


async def test_a_node_without_pid_namespaces_says_so(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MountNamespaces, "check_pids", lambda _: "/proc: Operation not permitted")
    await host.runtime.find_features(is_routed=False)
    assert "/proc: Operation not permitted" in host.runtime.features.lacking[Protection.OWN_PROCESSES]


async def test_apt_does_not_switch_users_if_root_is_the_only_user(host: Host) -> None:
    """Regression: apt noticed that its switch had no effect, so ``apt-get update`` failed."""
    assert await host.prints("cat /etc/apt/apt.conf.d/*") == 'APT::Sandbox::User "root";\n'


@pytest.mark.slow
async def test_a_container_of_an_earlier_release_gets_its_stop_signal_as_a_group(host: Host) -> None:
    # The child prints, because it would lose a signal that arrives while it still has the traps of its parent.
    info = await host.run("trap 'wait; exit 7' INT TERM; sh -c 'echo up; exec sleep 300' & wait")
    await eventually(info.log_path.read_text)
    await host.runtime.close()
    path = host.layout.record(UID, info.id)
    record = {**json.loads(path.read_text()), "stop_signal": "SIGTERM"}
    del record["stops_first_only"]
    path.write_text(json.dumps(record))
    host.runtime = host.an_agent()
    await host.runtime.start()
    await host.runtime.stop_container(info.id, 600)
    assert host.runtime.status(info.id).exit_code == 7


async def test_an_image_that_needs_user_namespaces_is_refused_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path, "")
    await host.runtime.start()
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(user_namespaces, "explain", lambda: user_namespaces.Obstacle("forbidden", "sysctl -w a=0"))
    with pytest.raises(ImageError, match="sysctl -w a=0"):
        await host.run()
    await host.runtime.close()


@pytest.mark.parametrize(
    ("name", "number"),
    [("SIGQUIT", 3), ("winch", 28), ("9", 9), ("SIGRTMIN+3", 37), ("RTMAX-1", 63), ("0", signal.SIGTERM)],
)
def test_stop_signals_have_the_numbers_that_containerd_gives_them(name: str, number: int) -> None:
    assert stop_signal_number(name) == number
