"""The kernel's view of containers that ask for restrictions, with and without root."""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, SecurityContext
from node.runtime.base import ContainerConfig, ContainerRuntimeError, Mount, SandboxConfig
from tests.conftest import not_run
from tests.unit.node.images.support import Made, save
from tests.unit.node.runtime.image_containers_support import AS_ROOT, UID, Host, image_layer
from tests.unit.node.runtime.mounts_support import KINDS

STATUS = "grep -E '^(CapEff|CapBnd|NoNewPrivs|Seccomp):' /proc/self/status"


@pytest.fixture(params=KINDS)
async def host(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Host]:
    made = Host(tmp_path, request.param)
    save(made.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        await made.runtime.stop_container(info.id, 0)
    await made.runtime.remove_pod_sandbox(UID)
    await made.runtime.close()


async def test_a_host_program_and_its_commands_get_the_limits_of_the_security_context(host: Host) -> None:
    context = SecurityContext(
        allowPrivilegeEscalation=False, capabilities={"drop": ["ALL"]}, seccompProfile={"type": "RuntimeDefault"}
    )
    container = Container(name="main", image="host", securityContext=context)
    pod = Pod(spec={"containers": [container]})
    await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2", pod))
    config = ContainerConfig(
        "main", 0, "host", ("sleep", "300"), {"PATH": os.environ["PATH"]}, pod=pod, container=container
    )
    info = await host.runtime.start_container(await host.runtime.create_container(UID, config))
    wanted = ["CapEff:", "0" * 16, "CapBnd:", "0" * 16, "NoNewPrivs:", "1", "Seccomp:", "2"]
    for script in (STATUS.replace("self", str(info.pid)), STATUS):
        assert (await host.runtime.exec_sync(info.id, ["sh", "-c", script], 60)).output.split() == wanted


@pytest.mark.parametrize("is_privileged", [False, True])
async def test_only_a_privileged_container_opens_a_device_in_a_volume_of_the_host(
    host: Host, tmp_path: Path, is_privileged: bool
) -> None:
    if os.geteuid() != 0:
        not_run("only root can create a device file")
    (volume := tmp_path / "volume").mkdir()
    os.mknod(volume / "zero", stat.S_IFCHR | 0o666, os.makedev(1, 5))
    script = "busybox head -c 1 /data/zero >/dev/null; cat /masked && echo usual"
    mounts = [Mount("/data", volume), Mount("/masked", Path(os.devnull))]
    said = await host.prints(script, mounts=mounts, context=SecurityContext(privileged=is_privileged))
    assert said == ("" if is_privileged else "head: /data/zero: Permission denied\n") + "usual\n"


async def test_the_hosts_devices_at_dev_leave_only_the_usual_ones_usable(host: Host) -> None:
    said = await host.prints("echo x >/dev/null && echo usual; (: </dev/net/tun)", mounts=[Mount("/dev", Path("/dev"))])
    assert said.startswith("usual\n")
    assert "/dev/net/tun: Permission denied" in said


async def test_a_mount_gets_its_options(host: Host, tmp_path: Path) -> None:
    (volume := tmp_path / "volume").mkdir()
    mounts = [Mount("/plain", volume), Mount("/inert", volume, options=("noexec", "nosuid"))]
    said = await host.prints("busybox cp /bin/busybox /plain/true; /plain/true && /inert/true", mounts=mounts)
    assert "/inert/true: Permission denied" in said


async def test_a_container_does_not_start_without_its_sysctl(host: Host) -> None:
    pod = Pod(spec={"securityContext": {"sysctls": [{"name": "kernel.shm_rmid_forced", "value": "7"}]}})
    assert "cannot set the sysctl kernel.shm_rmid_forced: Invalid argument" in await host.prints("true", pod=pod)


async def test_a_host_program_does_not_start_without_the_network_for_its_sysctls(host: Host) -> None:
    sysctls = [{"name": "net.ipv4.ping_group_range", "value": "1 0"}]
    pod = Pod(spec={"containers": [{"image": "host"}], "securityContext": {"sysctls": sysctls}})
    with pytest.raises(ContainerRuntimeError, match=r"cannot enforce spec\.securityContext\.sysctls"):
        await host.runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2", pod))


async def test_a_node_without_mounts_says_what_it_lacks(tmp_path: Path) -> None:
    runtime = Host(tmp_path, "").runtime
    await runtime.start()
    await runtime.find_features(is_routed=True)
    await runtime.close()
    assert {
        Protection.HOST_IMAGE_LIMITS,
        Protection.MOUNTS,
        Protection.OWN_PROCESSES,
    } <= runtime.features.lacking.keys()
    assert not runtime.features.recursive_read_only
