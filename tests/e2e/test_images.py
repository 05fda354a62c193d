"""A pod pulls its image from a private registry. The registry is Debian's ``docker-registry`` with TLS and a password.
``skopeo`` pushes the image."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from tests.conftest import not_run
from tests.e2e.images_support import PrivateRegistry
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(400),
    pytest.mark.needs("docker-registry", "docker-registry"),
    pytest.mark.needs("skopeo", "skopeo"),
]

PORT_BASE = 24_050


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrivateRegistry]:
    made = PrivateRegistry(tmp_path_factory.mktemp("registry"))
    yield made
    made.stop()


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("images"))
    try:
        made.ok("local", "up", "--replicas", "1", "--nodes", "2", "--port-base", str(PORT_BASE))
        yield made
    finally:
        made.clean_up()


def a_pod(name: str, image: str, node: str, secrets: Sequence[str] = ()) -> dict[str, Any]:
    container = {"name": "main", "image": image, "args": ["sleep", "1000"]}
    spec = {"nodeName": node, "containers": [container], "imagePullSecrets": [{"name": one} for one in secrets]}
    spec["terminationGracePeriodSeconds"] = 0  # as process 1, sleep ignores SIGTERM
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def test_an_image_from_a_private_registry_runs(qd: Qd, registry: PrivateRegistry) -> None:
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        return
    write_archive(qd.folder / "busybox.tar", busybox)
    registry.push(qd.folder / "busybox.tar", "team/web:1")
    settings = {"configs": {registry.address: {"tls": {"ca_file": str(registry.ca)}}}}
    (qd.root / "registries.yaml").write_text(json.dumps(settings))
    login = {"auths": {registry.address: {"auth": base64.b64encode(b"me:secret").decode()}}}
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "login"},
        "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": json.dumps(login)},
    }
    image = f"{registry.address}/team/web:1"
    objects = [secret, a_pod("denied", image, "node-2"), a_pod("web", image, "node-1", ["login"])]
    (qd.folder / "pods.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    qd.ok("apply", "-f", "pods.json")

    def status(name: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(qd.ok("get", "pod", name, "-o", "json").stdout).get("status", {})
        return found

    wait_until(lambda: status("web").get("phase") == "Running", PATIENCE_S)
    wait_until(lambda: f'Successfully pulled image "{image}" in ' in qd.ok("events").stdout, PATIENCE_S)
    wait_until(lambda: "authentication required" in json.dumps(status("denied")), PATIENCE_S)
    assert status("denied")["containerStatuses"][0]["state"]["waiting"]["reason"] in (
        "ErrImagePull",
        "ImagePullBackOff",
    )


def test_images_are_listed_pulled_and_removed_on_all_nodes(qd: Qd, registry: PrivateRegistry) -> None:
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        return
    write_archive(qd.folder / "busybox.tar", busybox)
    registry.push(qd.folder / "busybox.tar", "team/tool:1")
    config = {"tls": {"ca_file": str(registry.ca)}, "auth": {"username": "me", "password": "secret"}}
    (qd.root / "registries.yaml").write_text(json.dumps({"configs": {registry.address: config}}))
    image = f"{registry.address}/team/tool:1"
    nodes = ("node-1", "node-2")
    assert qd.ok("images", "pull", image).stdout == "".join(f"{image} pulled to {name}\n" for name in nodes)
    (row,) = [line.split() for line in qd.ok("images").stdout.splitlines() if image in line]
    assert (row[0], row[-1]) == (image, "node-1,node-2")
    assert qd.ok("images", "rm", image).stdout == "".join(f"{image} removed from {name}\n" for name in nodes)
    assert image not in qd.ok("images").stdout
    refused = qd.run("images", "rm", image)
    assert (refused.returncode, f"node-1: there is no image {image}" in refused.stderr) == (1, True)


def test_another_node_has_an_image_while_its_registry_is_down(qd: Qd, tmp_path: Path) -> None:
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        return
    write_archive(qd.folder / "busybox.tar", busybox)
    registry = PrivateRegistry(tmp_path)
    try:
        registry.push(qd.folder / "busybox.tar", "team/web:1")
        config = {"tls": {"ca_file": str(registry.ca)}, "auth": {"username": "me", "password": "secret"}}
        (qd.root / "registries.yaml").write_text(json.dumps({"configs": {registry.address: config}}))
        for name in ("node-1", "node-2"):
            pod = a_pod(f"on-{name}", f"{registry.address}/team/web:1", name)
            (qd.folder / "pod.json").write_text(json.dumps(pod))
            qd.ok("apply", "-f", "pod.json")
            wait_until(lambda name=name: "Running" in qd.ok("get", "pod", f"on-{name}").stdout, PATIENCE_S)
            registry.stop()
    finally:
        registry.stop()
    assert "event=pulled-from-peer" in (qd.root / "logs/node-2.log").read_text()
