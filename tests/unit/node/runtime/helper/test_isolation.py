"""Cases of PID namespaces, commands and users that the comparison with containerd in ``tests/containers`` lacks."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from controlplane.base import user_namespaces
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec
from node.runtime import procs
from node.runtime.base import ContainerConfig, ContainerInfo, ExecTimeoutError, ImageError, SandboxConfig
from node.runtime.mounts import MountNamespaces
from node.runtime.signals import stop_signal_number
from tests.unit.node.images.support import Made, directory, save, tar
from tests.unit.node.runtime.test_image_containers import AS_ROOT, UID, Host, image_layer
from tests.unit.node.runtime.test_mounts import KINDS
from tests.unit.node.support import eventually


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


async def test_without_pid_namespaces_a_container_runs_and_its_pod_gets_a_warning(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MountNamespaces, "check_pids", lambda _: "/proc: Operation not permitted")
    events: list[tuple[str, str, str]] = []
    assert int(await host.prints("echo $$", tell=lambda *event: events.append(event))) > 1
    assert [reason for kind, reason, _ in events if kind == "Warning"] == ["SharedProcesses"]


async def test_apt_does_not_switch_users_if_root_is_the_only_user(host: Host) -> None:
    """Regression: apt noticed that its switch had no effect, so ``apt-get update`` failed."""
    assert await host.prints("cat /etc/apt/apt.conf.d/*") == 'APT::Sandbox::User "root";\n'


@pytest.mark.slow
async def test_a_container_of_an_earlier_release_gets_its_stop_signal_as_a_group(host: Host) -> None:
    info = await host.run("trap 'wait; exit 7' INT TERM; sleep 300 & echo up; wait")
    await eventually(info.log_path.read_text)
    await host.runtime.close()
    path = host.layout.record(UID, info.id)
    record = {**json.loads(path.read_text()), "stop_signal": "SIGTERM"}
    del record["stops_first_only"]
    path.write_text(json.dumps(record))
    host.runtime = host.an_agent()
    await host.runtime.start()
    await host.runtime.stop_container(info.id, 600)
    assert procs.reap(info.pid) == (7, 0)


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
