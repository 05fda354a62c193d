"""The pods of ``qd chaos app`` do not reach a server of the host, unless the user allows it."""

from __future__ import annotations

import json
import select
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.app.confinement import confine_machines
from chaos.cluster.machines import machines_on
from chaos.workload.application import container, manifest, replicated
from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.e2e.images_support import PrivateRegistry
from tests.e2e.support import QD, Qd
from tests.plain_user import as_plain_user

pytestmark = [pytest.mark.timeout(900), pytest.mark.hosts, pytest.mark.needs("busybox", "busybox-static")]


@pytest.fixture
def database() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.fixture
def image(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The name of busybox in a registry on the host's loopback."""
    registry, busybox = PrivateRegistry(tmp_path_factory.mktemp("registry")), find_busybox()
    try:
        assert busybox is not None
        write_archive(tmp_path / "busybox.tar", busybox)
        registry.push(tmp_path / "busybox.tar", "busybox:1")
        (tmp_path / "ca.pem").write_bytes(registry.ca.read_bytes())
        config = {"tls": {"ca_file": str(tmp_path / "ca.pem")}, "auth": {"username": "me", "password": "secret"}}
        (tmp_path / "registries.yaml").write_text(json.dumps({"configs": {registry.address: config}}))
        yield f"{registry.address}/busybox:1"
    finally:
        registry.stop()


def was_reached(server: socket.socket) -> bool:
    return bool(select.select([server], [], [], 0)[0])


def connect(server: socket.socket) -> str:
    return "busybox nc -w 2 {} {} -e true".format(*server.getsockname())


def hook(name: str, script: str, image: str = "host", **fields: Any) -> dict[str, Any]:
    pod = {"restartPolicy": "Never", "containers": [container("sh", "-c", script, image=image)], **fields}
    metadata = {"name": name, "annotations": {"helm.sh/hook": "pre-install,post-install"}}
    spec = {"backoffLimit": 0, "template": {"spec": pod}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


def run(folder: Path, user: str, hooks: list[Any], *options: str) -> subprocess.CompletedProcess[str]:
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
    server = container("sh", "-c", "exec python3 -m http.server -b $POD_IP 8080", readinessProbe=probe)
    web = manifest("Deployment", "web", replicated("web", 2, {"containers": [server]}), "default")
    qd, prefix = Qd(folder), [] if user == "root" else as_plain_user(folder, user)
    done = subprocess.run(
        [*prefix, str(QD), "chaos", "app", "-", "--only=kill", "--slack=10", *options],
        input=json.dumps({"apiVersion": "v1", "kind": "List", "items": [web, *hooks]}),
        env={**qd.environment, "QD_REGISTRIES": str(folder / "registries.yaml")},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert not qd.processes()
    assert "Traceback" not in done.stderr, done.stderr
    return done


def test_a_migration_hook_fails_and_the_error_names_the_option(tmp_path: Path, database: socket.socket) -> None:
    done = run(tmp_path, "single", [hook("migrate", connect(database))])
    assert not was_reached(database)
    assert done.returncode == 4, done.stderr
    assert "Connection refused" in done.stderr
    assert "--allow-egress" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("user", ["single", "root"])
def test_with_the_option_a_hook_reaches_the_host_in_each_stage(
    tmp_path: Path, database: socket.socket, user: str
) -> None:
    done = run(tmp_path, user, [hook("migrate", connect(database))], "--allow-egress", "--check=false")
    assert "--check fails" in done.stderr
    for _ in range(2):
        assert was_reached(database)
        database.accept()[0].close()


@pytest.mark.long
@pytest.mark.needs("docker-registry", "docker-registry")
@pytest.mark.needs("newuidmap", "uidmap")
@pytest.mark.needs("skopeo", "skopeo")
@pytest.mark.parametrize("user", ["subordinate", "single", "root"])
def test_pulled_images_run_confined_and_get_a_verdict(tmp_path: Path, image: str, user: str) -> None:
    with socket.create_server(("127.254.254.1", 0)) as database:  # 127.0.0.1 would be a pod's own address
        script = f"{connect(database)} 2>&1 | grep refused"
        owners = "" if user == "single" else " && touch /f && chown 7 /f && [ $(stat -c %u /f) = 7 ]"
        hooks = [hook("own", script + owners, image), hook("shared", script, image, hostNetwork=True)]
        done = run(tmp_path, user, hooks, "--no-machines", '--check=busybox wget -qO- "$QD_URL"')
        assert not was_reached(database)
    assert "verdict: PASS" in done.stdout, done.stdout + done.stderr


def test_machines_reach_no_server_of_the_host(tmp_path: Path) -> None:
    with machines_on(tmp_path, ["m1"], network=437) as machines:
        address = machines.hosts.address(OUTSIDE)
        with socket.create_server((address, 0)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.bind((address, 0))
            script = f"echo >/dev/udp/{address}/{udp.getsockname()[1]}; {connect(tcp)}"
            machines.run("m1", "bash", "-c", script)
            tcp.accept()[0].close()
            udp.recv(1)
            confine_machines(machines)
            machines.pull_plug("m1")
            machines.plug_in("m1")
            machines.ask("m1", "bash", "-c", script)
            assert (was_reached(tcp), was_reached(udp)) == (False, False)
        with pytest.raises(ConnectionRefusedError):  # answers still pass
            socket.create_connection((machines.hosts.address("m1"), 80), 30)
