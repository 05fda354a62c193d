"""The small image that a cluster brings along, and the reasons why a machine cannot run containers."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import signal
import subprocess
import tarfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.errors import ConfigError
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.cri.v1.runtime_pb2_grpc import RuntimeServiceServicer, add_RuntimeServiceServicer_to_server
from controlplane.qd.local_cluster import containerd
from controlplane.qd.local_cluster.containerd import Containerd
from controlplane.qd.local_cluster.containerd_image import IMAGE, PAUSE, find_busybox, write_archive
from controlplane.qd.local_cluster.spec import CONTAINERD, ClusterSpec, plan


@pytest.fixture
def busybox(tmp_path: Path) -> Path:
    """A busybox binary with two programs."""
    made = tmp_path / "busybox"
    made.write_text("#!/bin/sh\necho busybox\necho ls\necho sh\n")
    made.chmod(0o755)
    return made


def contents(archive: bytes) -> dict[str, Any]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as opened:
        found = {}
        for entry in opened:
            file = opened.extractfile(entry) if entry.isfile() else None
            found[entry.name] = file.read() if file is not None else entry.linkname
        return found


def test_the_archive_holds_two_images_whose_layer_is_what_they_say(busybox: Path, tmp_path: Path) -> None:
    write_archive(tmp_path / "image.tar", busybox)
    found = contents((tmp_path / "image.tar").read_bytes())
    manifest = json.loads(found["manifest.json"])
    assert [image["RepoTags"] for image in manifest] == [[IMAGE], [PAUSE]]
    layer = found[manifest[0]["Layers"][0]]
    for image in manifest:
        config = json.loads(found[image["Config"]])
        assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(layer).hexdigest()}"]
    files = contents(layer)
    assert files["bin/busybox"] == busybox.read_bytes()
    assert (files["bin/ls"], files["bin/sh"]) == ("busybox", "busybox")


def test_the_same_programs_make_the_same_image(busybox: Path, tmp_path: Path) -> None:
    for name in ("one", "two"):
        write_archive(tmp_path / name, busybox)
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()


def test_a_busybox_that_needs_the_hosts_libraries_does_not_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = shutil.which("env")
    assert real is not None
    monkeypatch.setenv("PATH", str(tmp_path))
    assert find_busybox() is None
    shutil.copy(real, tmp_path / "busybox")
    assert find_busybox() is None


def test_what_is_missing_is_named_with_its_package(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert containerd.missing() == "containers need root"
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(containerd, "_PATH", str(tmp_path))
    said = containerd.missing()
    assert said is not None
    assert "runc (package runc)" in said


def test_a_folder_whose_name_is_too_long_for_a_socket_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(containerd, "missing", lambda: None)
    with pytest.raises(ConfigError, match="at most 106 bytes; use another folder"):
        Containerd(Path("/", "x" * 100), network=1).argv()


def test_nodes_that_run_images_have_networks_that_lead_out_of_their_pods(tmp_path: Path) -> None:
    spec = plan(replicas=1, nodes=2, port_base=21_000, runtime="cri")
    assert (spec.cluster_cidr, spec.service_cidr) == ("240.79.0.0/16", "241.79.0.0/17")
    assert [spec.dns_address(node) for node in spec.nodes] == ["241.79.128.1", "241.79.128.2"]
    assert spec.load_balancers == "241.79.192.0/24"
    assert spec.fixtures == [CONTAINERD]
    spec.save(tmp_path / "cluster.json")
    assert ClusterSpec.load(tmp_path / "cluster.json") == spec
    with pytest.raises(ConfigError, match="--hosts loopback or --hosts links"):
        plan(replicas=1, nodes=1, port_base=21_000, runtime="cri", hosts="netns")


def test_what_a_killed_containerd_has_left_of_a_container_goes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after ``kill -9`` of containerd while it created pods, ``qd local down --destroy`` left a shim
    process of each."""
    commands: list[Sequence[str]] = []
    monkeypatch.setattr(Containerd, "_try", lambda _self, command, _text="": commands.append(command))
    bundle = tmp_path / "state" / "io.containerd.runtime.v2.task" / "k8s.io" / "half-made"
    bundle.mkdir(parents=True)
    (tmp_path / "shim.sock").touch()
    (bundle / "address").write_text(f"unix://{tmp_path}/shim.sock")
    with subprocess.Popen(["sleep", "600"], cwd=bundle) as shim:
        try:
            Containerd(tmp_path, network=1).remove_traces()
            assert shim.wait(60) == -signal.SIGKILL
        finally:
            shim.kill()
    assert not (tmp_path / "shim.sock").exists()
    assert [command[-1] for command in commands if command[0] == "runc"] == ["half-made"]


def test_the_containers_of_a_node_are_known_by_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: on nodes that run images, chaos could kill no pod, and never found the cluster steady."""
    monkeypatch.setattr(containerd, "_PROC", tmp_path / "proc")
    node = tmp_path / "node-1"

    def runs(name: str, pid: int, *mounted: Path, cgroup: str) -> None:
        bundle = tmp_path / "state" / "io.containerd.runtime.v2.task" / "k8s.io" / name
        bundle.mkdir(parents=True)
        (bundle / "init.pid").write_text(str(pid))
        mounts = [{"destination": "/proc"}, *({"source": str(path)} for path in mounted)]
        (bundle / "config.json").write_text(json.dumps({"mounts": mounts}))
        (tmp_path / "proc" / str(pid)).mkdir(parents=True)
        (tmp_path / "proc" / str(pid) / "cgroup").write_text(f"1:pids:/k8s.io/{cgroup}\n")

    def words(of: Path, uid: str, container: str) -> Path:
        return of / "pods" / uid / ".logs" / container / "0.message"

    runs("aa", 11, tmp_path / "volume", words(node, "u1", "main"), cgroup="aa")
    runs("bb", 12, words(node, "u1", "beside"), cgroup="bb")
    runs("of-another-node", 13, words(tmp_path / "node-2", "u2", "main"), cgroup="of-another-node")
    runs("sandbox", 14, cgroup="sandbox")
    runs("ended", 15, words(node, "u3", "main"), cgroup="who-has-its-number-now")
    (tmp_path / "state" / "io.containerd.runtime.v2.task" / "k8s.io" / "half-made").mkdir()
    assert Containerd(tmp_path, network=1).running(node) == {"u1": {"main": 11, "beside": 12}}


def test_the_pods_of_a_machine_that_dies_end_together(tmp_path: Path) -> None:
    """Regression: the last pod lived for seconds longer than the first."""
    ending, removed = threading.Barrier(3), []

    class Cri(RuntimeServiceServicer):
        def ListPodSandbox(self, request: Any, context: Any) -> cri.ListPodSandboxResponse:
            return cri.ListPodSandboxResponse(items=[cri.PodSandbox(id=name) for name in "abc"])

        def StopPodSandbox(self, request: Any, context: Any) -> cri.StopPodSandboxResponse:
            ending.wait(60)
            return cri.StopPodSandboxResponse()

        def RemovePodSandbox(self, request: Any, context: Any) -> cri.RemovePodSandboxResponse:
            removed.append(request.pod_sandbox_id)
            return cri.RemovePodSandboxResponse()

    made = Containerd(tmp_path, network=1)
    server = grpc.server(ThreadPoolExecutor(3))
    add_RuntimeServiceServicer_to_server(Cri(), server)
    server.add_insecure_port(made.address)
    server.start()
    try:
        assert made.remove_pods() == 3
    finally:
        ending.abort()
        server.stop(0).wait()
    assert sorted(removed) == ["a", "b", "c"]
