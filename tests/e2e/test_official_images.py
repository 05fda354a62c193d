"""Images like the official ones run unchanged for a user without privileges, with and without subordinate IDs.

A registry on loopback is the mirror of Docker Hub. All pods of a cluster start at the same time.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest

from controlplane.base.host.low_ports import OFFSET
from controlplane.qd.local_cluster.containerd_image import find_busybox
from tests.conftest import not_run
from tests.e2e.images_support import PrivateRegistry
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.official_images import official_images
from tests.e2e.support import PATIENCE_S, QD, Qd, wait_until
from tests.plain_user import FIRST_SUBORDINATE_ID, UID, as_plain_user

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.needs("apt-get", "apt"),
    pytest.mark.needs("docker-registry", "docker-registry"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("newuidmap", "uidmap"),
    pytest.mark.needs("skopeo", "skopeo"),
]

PORT_BASE = 25_100
PODS = """---
{apiVersion: v1, kind: Secret, metadata: {name: db}, stringData: {password: secret}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {clusterIP: None, selector: {app: db}}}
---
apiVersion: v1
kind: Pod
metadata: {name: postgres, labels: {app: db}}
spec:
  containers:
    - name: main
      image: postgres
      env: [{name: POSTGRES_PASSWORD_FILE, value: /secret/password}, {name: PGDATA, value: /volume/data}]
      volumeMounts: [{name: data, mountPath: /volume}, {name: secret, mountPath: /secret}]
      readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
  volumes: [{name: data, persistentVolumeClaim: {claimName: db}}, {name: secret, secret: {secretName: db}}]
---
apiVersion: v1
kind: Pod
metadata: {name: redis}
spec:
  containers:
    - name: main
      image: redis
      volumeMounts: [{name: data, mountPath: /data}]
      readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
  volumes: [{name: data, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: static}
spec:
  containers:
    - {name: main, image: static, readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 60}}
---
apiVersion: v1
kind: Pod
metadata: {name: python}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: python, args: [sleep, infinity]}]
---
apiVersion: v1
kind: Pod
metadata: {name: daemon}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: python
      args:
        - python3
        - -uc
        - |
          import os, signal
          if os.fork() == 0:
              os.setsid()
              os.setuid(998)
              os.write(1, os.readlink("/proc/self/ns/pid").encode())
          signal.pause()
"""
#: A client for the image ``python``. It prints the page of a host.
GET = """
import socket, sys
with socket.create_connection((sys.argv[1], 80)) as connection:
    connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
    print(connection.makefile().read().split()[-1])
"""


class Cluster:
    """A cluster of one node. ``ids`` is ``subordinate`` or ``single``; see ``plain_user``."""

    def __init__(self, folder: Path, ids: str) -> None:
        self.ids = ids
        self.qd = Qd(folder)
        self.kubectl = Kubectl(self.qd)

    def local(self, *argv: str) -> None:
        """Run ``qd local`` as the cluster's user."""
        environment = {**self.qd.environment, "QD_REGISTRIES": str(self.qd.folder / "registries.yaml")}
        command = [*as_plain_user(self.qd.folder, self.ids), str(QD), "local", *argv]
        done = subprocess.run(command, cwd=self.qd.folder, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def ready(self, kind: str, name: str) -> Any:
        """Wait until a pod or Deployment is ready, and return it."""
        selector, condition = f"{kind}/{name}", "available" if kind == "deployment" else "ready"
        for _ in range(4):  # pods have a low priority, and the machine may be busy
            done = self.kubectl.run("wait", f"--for=condition={condition}", selector, "--timeout=60s", "-o", "json")
            if done.returncode == 0:
                return json.loads(done.stdout)
        pytest.fail(self.kubectl("get", "events") + self.kubectl.run("logs", selector).stdout)

    def page(self, ip: str) -> str:
        """Return the page at port 80 of a pod, as a program of the host gets it. Empty if the pod does not answer."""
        is_allowed = int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) <= 80
        url = f"http://{ip}:{80 if is_allowed else 80 + OFFSET}/"
        try:
            with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE_S) as answer:
                return str(answer.read().decode().strip())
        except OSError:
            return ""

    def on_host(self, uid: int) -> int:
        """Return the ID that the host sees for a user of a container."""
        return FIRST_SUBORDINATE_ID + uid - 1 if self.ids == "subordinate" else UID


@pytest.fixture(scope="module")
def hub(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[PrivateRegistry]:
    busybox = find_busybox()
    if busybox is None or os.geteuid() != 0:
        not_run("needs root, to act as other users, and a static busybox (package busybox-static)")
    assert busybox is not None
    assert pytestconfig.cache is not None
    folder = tmp_path_factory.mktemp("hub")
    registry = PrivateRegistry(folder)
    try:
        for name, image in official_images(pytestconfig.cache.mkdir("official-images"), busybox).items():
            registry.push_image(image, f"library/{name}:latest")
        yield registry
    finally:
        registry.stop()
        shutil.rmtree(folder)


@pytest.fixture(scope="module", params=["subordinate", "single"])
def cluster(
    hub: PrivateRegistry, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp(request.param)
    made = Cluster(folder, request.param)
    (folder / "ca.pem").write_bytes(hub.ca.read_bytes())
    config = {"tls": {"ca_file": str(folder / "ca.pem")}, "auth": {"username": "me", "password": "secret"}}
    mirror = {"endpoint": [f"https://{hub.address}"], "fallback": False}
    (folder / "registries.yaml").write_text(json.dumps({"mirrors": {"*": mirror}, "configs": {hub.address: config}}))
    (folder / "pods.yaml").write_text(PODS)
    try:
        made.local("up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE), "--timeout", "120")
        made.kubectl("create", "deployment", "web", "--image=nginx", "--replicas=2")
        made.kubectl("apply", "-f", str(folder / "pods.yaml"))
        yield made
        made.local("down", "--destroy", "--yes")
        assert not made.qd.root.exists(), "the user can remove the files of all users of containers"
    finally:
        made.qd.clean_up()


def test_two_replicas_of_nginx_serve_port_80(cluster: Cluster) -> None:
    cluster.ready("deployment", "web")  # with two replicas, both must be ready
    pods = json.loads(cluster.kubectl("get", "pods", "-l", "app=web", "-o", "json"))["items"]
    names = {pod["status"]["podIP"]: pod["metadata"]["name"] for pod in pods}
    assert len(names) == 2
    wait_until(lambda: {ip: cluster.page(ip) for ip in names} == names, PATIENCE_S)
    cluster.ready("pod", "python")
    client = ("exec", "python", "--", "python3", "-c", GET)
    wait_until(lambda: cluster.kubectl.run(*client, "web").stdout.strip() in names.values(), PATIENCE_S)
    ip, name = names.popitem()
    assert cluster.kubectl(*client, ip) == name
    assert cluster.kubectl("get", "--raw", f"/api/v1/namespaces/default/pods/{name}:80/proxy/") == name


def test_a_program_without_a_shell_serves_port_80_as_the_user_of_its_image(cluster: Cluster) -> None:
    assert cluster.page(cluster.ready("pod", "static")["status"]["podIP"]) == "static"


def test_redis_leaves_root_and_writes_to_its_volume(cluster: Cluster) -> None:
    uid = cluster.ready("pod", "redis")["metadata"]["uid"]
    assert cluster.kubectl("exec", "redis", "--", "redis-cli", "save") == "OK"
    (saved,) = cluster.qd.root.glob(f"nodes/*/pods/{uid}/.volumes/data/dump.rdb")
    assert saved.stat().st_uid == cluster.on_host(998)
    if cluster.ids == "single":
        wait_until(lambda: "so it starts as the user redis" in cluster.kubectl("get", "events"), PATIENCE_S)


@pytest.mark.long
def test_postgres_keeps_its_data_in_a_claim_that_can_be_deleted(cluster: Cluster) -> None:
    cluster.ready("pod", "postgres")
    ask = 'PGPASSWORD=secret /usr/lib/postgresql/*/bin/psql -h db -U postgres -Atc "select 6 * 7"'
    wait_until(lambda: cluster.kubectl.run("exec", "postgres", "--", "sh", "-c", ask).stdout == "42\n", PATIENCE_S)
    (data,) = cluster.qd.root.glob("nodes/*/volumes/*/data")
    assert data.stat().st_uid == cluster.on_host(999)
    cluster.kubectl("delete", "pod/postgres", "pvc/db")
    wait_until(lambda: not any(data.parents[1].iterdir()), PATIENCE_S)


@pytest.mark.long
def test_a_daemon_of_another_user_ends_with_its_container(cluster: Cluster) -> None:
    cluster.ready("pod", "daemon")
    wait_until(lambda: cluster.kubectl("logs", "daemon") != "", PATIENCE_S)
    namespace, members = cluster.kubectl("logs", "daemon"), []
    for process in psutil.process_iter():
        with suppress(OSError):  # the process has ended
            members += [process] if os.readlink(f"/proc/{process.pid}/ns/pid") == namespace else []
    (daemon,) = (one for one in members if one.parent() in members)
    assert daemon.uids().real == cluster.on_host(998)
    cluster.kubectl("delete", "pod", "daemon")
    wait_until(lambda: not daemon.is_running() or daemon.status() == psutil.STATUS_ZOMBIE, PATIENCE_S)
