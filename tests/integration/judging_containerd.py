"""A real containerd that only pulls images."""

from __future__ import annotations

import os
import stat
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import grpc

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.cri.v1.runtime_pb2_grpc import ImageServiceStub
from tests.conftest import not_run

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


@contextmanager
def judging_containerd():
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
