"""Runs containers with limits in a virtual machine that has control groups of version 2, and prints what they see.

One process plays the agent in each place where users run it, because starting Python is slow under emulation.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Container, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity
from controlplane.qd.local_cluster.containerd_image import IMAGE, find_busybox, write_archive
from node.images.store import ImageStore
from node.layout import Layout
from node.rules.resize import ContainerSize
from node.runtime.base import ContainerConfig, SandboxConfig
from node.runtime.control_groups import ControlGroups
from node.runtime.helper import linux
from node.runtime.process import ProcessRuntime

ANSWERS = "answers: "
TOP = Path("/sys/fs/cgroup")
_LIMITS = "cd /sys/fs/cgroup; cat /proc/self/cgroup cpu.max memory.max"


def _move_to(group: Path) -> None:
    group.mkdir(exist_ok=True)
    (group / "cgroup.procs").write_text("0")


def _has_limits() -> bool:
    return all(ControlGroups.find(controller=name) for name in ("memory", "cpu"))


def _places() -> dict[str, object]:
    """Return where the agent can set limits, outside of containers."""
    answers: dict[str, object] = {"top group": _has_limits()}
    for name, group, delegated in (
        ("login session", "session.scope", ""),
        ("delegated scope", "run.scope", "run.scope"),
        ("delegated service", "plain.service", "plain.service"),
        ("service with a subgroup", "qd.service/agent", "qd.service"),
    ):
        if delegated:
            (TOP / delegated).mkdir()
            os.setxattr(TOP / delegated, "trusted.delegate", b"1")
        _move_to(TOP / group)
        answers[name] = _has_limits()
    return answers


async def _agent(layout: Layout, images: Path) -> ProcessRuntime:
    store = ImageStore(images, layout.images, clock=SystemClock())
    runtime = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand(), images=store)
    await runtime.start()
    await runtime.run_pod_sandbox(SandboxConfig("uid", "default", "a", "a", "127.130.1.2"))
    return runtime


async def _start(runtime: ProcessRuntime, name: str, *argv: str) -> str:
    container = Container(name=name, command=argv)
    config = ContainerConfig(
        name, 0, IMAGE, argv, {}, memory_bytes_max=32 << 20, cpu_millis_max=500, container=container
    )
    info = await runtime.start_container(await runtime.create_container("uid", config))
    assert not info.message, info.message
    return info.id


def _in_container() -> dict[str, object]:
    """Enter what Docker gives a privileged container: a group with other processes, as the top of a namespace."""
    _move_to(TOP / "docker.scope")
    linux.unshare(linux.NEWCGROUP)
    subprocess.run(f"umount {TOP} && mount -t cgroup2 none {TOP}", shell=True, check=True)
    with subprocess.Popen(["sleep", "3600"]) as other:
        try:
            answers = asyncio.run(_run_pods(Path(tempfile.mkdtemp())))
        finally:
            other.kill()
    return {**answers, "groups left": [path.name for path in TOP.iterdir() if path.is_dir()]}


async def _run_pods(folder: Path) -> dict[str, object]:
    layout, images, busybox = Layout(folder / "state"), folder / "images", find_busybox()
    assert busybox is not None
    layout.prepare()
    images.mkdir()
    write_archive(images / "busybox.tar", busybox)

    async def sees(script: str) -> str:
        return " ".join((await runtime.exec_sync(idle, ["sh", "-c", script], 600)).output.split())

    runtime = await _agent(layout, images)
    idle = await _start(runtime, "idle", "sleep", "3600")
    answers: dict[str, object] = {"limits": await sees(_LIMITS)}
    await runtime.close()
    runtime = await _agent(layout, images)
    larger = ResourceRequirements(limits={"memory": Quantity(string="64Mi"), "cpu": Quantity(string="100m")})
    await runtime.update_resources(idle, ContainerSize(larger, ResourceRequirements()))
    answers["resized by the next agent"] = await sees(_LIMITS)
    answers["throttled"] = await sees(
        "until grep -q 'nr_throttled [1-9]' /sys/fs/cgroup/cpu.stat; do :; done; echo yes"
    )
    hungry = await runtime.wait(await _start(runtime, "hungry", "sh", "-c", "tail /dev/zero & sleep 3600"))
    answers["hungry child"] = f"{hungry.exit_code} {hungry.reason}"
    await runtime.stop_container(idle, 0)
    await runtime.close()
    return answers


if __name__ == "__main__":
    sys.stdout.write(f"{ANSWERS}{json.dumps({**_places(), **_in_container()})}\n")
