"""A pod runs a private image, and a node copies one, only with credentials that could pull it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.images.credentials import credentials_for
from node.images.permissions import fingerprints, proof_of
from node.runtime.base import ImageError
from tests.unit.node.images.node import Neighbour, Node, SkippingClock, configuration
from tests.unit.node.images.registry import FakeRegistry, refusal, serving
from tests.unit.node.images.support import Made, digest, layer
from tests.waiting import eventually

LOGIN = "team:made-up"
PRIVATE = Made([layer(file=b"private")])
UIDS = count()


class PausingClock(SkippingClock):
    """Skips only the short pauses of a pull."""

    async def sleep(self, seconds: float) -> None:
        await (super().sleep(seconds) if seconds < 60 else asyncio.Event().wait())


class Site:
    """A registry with the private image ``name``, and two nodes. The second one copies from the first."""

    def __init__(self, registry: FakeRegistry, folder: Path) -> None:
        self.registry = registry
        self.name = f"{registry.address}/app:1"
        self.pinned = f"{registry.address}/app@{registry.push('app:1', PRIVATE)}"
        self.secret = configuration(registry.address, LOGIN)
        self.wrong = configuration(registry.address, "team:wrong")
        for name in ("one", "two"):
            (folder / name).mkdir()
        self.node = Node(folder / "one")
        self.other = Node(folder / "two", Neighbour(self.node.store))
        for node in (self.node, self.other):
            node.configure({})

    def stop_registry(self) -> None:
        self.registry.answer = lambda _: refusal(503, "UNAVAILABLE", "down")

    async def upgrade(self, *pods: Pod) -> None:
        """Restart the first agent on the files that 0.9.0 would have left."""
        (self.node.folder / "pulled" / "permissions.json").unlink()
        self.node.saved_pods = list(pods)
        self.node.clock = PausingClock()
        self.node.store = await self.node.restarted()

    def pod(self, namespace: str, *secrets: str) -> Pod:
        spec = {"containers": [{"image": self.name}], "imagePullSecrets": [{"name": one} for one in secrets]}
        return Pod(metadata={"uid": f"uid-{next(UIDS)}", "namespace": namespace}, spec=spec)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    async with serving(FakeRegistry(login=LOGIN)) as registry:
        made = Site(registry, tmp_path)
        for node in (made.node, made.other):
            await node.store.start()
        yield made
        for node in (made.node, made.other):
            await node.store.close()


async def starts(node: Node, name: str, *secrets: bytes, policy: str = "IfNotPresent", pod: Pod | None = None) -> bool:
    """Whether a pod gets an image. By default, the pod is new."""
    node.pod = pod or Pod(metadata={"uid": f"uid-{next(UIDS)}", "namespace": "new"})
    try:
        await node.ensure(name, policy, *secrets)
    except ImageError:
        return False
    return True


@pytest.mark.parametrize("policy", ["IfNotPresent", "Always", "Never"])
async def test_a_stored_image_needs_credentials_by_tag_and_by_digest(site: Site, policy: str) -> None:
    for name in (site.name, site.pinned):
        assert await starts(site.node, name, site.secret, policy="Always")
        assert not await starts(site.node, name, policy=policy)
        assert not await starts(site.node, name, site.wrong, policy=policy)
        assert await starts(site.node, name, site.wrong, site.secret, policy=policy)


async def test_the_same_credentials_need_no_registry_even_after_a_restart(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    site.node.store = await site.node.restarted()
    site.stop_registry()
    assert await starts(site.node, site.name, site.secret)
    assert await starts(site.node, site.name, site.wrong, pod=site.node.pod), "a pod's Secret may change"
    assert not await starts(site.node, site.name)
    assert "made-up" not in (site.node.folder / "pulled" / "permissions.json").read_text()


async def test_a_public_image_that_was_pulled_with_credentials_is_for_all(site: Site) -> None:
    site.registry.login = ""
    assert await starts(site.node, site.name, site.secret)
    site.stop_registry()
    assert await starts(site.node, site.name)
    assert await starts(site.other, site.name)


async def test_the_credentials_of_a_node_are_for_all_its_pods_but_not_for_other_nodes(site: Site) -> None:
    login = {site.registry.address: {"auth": {"username": "team", "password": "made-up"}}}
    site.node.configure({}, login)
    assert await starts(site.node, site.name)
    site.stop_registry()
    assert await starts(site.node, site.name, policy="Never")
    assert not await starts(site.other, site.name)
    site.other.configure({}, login)
    assert await starts(site.other, site.name)


async def test_a_node_copies_a_private_image_only_for_a_pod_with_credentials(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    site.stop_registry()
    assert not await starts(site.other, site.name)
    assert not await starts(site.other, site.name, site.wrong)
    assert await starts(site.other, site.name, site.secret)
    assert not await starts(site.other, site.name), "the copy is private too"


async def test_a_blob_is_not_given_for_the_proof_of_another_node_or_the_name_of_another_image(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    site.registry.login = ""
    site.registry.push("open:1")
    public = f"{site.registry.address}/open:1"
    assert await starts(site.node, public)
    (mark,) = await fingerprints(f"{site.registry.address}/app", credentials_for(site.name, [site.secret]))
    proven, blob = f"{site.name}?proof={proof_of(mark, 'n1')}", digest(PRIVATE.layers[0])
    assert [data async for data in site.node.store.read(proven, blob, 0, "n1")] == [PRIVATE.layers[0]]
    for name in (proven, site.name, public):
        with pytest.raises(LookupError):
            await anext(site.node.store.read(name, blob, 0, "n3"))


async def test_a_manifest_of_another_registry_does_not_unlock_stored_layers(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    async with serving(FakeRegistry()) as other:
        other.push("copy:1", PRIVATE)
        other.blobs.clear()
        assert not await starts(site.node, f"{other.address}/copy:1")


async def test_pods_of_an_earlier_release_keep_their_image_but_new_ones_need_credentials(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    await site.upgrade(running := site.pod("guest"))
    assert not await starts(site.node, site.name, pod=site.pod("guest"))
    assert await starts(site.node, site.name, site.secret)
    site.node.store = await site.node.restarted()
    site.stop_registry()
    assert await starts(site.node, site.name, pod=running)
    assert not await starts(site.node, site.name, pod=site.pod("guest"))
    assert not await starts(site.node, site.name, site.wrong, pod=site.pod("guest", "pull"))


async def test_without_a_registry_an_earlier_image_is_only_for_the_namespaces_that_used_it(site: Site) -> None:
    assert await starts(site.node, site.name, site.secret)
    site.stop_registry()
    await site.upgrade(site.pod("team", "pull"))
    assert await starts(site.node, site.name, site.secret, pod=site.pod("team", "pull"))
    assert not await starts(site.node, site.name)


async def test_an_agent_finds_out_which_images_of_an_earlier_release_are_public(site: Site) -> None:
    site.registry.login = ""
    assert await starts(site.node, site.name)
    await site.upgrade()
    await eventually(lambda: "public" in (site.node.folder / "pulled" / "permissions.json").read_text())
    site.stop_registry()
    assert await starts(site.node, site.name)
