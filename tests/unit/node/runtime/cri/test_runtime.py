"""The ``cri`` runtime against a fake containerd: images, states, exits, adoption, and requests that the runtime
refuses."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import ConfigError
from controlplane.base.files import memory_links
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Container, ImageVolumeSource, Pod
from node.layout import Layout, read_json, write_json
from node.rules.resize import ContainerSize
from node.runtime import procs
from node.runtime.base import (
    ContainerConfig,
    ContainerInfo,
    ContainerRuntimeError,
    ContainerState,
    CreateError,
    ExecTimeoutError,
    ImageError,
    Mount,
    RuntimeFeatures,
    SandboxConfig,
)
from node.runtime.cri import runtime as runtime_module
from node.runtime.cri.client import CALL_S, CriClient
from node.runtime.cri.image_volumes import has_image_volumes
from node.runtime.cri.images import Images, to_remove
from node.runtime.cri.leftovers import is_in_group_of, is_shim_of
from node.runtime.cri.runtime import CriRuntime
from tests.unit.node.runtime.cri.fake_cri import FakeCri
from tests.unit.node.support import make_pod
from tests.waiting import eventually

IMAGE = "example.com/web:1"


@pytest.fixture
async def fake(tmp_path: Path) -> AsyncIterator[FakeCri]:
    made = FakeCri(tmp_path / "cri.sock")
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


Start = Callable[[], Any]


@pytest.fixture
async def start(fake: FakeCri, layout: Layout, clock: ManualClock) -> AsyncIterator[Start]:
    """Start a runtime, as a new agent on the same state directory does."""
    started: list[CriRuntime] = []

    async def again() -> CriRuntime:
        runtime = CriRuntime(fake.address, layout, clock=clock)
        await runtime.start()
        started.append(runtime)
        return runtime

    yield again
    for runtime in started:
        await runtime.close()


async def as_time_passes(clock: ManualClock, condition: Callable[[], Any]) -> None:
    """Advance the clock second by second until the condition holds."""

    def passed() -> Any:
        clock.advance(1)
        return condition()

    await eventually(passed, timeout_s=60)


def write(path: str, text: str) -> None:
    Path(path).write_text(text)


def a_pod(image: str = IMAGE, **container: Any) -> Pod:
    pod = make_pod("a", "serve", image=image)
    for name, value in container.items():
        setattr(pod.spec.containers[0], name, value)
    return pod


async def make_room(runtime: CriRuntime, pod: Pod) -> str:
    return await runtime.run_pod_sandbox(SandboxConfig(pod.metadata.uid, "default", "a", "a", "", pod))


async def create(runtime: CriRuntime, pod: Pod, attempt: int = 0, mounts: Sequence[Mount] = ()) -> str:
    container = pod.spec.containers[0]
    config = ContainerConfig(
        "main", attempt, container.image, ("serve",), {}, pod=pod, container=container, mounts=mounts
    )
    return await runtime.create_container(pod.metadata.uid, config)


async def run(runtime: CriRuntime, pod: Pod, attempt: int = 0) -> ContainerInfo:
    await make_room(runtime, pod)
    return await runtime.start_container(await create(runtime, pod, attempt))


async def test_a_pod_has_the_address_of_its_sandbox_and_the_next_agent_knows_it(start: Start, layout: Layout) -> None:
    pod = a_pod()
    runtime = await start()
    layout.make_pod("uid-a")
    write_json(layout.pod_facts("uid-a"), {"ip": "", "accepted_at_ms": 7})
    assert await make_room(runtime, pod) == "10.88.0.5"
    assert read_json(layout.pod_facts("uid-a")) == {"ip": "10.88.0.5", "accepted_at_ms": 7}


async def test_a_pod_in_the_hosts_network_has_the_hosts_address(start: Start) -> None:
    pod = a_pod()
    pod.spec.hostNetwork = True
    assert (
        await (await start()).run_pod_sandbox(SandboxConfig("uid-a", "default", "a", "a", "192.0.2.7", pod))
        == "192.0.2.7"
    )


async def test_a_sandbox_that_has_ended_is_followed_by_a_new_one(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    await make_room(runtime, a_pod())
    await make_room(runtime, a_pod())
    assert fake.names().count("RunPodSandbox") == 1
    fake.sandboxes["sandbox-uid-a-0"].state = cri.SANDBOX_NOTREADY
    await asyncio.gather(*(make_room(runtime, a_pod()) for _ in range(3)))
    assert [*fake.sandboxes] == ["sandbox-uid-a-0", "sandbox-uid-a-1"]


async def test_a_sandbox_from_before_a_reboot_gives_its_address_back_before_the_next_one(
    start: Start, fake: FakeCri
) -> None:
    """Regression: the sandbox kept its address until the pod was removed, so the range could run out."""
    runtime = await start()
    info = await run(runtime, a_pod())
    fake.sandboxes["sandbox-uid-a-0"].state = cri.SANDBOX_NOTREADY
    fake.calls.clear()
    await make_room(runtime, a_pod())
    assert [name for name in fake.names() if "Stop" in name or "Run" in name] == [
        "StopContainer", "StopPodSandbox", "RunPodSandbox"
    ]  # fmt: skip
    assert runtime.status(info.id).exit_code == 143


async def test_pods_get_their_addresses_back_after_a_reboot(start: Start, fake: FakeCri, layout: Layout) -> None:
    fake.cursor = layout.root / "network/addresses/quarterdeck/last_reserved_ip.0"
    fake.cursor.parent.mkdir(parents=True)
    fake.cursor.write_text("10.88.0.20")
    runtime, earlier = await start(), {"b": "10.88.0.9", "c": "10.88.0.2", "d": "10.88.0.7"}
    assert runtime.address_of("uid-b") == ""
    configs = [SandboxConfig(f"uid-{x}", "default", x, x, ip, make_pod(x, "serve")) for x, ip in earlier.items()]
    await asyncio.gather(*map(runtime.run_pod_sandbox, configs))
    assert {name: runtime.address_of(f"uid-{name}") for name in earlier} == earlier
    assert await make_room(runtime, a_pod()) == "10.88.0.21"


async def test_the_handler_of_a_pods_class_is_asked_for_when_its_sandbox_is_made(start: Start, fake: FakeCri) -> None:
    """The agent does not ask again while the sandbox exists: the RuntimeClass may be gone, and all replicas may be
    down."""
    handlers = ["runsc"]

    async def find() -> str:
        return handlers.pop()

    config = SandboxConfig("uid-a", "default", "a", "a", "", a_pod(), find)
    await (await start()).run_pod_sandbox(config)
    await (await start()).run_pod_sandbox(config)
    (request,) = (request for name, request in fake.calls if name == "RunPodSandbox")
    assert request.runtime_handler == "runsc"


async def test_an_end_is_noticed_with_its_code_and_reason(start: Start, fake: FakeCri, clock: ManualClock) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    assert (info.state, info.pid, info.runtime, info.log_is_cri) == (ContainerState.RUNNING, 4242, "fake", True)
    fake.end(info.id, 137, "OOMKilled")
    await as_time_passes(clock, lambda: runtime.status(info.id).state is ContainerState.EXITED)
    ended = await runtime.wait(info.id)
    assert (ended.exit_code, ended.reason, ended.state) == (137, "OOMKilled", ContainerState.EXITED)


async def test_a_container_says_why_it_ended_or_its_last_lines_do(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    runtime, said = await start(), []
    for attempt, (policy, words) in enumerate([("File", "disk full"), ("File", ""), ("FallbackToLogsOnError", "")]):
        info = await run(runtime, a_pod(terminationMessagePolicy=policy), attempt)
        info.log_path.write_text("2026-01-02T03:04:05Z stderr F it broke\n")
        (place,) = (
            one.host_path for one in fake.configs[info.id].mounts if one.container_path == "/dev/termination-log"
        )
        write(place, words)
        fake.end(info.id, 1)
        await as_time_passes(clock, lambda id_=info.id: runtime.status(id_).state is ContainerState.EXITED)
        said.append(runtime.status(info.id).message)
    assert said == ["disk full", "", "it broke\n"]


async def test_the_next_agent_takes_containers_over_with_their_exit_codes(start: Start, fake: FakeCri) -> None:
    first = await start()
    runs_on = await run(first, a_pod())
    await first.stop_container(runs_on.id, 5)
    second_run = await run(first, a_pod(), attempt=1)
    await first.close()
    second = await start()
    assert {one.attempt: (one.state, one.exit_code) for one in second.list_containers()} == {
        0: (ContainerState.EXITED, 143),
        1: (ContainerState.RUNNING, 0),
    }
    assert second.status(second_run.id).name == "main"


async def test_containers_of_others_are_left_alone(start: Start, fake: FakeCri, tmp_path: Path) -> None:
    await run(await start(), a_pod())
    other_layout = Layout(tmp_path / "other")
    other_layout.prepare()
    other = CriRuntime(fake.address, other_layout, clock=ManualClock())
    await other.start()
    assert other.list_containers() == []
    await other.close()


async def test_a_container_that_somebody_removed_has_ended(start: Start, fake: FakeCri, clock: ManualClock) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    del fake.containers[info.id]
    await as_time_passes(clock, lambda: runtime.status(info.id).state is ContainerState.EXITED)
    ended = await runtime.wait(info.id)
    assert (ended.exit_code, ended.reason) == (137, "ContainerStatusUnknown")


async def test_what_cannot_be_started_ends_with_the_runtimes_words(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    fake.start_error = 'exec: "serve": executable file not found in $PATH'
    info = await run(runtime, a_pod())
    assert (info.state, info.reason, info.exit_code) == (ContainerState.EXITED, "StartError", 128)
    assert "not found in $PATH" in info.message


async def test_a_container_whose_creation_was_not_heard_of_makes_room_for_the_next_try(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    first = await start()
    await make_room(first, a_pod())
    await create(first, a_pod())
    second = await start()
    await make_room(second, a_pod())
    await create(second, a_pod())
    assert fake.names().count("RemoveContainer") == 1


async def test_an_image_is_pulled_once_unless_it_is_always_to_be_pulled(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    for attempt in range(2):
        await run(runtime, a_pod(), attempt)
    assert fake.names().count("PullImage") == 1
    await run(runtime, a_pod(imagePullPolicy="Always"), 2)
    assert fake.names().count("PullImage") == 2


async def test_an_image_that_is_never_to_be_pulled_must_be_there(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    with pytest.raises(ImageError, match='web:1" is not present with pull policy of Never') as refused:
        await run(runtime, a_pod(imagePullPolicy="Never"))
    assert refused.value.reason == "ErrImageNeverPull"
    assert "PullImage" not in fake.names()


async def test_a_failed_pull_says_why_and_is_tried_again_after_a_growing_pause(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    runtime = await start()
    fake.pull_errors[IMAGE] = "no such host"
    seen = []
    for _ in range(7):
        with pytest.raises(ImageError, match="no such host") as refused:
            await run(runtime, a_pod())
        seen.append(refused.value.reason)
        clock.advance(5)
    assert seen == ["ErrImagePull", "ImagePullBackOff", "ErrImagePull", *["ImagePullBackOff"] * 3, "ErrImagePull"]
    del fake.pull_errors[IMAGE]
    clock.advance(300)
    assert (await run(runtime, a_pod())).state is ContainerState.RUNNING


async def test_a_socket_that_speaks_no_cri_is_refused(fake: FakeCri, layout: Layout, clock: ManualClock) -> None:
    fake.refuse["Version"] = (grpc.StatusCode.UNIMPLEMENTED, "unknown service")
    runtime = CriRuntime(fake.address, layout, clock=clock)
    with pytest.raises(ConfigError, match=r"--cri-socket unix:///.*cri.sock: unknown service"):
        await runtime.start()
    await runtime.close()


@pytest.mark.parametrize(
    ("config", "parent"),
    [
        ("{}", ""),
        ('{"containerd": {"defaultRuntimeName": "runc", "runtimes": {"runc": {"options": {"SystemdCgroup": true}}}}}',
         "quarterdeck.slice"),
    ],
)  # fmt: skip
async def test_control_groups_are_where_the_runtimes_manager_has_them(
    start: Start, fake: FakeCri, config: str, parent: str
) -> None:
    fake.info = {"config": config}
    await make_room(await start(), a_pod())
    (request,) = (request for name, request in fake.calls if name == "RunPodSandbox")
    assert request.config.linux.cgroup_parent == parent


async def test_image_host_is_refused_with_the_way_out(start: Start) -> None:
    with pytest.raises(ImageError, match="--runtime process"):
        (await start()).check_image("host")


async def test_a_stop_waits_for_a_runtime_that_is_away(start: Start, fake: FakeCri, clock: ManualClock) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    fake.refuse["StopContainer"] = (grpc.StatusCode.INTERNAL, "shim is busy")
    # Virtual time passes quickly, so much of the grace period may be over before the refusal arrives.
    stopping = asyncio.create_task(runtime.stop_container(info.id, 10_000))
    await as_time_passes(clock, stopping.done)
    assert runtime.status(info.id).exit_code == 143


@pytest.mark.quick
async def test_a_pod_is_removed_with_its_directory_or_again_later(
    start: Start, fake: FakeCri, layout: Layout, clock: ManualClock
) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    with pytest.raises(ContainerRuntimeError, match="still run: main"):
        await runtime.remove_pod_sandbox("uid-a")
    await runtime.stop_container(info.id, 0)
    fake.refuse["StopPodSandbox"] = (grpc.StatusCode.UNKNOWN, "network is busy")
    with pytest.raises(ContainerRuntimeError, match="network is busy"):
        await runtime.remove_pod_sandbox("uid-a")
    await as_time_passes(clock, lambda: not layout.pod("uid-a").exists())
    assert fake.sandboxes == {}
    assert runtime.list_containers() == []


async def test_a_sandbox_without_a_pod_is_removed_by_the_next_agent(
    start: Start, fake: FakeCri, layout: Layout, clock: ManualClock
) -> None:
    await make_room(await start(), a_pod())
    for path in sorted(layout.pod("uid-a").rglob("*"), reverse=True):
        path.rmdir()
    layout.pod("uid-a").rmdir()
    await start()
    await as_time_passes(clock, lambda: not fake.sandboxes)


async def test_what_looks_into_a_container_sees_its_processes(start: Start, fake: FakeCri) -> None:
    pod = a_pod()
    runtime = await start()
    info = await run(runtime, pod)
    debugger = pod.spec.ephemeralContainers.add(targetContainerName="main")
    debugger.ephemeralContainerCommon.name = "debugger"
    config = ContainerConfig("debugger", 0, IMAGE, ("sh",), {}, pod=pod, container=Container(name="debugger"))
    created = await runtime.create_container("uid-a", config)
    options = fake.configs[created].linux.security_context.namespace_options
    assert (options.pid, options.target_id) == (cri.TARGET, info.id)


async def test_commands_have_their_exit_code_and_a_time_limit(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    fake.exec_result = cri.ExecSyncResponse(stdout=b"out ", stderr=b"err", exit_code=3)
    done = await runtime.exec_sync(info.id, ["check"], 1)
    assert (done.exit_code, done.output) == (3, "out err")
    fake.refuse["ExecSync"] = (grpc.StatusCode.DEADLINE_EXCEEDED, "timeout 1s exceeded")
    with pytest.raises(ExecTimeoutError):
        await runtime.exec_sync(info.id, ["check"], 1)


async def test_a_long_log_is_moved_aside_and_the_runtime_begins_a_new_one(start: Start, fake: FakeCri) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    for text in ("first", "second", "third"):
        info.log_path.write_text(text * 100)
        await runtime.rotate_logs(100, 2)
    assert fake.names().count("ReopenContainerLog") == 3
    assert sorted(path.name for path in info.log_path.parent.glob("0.log*")) == ["0.log", "0.log.1"]
    assert info.log_path.with_name("0.log.1").read_text().startswith("third")


async def test_a_log_is_rotated_after_the_runtime_refused_to_begin_a_new_one(start: Start, fake: FakeCri) -> None:
    """Regression: the runtime kept writing to the file that was moved aside, and no log of that container was rotated
    again."""
    runtime = await start()
    info = await run(runtime, a_pod())
    for text, refused in (("first", False), ("second", True), ("second", False)):
        info.log_path.write_text(text * 100)
        if refused:
            fake.refuse["ReopenContainerLog"] = (grpc.StatusCode.UNKNOWN, "shim is busy")
        await runtime.rotate_logs(100, 3)
        assert info.log_path.read_text() == (text * 100 if refused else "")
    assert sorted(path.name for path in info.log_path.parent.glob("0.log*")) == ["0.log", "0.log.1", "0.log.2"]
    assert info.log_path.with_name("0.log.1").read_text().startswith("second")


async def test_a_log_is_put_back_whose_rotation_a_killed_agent_began(start: Start) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    info.log_path.with_name("0.log.0").write_text("written on")
    await runtime.rotate_logs(100, 3)
    assert info.log_path.read_text() == "written on"


async def test_logs_are_where_log_collectors_look(fake: FakeCri, layout: Layout, tmp_path: Path) -> None:
    runtime = CriRuntime(fake.address, layout, clock=ManualClock(), pod_logs=tmp_path / "log" / "pods")
    await runtime.start()
    info = await run(runtime, a_pod())
    directory = tmp_path / "log" / "pods" / "default_a_uid-a"
    assert info.log_path == directory / "main" / "0.log"
    assert layout.log("uid-a", "main", 0).resolve() == info.log_path
    (link,) = (tmp_path / "log" / "containers").iterdir()
    assert (link.name, link.readlink()) == (f"a_default_main-{info.id}.log", info.log_path)
    await runtime.stop_container(info.id, 0)
    shutil.rmtree(directory)  # people do this when the disk is full
    again = await run(runtime, a_pod(), attempt=1)
    assert again.log_path.parent.is_dir()
    await runtime.stop_container(again.id, 0)
    await runtime.remove_pod_sandbox("uid-a")
    assert [*directory.parent.iterdir(), *link.parent.iterdir()] == []
    await runtime.close()


async def test_logs_are_in_the_state_directory_if_the_agent_may_not_write_elsewhere(
    fake: FakeCri, layout: Layout, tmp_path: Path
) -> None:
    (tmp_path / "log").touch()
    runtime = CriRuntime(fake.address, layout, clock=ManualClock(), pod_logs=tmp_path / "log" / "pods")
    await runtime.start()
    assert (await run(runtime, a_pod())).log_path == layout.log("uid-a", "main", 0)
    await runtime.close()


async def test_only_one_log_file_is_kept_if_so_configured(start: Start) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    info.log_path.write_text("first" * 100)
    await runtime.rotate_logs(100, 1)
    assert [path.name for path in info.log_path.parent.glob("0.log*")] == ["0.log"]
    assert info.log_path.read_text() == ""


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts: needs root, as containers do")
async def test_a_sub_path_does_not_lead_out_of_its_volume(start: Start, fake: FakeCri, tmp_path: Path) -> None:
    """Regression: a pod could replace part of the path by a link after the check, and reach any directory of the
    host."""
    runtime, pod, volume = await start(), a_pod(), tmp_path / "volume"
    (volume / "part").mkdir(parents=True)
    (volume / "part" / "file").write_text("of the volume")
    (volume / "swapped").symlink_to(tmp_path)
    await make_room(runtime, pod)
    with pytest.raises(CreateError):
        await create(runtime, pod, mounts=[Mount("/data", volume, "swapped")])
    created = await create(runtime, pod, mounts=[Mount("/data", volume, "part"), Mount("/new", volume, "new")])
    given = {one.container_path: Path(one.host_path) for one in fake.configs[created].mounts}
    (volume / "part").rename(volume / "old")
    (volume / "part").symlink_to(tmp_path)
    assert (given["/data"] / "file").read_text() == "of the volume"
    assert (volume / "new").is_dir()
    await runtime.start_container(created)
    assert not given["/data"].exists()
    assert (volume / "old" / "file").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts: needs root, as containers do")
async def test_a_pod_that_ends_before_its_container_started_leaves_no_mount(
    start: Start, layout: Layout, tmp_path: Path
) -> None:
    runtime, pod, volume = await start(), a_pod(), tmp_path / "volume"
    volume.mkdir()
    (volume / "file").touch()
    await make_room(runtime, pod)
    created = await create(runtime, pod, mounts=[Mount("/file", volume, "file")])
    await runtime.stop_container(created, 0)
    await runtime.remove_pod_sandbox(pod.metadata.uid)
    assert not layout.pod(pod.metadata.uid).exists()
    assert (volume / "file").exists()


async def test_a_container_whose_state_cannot_be_had_keeps_no_other_from_ending(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    """Regression: after one refused status, the agent never noticed the exits of the containers behind it in the
    list."""
    runtime = await start()
    first, second = await run(runtime, a_pod()), await run(runtime, a_pod(), attempt=1)
    fake.broken.add(first.id)
    fake.end(first.id, 1)
    fake.end(second.id, 2)
    await as_time_passes(clock, lambda: runtime.status(second.id).state is ContainerState.EXITED)
    assert runtime.status(first.id).state is ContainerState.RUNNING
    next_agent = await start()
    assert [one.id for one in next_agent.list_containers()] == [second.id]
    fake.broken.clear()
    await as_time_passes(clock, lambda: runtime.status(first.id).state is ContainerState.EXITED)


@pytest.mark.parametrize("after_restart", [False, True])
async def test_a_container_whose_state_is_lost_is_stopped_before_it_counts_as_ended(
    start: Start, fake: FakeCri, clock: ManualClock, after_restart: bool
) -> None:
    """Regression: the container counted as ended, and a second one was started on the same volumes while the first ran
    on."""
    runtime, pod = await start(), a_pod()
    pod.spec.terminationGracePeriodSeconds = 77
    info = await run(runtime, pod)
    fake.containers[info.id].state = cri.CONTAINER_UNKNOWN
    fake.refuse["StopContainer"] = (grpc.StatusCode.UNKNOWN, "shim is busy")
    if after_restart:
        await runtime.close()
        runtime = await start()
        assert runtime.status(info.id).state is ContainerState.RUNNING
    await as_time_passes(clock, lambda: runtime.status(info.id).state is ContainerState.EXITED)
    stops = [request for name, request in fake.calls if name == "StopContainer"]
    assert [one.container_id for one in stops] == [info.id] * 2
    assert stops[0].timeout == 77
    assert fake.containers[info.id].state == cri.CONTAINER_EXITED


async def test_a_state_that_this_agent_does_not_know_ends_no_watching(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    """Regression: an unknown state of a newer CRI ended the task that notices exits, and nothing was logged."""
    runtime = await start()
    first, second = await run(runtime, a_pod()), await run(runtime, a_pod(), attempt=1)
    fake.containers[first.id].state = 9  # type: ignore[assignment]
    fake.end(second.id, 2)
    await as_time_passes(clock, lambda: runtime.status(second.id).state is ContainerState.EXITED)


async def test_a_pod_that_cannot_be_removed_keeps_no_other_from_going(
    start: Start, fake: FakeCri, layout: Layout, clock: ManualClock
) -> None:
    """Regression: when one pod's network could not be removed, the pods behind that pod were not removed either."""
    runtime = await start()
    for name in ("a", "b"):
        pod = make_pod(name, "serve", image=IMAGE)
        await make_room(runtime, pod)
        fake.refuse["StopPodSandbox"] = (grpc.StatusCode.UNKNOWN, "network is busy")
        with pytest.raises(ContainerRuntimeError, match="network is busy"):
            await runtime.remove_pod_sandbox(pod.metadata.uid)
    fake.broken.add("sandbox-uid-a-0")
    await as_time_passes(clock, lambda: not layout.pod("uid-b").exists())
    assert layout.pod("uid-a").exists()
    fake.broken.clear()
    await as_time_passes(clock, lambda: not layout.pod("uid-a").exists())


@pytest.mark.quick
async def test_a_container_that_started_though_nobody_heard_of_it_is_stopped(start: Start, fake: FakeCri) -> None:
    """Regression: a pod that was stopped while its container started was reported as ended, and the container ran
    on."""
    runtime = await start()
    await make_room(runtime, a_pod())
    created = await create(runtime, a_pod())
    fake.containers[created].state = cri.CONTAINER_RUNNING
    await runtime.stop_container(created, 5)
    assert fake.containers[created].state == cri.CONTAINER_EXITED
    assert runtime.status(created).exit_code == 143


async def test_a_pod_that_is_deleted_while_its_container_starts_leaves_nothing(
    start: Start, fake: FakeCri, layout: Layout
) -> None:
    """Regression: when the client gave up on the call, containerd kept a task that it could neither run nor remove."""
    runtime = await start()
    await make_room(runtime, a_pod())
    created = await create(runtime, a_pod())
    fake.starting.clear()
    starting = asyncio.create_task(runtime.start_container(created))
    await eventually(lambda: "StartContainer" in fake.names())
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    stopping = asyncio.create_task(runtime.stop_container(created, 5))
    await asyncio.sleep(0.01)
    fake.starting.set()
    await stopping
    assert fake.abandoned == set()
    assert runtime.status(created).exit_code == 143
    await runtime.remove_pod_sandbox("uid-a")
    assert fake.sandboxes == {}
    assert not layout.pod("uid-a").exists()


async def test_what_an_agent_left_that_was_killed_while_a_container_started_is_removed(
    start: Start, fake: FakeCri, layout: Layout, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = await start()
    info = await run(runtime, a_pod())
    fake.end(info.id, 128, "StartError")
    await as_time_passes(clock, lambda: runtime.status(info.id).state is ContainerState.EXITED)
    killed: list[str] = []
    monkeypatch.setattr(runtime_module, "kill_leftovers", lambda sandboxes, ids: killed.extend([*sandboxes, *ids]) or 2)
    fake.refuse["RemovePodSandbox"] = (grpc.StatusCode.FAILED_PRECONDITION, "cannot delete running task")
    with pytest.raises(ContainerRuntimeError, match="cannot delete running task"):
        await runtime.remove_pod_sandbox("uid-a")
    assert killed == ["sandbox-uid-a-0", info.id]
    await as_time_passes(clock, lambda: not layout.pod("uid-a").exists())


@pytest.mark.parametrize(
    ("group", "is_its"),
    [
        ("/k8s.io/c0ffee", True),
        ("/kubepods/besteffort/poduid-a/c0ffee", True),
        ("/quarterdeck.slice/cri-containerd-c0ffee.scope", True),
        ("/quarterdeck.slice/cri-containerd-c0ffee.scope/made/by/itself", True),
        ("/k8s.io/c0ffee00", False),
        ("/", False),
    ],
)
def test_processes_of_a_container_are_known_by_their_control_group(group: str, is_its: bool) -> None:
    cgroup = f"5:memory:{group}\n1:name=systemd:/init.scope\n0::/\n".encode()
    assert is_in_group_of(cgroup, ["c0ffee", ""]) is is_its


def test_the_shim_of_a_pod_is_known_by_its_arguments() -> None:
    shim = b"/usr/bin/containerd-shim-runc-v2\0-namespace\0k8s.io\0-id\0c0ffee\0-address\0/run/c.sock\0"
    assert is_shim_of(shim, ["c0ffee"])
    assert not is_shim_of(shim, ["decaf", ""])
    assert not is_shim_of(b"crictl\0inspectp\0c0ffee\0", ["c0ffee"])


async def test_a_container_that_never_started_cannot_start_after_its_stop(start: Start, fake: FakeCri) -> None:
    """The call that starts the container may still be on its way."""
    runtime = await start()
    await make_room(runtime, a_pod())
    created = await create(runtime, a_pod())
    await runtime.stop_container(created, 5)
    assert created not in fake.containers
    assert runtime.status(created).message == "stopped before it was started"
    await runtime.remove_container(created)


async def test_an_agent_waits_for_a_runtime_that_is_still_starting(
    fake: FakeCri, layout: Layout, clock: ManualClock
) -> None:
    """Regression: an agent exited when the runtime refused its first call; it waited only for a missing socket."""
    fake.refuse["Version"] = (grpc.StatusCode.UNKNOWN, "server is not initialized yet")
    runtime = CriRuntime(fake.address, layout, clock=clock)
    starting = asyncio.create_task(runtime.start())
    await as_time_passes(clock, starting.done)
    await starting
    assert runtime.name == "fake"
    await runtime.close()


@pytest.mark.quick
async def test_a_full_disk_costs_no_image_that_pods_need_and_cannot_be_pulled(
    start: Start, fake: FakeCri, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: on a disk that was 85 % full, a cluster's own node removed the sandbox image, and could start no
    pods."""
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: shutil._ntuple_diskusage(100, 95, 5))  # type: ignore[attr-defined]
    fake.info = {"config": '{"sandboxImage": "example.com/pause:3"}'}
    names = ("localhost/busybox:1", "example.com/pause:3", "example.com/old:1")
    fake.images = {name: cri.Image(id=f"sha256:{name}", repo_tags=[name]) for name in names}
    # An image from an archive. The archive's manifest has the first name; the second name marks the image as one to
    # keep.
    fake.images["redis:7"] = cri.Image(id="sha256:redis", repo_tags=["docker.io/library/redis:7", "localhost/redis:7"])
    fake.images["pinned:1"] = cri.Image(id="sha256:pinned", repo_tags=["example.com/pinned:1"], pinned=True)
    await start()

    def removed() -> bool:
        clock.advance(100)
        return "RemoveImage" in fake.names()

    await as_time_passes(clock, removed)
    assert [request.image.image for name, request in fake.calls if name == "RemoveImage"] == [
        "sha256:example.com/old:1"
    ]


@pytest.mark.quick
async def test_a_full_disk_costs_no_image_that_is_pulled_anew(
    start: Start, fake: FakeCri, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: shutil._ntuple_diskusage(100, 95, 5))  # type: ignore[attr-defined]
    fake.images = {name: cri.Image(id=f"sha256:{name}", repo_tags=[name]) for name in (IMAGE, "example.com/old:1")}
    runtime = await start()
    fake.pulling.clear()
    running = asyncio.create_task(run(runtime, a_pod(imagePullPolicy="Always")))
    await eventually(lambda: "PullImage" in fake.names())

    def removed() -> bool:
        clock.advance(100)
        return "RemoveImage" in fake.names()

    await as_time_passes(clock, removed)
    assert [*fake.images] == [IMAGE]
    fake.pulling.set()
    assert (await running).state is ContainerState.RUNNING


async def test_ends_are_noticed_while_a_pod_is_removed(start: Start, fake: FakeCri, clock: ManualClock) -> None:
    """Regression: while a network plugin hung in the removal of one pod, no other container's exit was noticed for two
    minutes."""
    runtime = await start()
    leaving = make_pod("b", "serve", image=IMAGE)
    await make_room(runtime, leaving)
    fake.refuse["StopPodSandbox"] = (grpc.StatusCode.UNKNOWN, "network is busy")
    with pytest.raises(ContainerRuntimeError, match="network is busy"):
        await runtime.remove_pod_sandbox(leaving.metadata.uid)
    fake.hung.add("sandbox-uid-b-0")
    info = await run(runtime, a_pod())
    await as_time_passes(clock, lambda: fake.names().count("StopPodSandbox") == 2)
    fake.end(info.id, 3)
    await as_time_passes(clock, lambda: runtime.status(info.id).state is ContainerState.EXITED)


async def test_a_runtime_that_is_away_for_long_is_trouble_until_it_answers(
    start: Start, fake: FakeCri, clock: ManualClock
) -> None:
    runtime = await start()
    assert runtime.trouble == ""
    await fake.stop()
    await as_time_passes(clock, lambda: runtime.trouble == "container runtime is down")
    await fake.start()
    await as_time_passes(clock, lambda: not runtime.trouble)


async def test_a_resize_changes_the_control_group_of_the_container(start: Start, fake: FakeCri) -> None:
    runtime, pod = await start(), a_pod()
    await make_room(runtime, pod)
    container_id = await create(runtime, pod)
    resources = pod.spec.containers[0].resources
    resources.requests["cpu"].string, resources.limits["cpu"].string = "250m", "500m"
    pod.spec.resources.limits["memory"].string = "1Gi"
    await runtime.update_resources(container_id, ContainerSize.of(pod, pod.spec.containers[0]))
    (sent,) = (request for name, request in fake.calls if name == "UpdateContainerResources")
    assert (sent.container_id, sent.linux.cpu_shares, sent.linux.cpu_quota) == (container_id, 256, 50_000)
    assert sent.linux.memory_limit_in_bytes == 2**30


async def test_the_runtime_pulls_and_mounts_an_image_volume(start: Start, fake: FakeCri) -> None:
    runtime, pod = await start(), a_pod()
    await make_room(runtime, pod)
    volume = Mount("/data", Path(), "model", True, image=ImageVolumeSource(reference="example.com/data:1"))
    sent = fake.configs[await create(runtime, pod, mounts=[volume])].mounts[0]
    assert (sent.image.image, sent.image_sub_path) == (fake.images["example.com/data:1"].id, "model")
    assert (sent.host_path, sent.readonly) == ("", True)


async def test_the_runtime_gets_the_full_names_of_images(start: Start, fake: FakeCri) -> None:
    """CRI-O refuses a container without these names, because it checks the signatures of images."""
    runtime, pod = await start(), a_pod()
    await make_room(runtime, pod)
    volume = Mount("/data", Path(), read_only=True, image=ImageVolumeSource(reference="example.com/data"))
    sent = fake.configs[await create(runtime, pod, mounts=[volume])]
    assert sent.image.user_specified_image == IMAGE
    assert sent.mounts[0].image.user_specified_image == "example.com/data:latest"


def test_containerd_mounts_images_itself_since_version_2_1() -> None:
    versions = ("1.6.20~ds1", "v2.0.5", "v2.1.0", "2.10.1")
    assert [has_image_volumes("containerd", version) for version in versions] == [False, False, True, True]


async def test_strict_groups_and_recursive_mounts_are_requested_and_reported(fake: FakeCri, start: Start) -> None:
    plain = (await start()).features
    assert (plain.groups_policy, plain.recursive_read_only) == (False, False)
    handlers = [{"features": {"recursive_read_only_mounts": True}}]
    fake.features = {"features": {"supplemental_groups_policy": True}, "runtime_handlers": handlers}
    runtime, pod = await start(), make_pod("a", image=IMAGE)
    assert runtime.features == RuntimeFeatures(groups_policy=True, recursive_read_only=True, lacking=plain.lacking)
    pod.spec.securityContext.supplementalGroupsPolicy = "Strict"
    await runtime.run_pod_sandbox(SandboxConfig("uid-a", "default", "a", "a", "", pod))
    mounts = [Mount("/v", Path("/v"), read_only=True, recursive=True)]
    made = await runtime.create_container("uid-a", ContainerConfig("main", 0, IMAGE, (), {}, mounts=mounts, pod=pod))
    assert fake.configs[made].linux.security_context.supplemental_groups_policy == cri.Strict
    fake.containers[made].user.linux.MergeFrom(cri.LinuxContainerUser(uid=1, gid=2, supplemental_groups=[2, 3]))
    info = await runtime.start_container(made)
    assert (info.user, info.has_recursive_mounts) == ((1, 2, 2, 3), True)


async def test_a_run_of_an_earlier_boot_is_recognized(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: init containers did not run again, although the reboot had emptied the pod's volumes in memory."""
    await run(await start(), a_pod())
    assert [one.is_before_reboot for one in (await start()).list_containers()] == [False]
    monkeypatch.setattr(procs, "boot_id", lambda: "next")
    assert [one.is_before_reboot for one in (await start()).list_containers()] == [True]


@pytest.mark.quick
@pytest.mark.parametrize(("free_bytes", "removed"), [(16, []), (14, ["oldest"]), (0, ["oldest", "old"])])
def test_images_are_removed_only_from_a_full_disk_and_if_long_unused(free_bytes: int, removed: list[str]) -> None:
    used_s = {"recent": 999, "old": 2, "oldest": 1, "pinned": 0}
    images = [cri.Image(id=name, size=7, pinned=name == "pinned") for name in used_s]
    assert [image.id for image in to_remove(images, used_s, 1000, 100, free_bytes)] == removed


@pytest.mark.quick
async def test_a_sandbox_is_not_removed_for_another_pod_or_by_another_agent(
    start: Start, fake: FakeCri, tmp_path: Path
) -> None:
    runtime = await start()
    await run(runtime, a_pod())
    await runtime.remove_pod_sandbox("uid-other")
    other_layout = Layout(tmp_path / "other")
    other_layout.prepare()
    other = CriRuntime(fake.address, other_layout, clock=ManualClock())
    await other.start()
    await other.remove_pod_sandbox("uid-a")
    await other.close()
    assert len(fake.sandboxes) == 1


@pytest.fixture
async def client(fake: FakeCri) -> AsyncIterator[CriClient]:
    made = CriClient(fake.address)
    yield made
    await made.close()


@pytest.mark.quick
async def test_each_call_has_a_time_limit(client: CriClient) -> None:
    async def limit_of(_request: object, **options: float) -> float:
        return options["timeout"]

    assert await client.call(limit_of, None) == CALL_S
    assert await client.call(limit_of, None, timeout_s=7) == 7


@pytest.mark.quick
async def test_a_full_disk_costs_no_image_of_a_container(
    client: CriClient, fake: FakeCri, clock: ManualClock, layout: Layout
) -> None:
    fake.images = {name: cri.Image(id=name) for name in ("used", "unused")}
    fake.containers["a"] = cri.ContainerStatus(id="a", image_ref="used")
    images = Images(client, clock, layout)
    await images.collect(100, 5)
    clock.advance(200)
    await images.collect(100, 5)
    assert [*fake.images] == ["used"]


@pytest.mark.quick
async def test_an_image_stays_if_pods_begin_to_need_it_while_another_is_removed(
    client: CriClient, fake: FakeCri, clock: ManualClock, layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.images = {name: cri.Image(id=name, repo_tags=[name]) for name in ("example.com/old:1", IMAGE)}
    images, remove = Images(client, clock, layout), client.images.RemoveImage

    async def remove_and_need(request: cri.RemoveImageRequest, **options: float) -> Any:
        images.sandbox_image = IMAGE
        return await remove(request, **options)

    monkeypatch.setattr(client.images, "RemoveImage", remove_and_need)
    await images.collect(100, 5)
    clock.advance(200)
    await images.collect(100, 5)
    assert [*fake.images] == [IMAGE]


@pytest.mark.quick
async def test_the_volumes_in_memory_are_removed_with_their_pod(
    start: Start, layout: Layout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_links, "_MEMORY", tmp_path)
    runtime = await start()
    await make_room(runtime, a_pod())
    layout.volumes("uid-a").mkdir(parents=True, exist_ok=True)
    memory_links.link_to_memory(link := layout.volumes("uid-a") / "secret")
    memory = link.readlink()
    await runtime.remove_pod_sandbox("uid-a")
    assert not memory.exists()
