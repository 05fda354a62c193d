"""With a real containerd, a pod gets a private image only with credentials that could pull it."""

from __future__ import annotations

from itertools import count

import pytest

from controlplane.base.clock import SystemClock
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.runtime.base import ImageError
from node.runtime.cri.client import CriClient
from node.runtime.cri.images import Images
from tests.integration.judging_containerd import judging_containerd
from tests.unit.node.images.node import configuration
from tests.unit.node.images.pull_cases import Scene
from tests.unit.node.images.registry import FakeRegistry, serving
from tests.unit.node.images.support import Made, layer, save

pytestmark = [pytest.mark.slow, pytest.mark.needs("containerd", "containerd")]

UIDS = count()


@pytest.fixture(scope="module")
def containerd():
    with judging_containerd() as judge:
        yield judge


async def starts(images, name, *secrets, policy="IfNotPresent", uid="", namespace="new"):
    sandbox = cri.PodSandboxConfig(metadata={"namespace": namespace})
    try:
        await images.ensure(uid or f"uid-{next(UIDS)}", name, policy, secrets, sandbox, lambda *_: None)
    except ImageError:
        return False
    return True


async def test_private_images_need_credentials_also_after_an_upgrade(containerd, tmp_path):
    layout, client = Layout(tmp_path), CriClient(f"unix://{containerd.socket}")
    layout.prepare()

    async def agent():
        images = Images(client, SystemClock(), layout)
        await images.load()
        await images.classify()
        return images

    async with serving(FakeRegistry()) as registry:
        private, public, imported = (f"{registry.address}/{name}:1" for name in ("app", "open", "imported"))
        scene = Scene(registry, registry, registry, tmp_path)
        scene.image(layer(file=b"public"))
        registry.manifests = {key.replace("app/", "open/"): one for key, one in registry.manifests.items()}
        pinned = f"{registry.address}/app@{scene.image(layer(file=b'private'))['digest']}"
        hosts = containerd.folder / "hosts" / registry.address / "hosts.toml"
        hosts.parent.mkdir(parents=True)
        hosts.write_text(f'server = "http://{registry.address}"\n[host]\n')
        containerd.ctr(
            "images", "import", "--no-unpack", str(save(tmp_path / "a.tar", imported, image=Made([layer()])))
        )
        secret, wrong = (configuration(registry.address, login) for login in ("team:made-up", "team:wrong"))
        images = await agent()
        assert await starts(images, public, secret)
        registry.login = "team:made-up"
        assert await starts(images, private, secret)
        image_id = (await images.ensure("a", private, "Never", [secret], cri.PodSandboxConfig(), print)).id
        for name in (private, pinned, image_id):
            for policy in ("Never", "IfNotPresent", "Always") if name != image_id else ("Never",):
                assert not await starts(images, name, policy=policy)
                assert not await starts(images, name, wrong, policy=policy)
        assert await starts(images, public, policy="Never")

        layout.image_permissions.unlink()  # as 0.9.0 has left the node
        for namespace, secrets in (("guest", []), ("team", [{"name": "pull"}])):
            spec = {"containers": [{"image": private}], "imagePullSecrets": secrets}
            layout.make_pod(namespace)
            pod = Pod(metadata={"uid": namespace, "namespace": namespace}, spec=spec)
            layout.pod_manifest(namespace).write_bytes(pod.SerializeToString())
        images = await agent()
        assert not await starts(images, private, namespace="guest")
    assert await starts(images, private, uid="guest", namespace="guest")
    assert await starts(images, private, secret, namespace="team")
    assert not await starts(images, private, namespace="guest")
    assert await starts(images, imported, policy="Never")
    await client.close()
