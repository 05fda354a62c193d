"""Containers keep running while the agent's release changes. The tests run the real code of the released agent."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.releases import PREVIOUS
from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from tests.conftest import not_run
from tests.e2e.support import REPOSITORY

pytestmark = pytest.mark.timeout(600)  # each agent of the release compiles its modules first
#: The last release whose containers had no PID namespaces. Pods outlive several upgrades.
WITHOUT_PID_NAMESPACES = "29af1ac1"
#: An agent that lives for one step. It starts a container if it has a name, and runs a command in each container.
AGENT = """
import asyncio, json, shutil, sys
from pathlib import Path
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec
from node.images.store import ImageStore
from node.layout import Layout
from node.runtime.base import ContainerConfig, SandboxConfig
from node.runtime.process import ProcessRuntime

async def step(folder, name):
    layout, image, argv = Layout(folder / "state"), "localhost/busybox:1", ("sleep", "600")
    layout.prepare()
    images = ImageStore(folder / "images", layout.images, clock=SystemClock())
    runtime = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand(), images=images)
    await runtime.start()
    if name:
        container = Container(name=name, image=image, command=argv)
        pod = Pod(spec=PodSpec(containers=[container], hostNetwork=True))
        await runtime.run_pod_sandbox(SandboxConfig("uid", "default", "a", "a", "127.130.1.2", pod=pod))
        config = ContainerConfig(name, 0, image, argv, {}, pod=pod, container=container)
        await runtime.start_container(await runtime.create_container("uid", config))
    seen = {}
    for one in runtime.list_containers():
        works = await runtime.exec_sync(one.id, ["cat", "/etc/group"], 60)
        seen[one.name] = [one.pid, works.output.partition(":")[0]]
    print(json.dumps(seen))
    await runtime.close()

for upgrade in sys.argv[3:]:  # as pip does, after the agent has loaded its modules
    shutil.copytree(Path(upgrade, "node"), "node", dirs_exist_ok=True)
asyncio.run(step(Path(sys.argv[1]), sys.argv[2]))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    busybox = find_busybox()
    if busybox is None or os.geteuid() != 0:
        not_run("needs root and a static busybox (package busybox-static)")
    assert busybox is not None
    (tmp_path / "images").mkdir()
    write_archive(tmp_path / "images/busybox.tar", busybox)
    yield tmp_path
    subprocess.run([sys.executable, "-m", "node.cleanup", "--state-dir", tmp_path / "state"], check=True)


def released_source(commit: str, folder: Path) -> Path:
    archive = subprocess.check_output(["git", "archive", commit, "controlplane", "node"], cwd=REPOSITORY)
    (folder / commit).mkdir()
    subprocess.run(["tar", "-x", "-C", folder / commit], input=archive, check=True)
    return folder / commit


def agent(source: Path, folder: Path, start: str = "", *, upgrade: Path | None = None) -> dict[str, list[object]]:
    """Run the agent of a source tree, whose files are then replaced by those of ``upgrade``. Return the PID of each
    container and the result of a command in it."""
    command = [sys.executable, "-c", AGENT, folder, start, *([upgrade] if upgrade else [])]
    return dict(json.loads(subprocess.check_output(command, cwd=source)))


def namespace(pid: object, name: str) -> str:
    return os.readlink(f"/proc/{pid}/ns/{name}")


def test_containers_are_adopted_in_an_upgrade_and_on_the_way_back(folder: Path) -> None:
    before = agent(released_source(WITHOUT_PID_NAMESPACES, folder), folder, "old")
    upgraded = agent(REPOSITORY, folder, "new")
    (old, _), (new, _) = upgraded["old"], upgraded["new"]
    assert upgraded == {**before, "new": [new, "root"]}
    assert namespace(old, "pid") == namespace("self", "pid") != namespace(new, "pid")
    assert namespace(old, "ipc") == namespace(new, "ipc"), "the containers of a pod still share their IPC namespace"
    assert agent(released_source(PREVIOUS.commit, folder), folder) == upgraded


@pytest.mark.long
def test_the_released_agent_can_use_the_new_helper_until_it_restarts(folder: Path) -> None:
    released = released_source(PREVIOUS.commit, folder)
    assert agent(released, folder, "main", upgrade=REPOSITORY)["main"][1] == "root"
