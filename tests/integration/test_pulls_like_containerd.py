"""containerd judges the agent's pulls: both pull each case, and must end with the same files or both refuse."""

from __future__ import annotations

import asyncio
import os
import stat
import subprocess
import tempfile
from pathlib import Path

import grpc
import pytest

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.cri.v1.runtime_pb2_grpc import ImageServiceStub
from node.runtime.base import ImageError
from tests.conftest import not_run
from tests.unit.node.images.node import Node
from tests.unit.node.images.pull_cases import CASES, staged

pytestmark = [pytest.mark.slow, pytest.mark.needs("containerd", "containerd")]

#: The snapshotter `native` keeps the files after each layer in a plain directory with the next number.
CONFIG = """\
version = 2
root = "{0}/root"
state = "{0}/state"
grpc.address = "{0}/cri.sock"
plugins."io.containerd.internal.v1.opt".path = "{0}/opt"

[plugins."io.containerd.grpc.v1.cri"]
containerd.snapshotter = "native"
registry.config_path = "{0}/hosts"
cni.conf_dir = "{0}/networks"
"""


class JudgingContainerd:
    """A containerd that only pulls images."""

    def __init__(self, folder):
        self.folder = folder
        self.socket = f"{folder}/cri.sock"

    def ctr(self, *words):
        command = ["ctr", "--address", self.socket, "--namespace", "k8s.io", *words]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout

    def pull(self, scene):
        """Pull an image as a kubelet does. Return its files, or the error."""
        own = f'server = "{"https" if scene.is_secure else "http"}://{scene.host}"\n'
        own += f'ca = "{scene.ca_file}"\n' if scene.trusts else ""
        mirror = f'[host."{scene.mirror}"]\noverride_path = true\n' if scene.mirror else "[host]\n"
        settings = self.folder / "hosts" / scene.host / "hosts.toml"
        settings.parent.mkdir(parents=True, exist_ok=True)
        settings.write_text(own + mirror)
        user, _, password = scene.login.partition(":")
        image, auth = cri.ImageSpec(image=scene.name), cri.AuthConfig(username=user, password=password)
        with grpc.insecure_channel(f"unix://{self.socket}") as channel:
            try:
                ImageServiceStub(channel).PullImage(cri.PullImageRequest(image=image, auth=auth), timeout=60)
            except grpc.RpcError as error:
                self.ctr("leases", "create", "--id", "unused")
                self.ctr("leases", "delete", "--sync", "unused")  # this collects the garbage of the pull
                return error.details()
        layers = (self.folder / "root/io.containerd.snapshotter.v1.native/snapshots").iterdir()
        found = files(max(layers, key=lambda path: int(path.name)))
        # Without this, containerd would not download the blobs that the next case shares with this one.
        self.ctr("images", "rm", "--sync", *self.ctr("images", "ls", "-q").split())
        return found

    def wait(self, process):
        with grpc.insecure_channel(f"unix://{self.socket}", [("grpc.max_reconnect_backoff_ms", 100)]) as channel:
            while True:
                try:
                    ImageServiceStub(channel).ListImages(cri.ListImagesRequest(), timeout=5, wait_for_ready=True)
                except grpc.RpcError:  # its services start one after the other
                    assert process.poll() is None, (self.folder / "log").read_text()
                else:
                    return


def files(root):
    """Return the type, mode, owner and content of everything below a directory."""
    found = {}
    for path in root.rglob("*"):
        info = path.lstat()
        content = (
            os.readlink(path) if path.is_symlink() else (path.read_bytes(), info.st_nlink) if path.is_file() else ""
        )
        found[str(path.relative_to(root))] = stat.filemode(info.st_mode), info.st_uid, info.st_gid, content
    return found


@pytest.fixture(scope="module")
def containerd():
    if os.geteuid() != 0:
        not_run("containerd needs root")
    with (
        tempfile.TemporaryDirectory(prefix="qd-") as name,
        open(f"{name}/log", "wb") as log,
    ):  # a short path for sockets
        Path(name, "config.toml").write_text(CONFIG.format(name))
        with subprocess.Popen(["containerd", "--config", f"{name}/config.toml"], stdout=log, stderr=log) as process:
            try:
                judge = JudgingContainerd(Path(name))
                judge.wait(process)
                yield judge
            finally:
                process.terminate()


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_the_agent_and_containerd_get_the_same_files_or_both_refuse(containerd, case, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    node = Node(tmp_path)
    await node.store.start()
    async with staged(case, tmp_path) as scene:
        try:
            ours = files(await scene.pull(node))
        except ImageError as error:
            ours = str(error)
    await node.store.close()
    async with staged(case, tmp_path) as scene:
        theirs = await asyncio.to_thread(containerd.pull, scene)
    assert isinstance(ours, str) == bool(case.refusal), ours
    if isinstance(ours, str) != isinstance(theirs, str):
        assert case.difference, f"the agent: {str(ours)[:300]}\ncontainerd: {str(theirs)[:300]}"
    elif not case.refusal:
        assert ours == theirs
