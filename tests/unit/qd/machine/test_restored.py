"""After ``qd server --restore``, a machine removes the lost nodes and orders the restores of their volumes."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client import UnavailableError
from controlplane.client.backup_objects import list_local_volumes
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.backups import NEXT_RESTORE, order_of
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.local.pki import Pki
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.qd.machine import restored
from controlplane.qd.machine.restored import VolumeRecovery, finish_recovery
from tests.unit.api.support import Cluster, pod


class RestoredMachine:
    """The nodes ``lost`` and ``kept``. Each has a volume and a pod without a controller, both named like the node."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        self.client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))
        self.messages: list[str] = []

    async def add_node(self, name: str) -> Node:
        volume = PersistentVolume(metadata={"name": name})
        volume.spec.capacity["storage"].string = "1Mi"
        volume.spec.accessModes.append("ReadWriteOnce")
        volume.spec.claimRef.namespace, volume.spec.claimRef.name = "default", name
        source = volume.spec.persistentVolumeSource.csi
        source.driver, source.volumeHandle, source.volumeAttributes["node"] = LOCAL_PROVISIONER, name, name
        await self.client.create(as_unstructured(volume, "v1"))
        user = pod(name, node=name)
        user.spec.volumes.add(name="data").volumeSource.persistentVolumeClaim.claimName = name
        await self.client.create(user)
        return await self.client.create(Node(metadata={"name": name}))

    async def finish(self) -> None:
        finishing = asyncio.create_task(finish_recovery(self.folder, "", self.messages.append, self.cluster.clock))
        while not finishing.done():
            await asyncio.sleep(0)
            self.cluster.clock.advance(0.01)
        await finishing

    async def nodes_of_pods(self) -> dict[str, str]:
        return {one.metadata.name: one.spec.nodeName for one in (await self.client.list(Pod)).items}

    async def orders(self) -> dict[str, list[str]]:
        return {
            one.metadata.name: [order.id for order in (order_of(one), order_of(one, NEXT_RESTORE)) if order]
            for one in await list_local_volumes(self.client)
        }


@pytest.fixture
async def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RestoredMachine:
    made = RestoredMachine(await Cluster().start(), tmp_path)
    Pki.create(tmp_path / "pki")
    monkeypatch.setattr(restored, "GrpcClient", lambda *_, **__: nullcontext(made.client))
    await made.add_node("kept")
    lost = await made.add_node("lost")
    VolumeRecovery(id="first", nodes={"lost": lost.metadata.uid}, backups={"lost": "lost-00000001"}).save(tmp_path)
    return made


async def test_only_the_lost_node_its_pods_and_its_volumes_are_changed(machine: RestoredMachine) -> None:
    kept = await machine.client.get(Pod, "kept", namespace="default")
    await machine.finish()
    assert await machine.cluster.names("nodes") == ["kept"]
    assert await machine.nodes_of_pods() == {"kept": "kept", "lost": ""}
    assert await machine.client.get(Pod, "kept", namespace="default") == kept
    assert await machine.orders() == {"kept": [], "lost": ["first"]}
    assert not (machine.folder / "restore.json").exists()


async def test_a_repeated_recovery_keeps_a_new_node_of_the_same_name_and_orders_no_second_restore(
    machine: RestoredMachine,
) -> None:
    plan = (machine.folder / "restore.json").read_bytes()
    await machine.finish()
    await machine.client.create(Node(metadata={"name": "lost"}))
    (machine.folder / "restore.json").write_bytes(plan)
    await machine.finish()
    assert await machine.cluster.names("nodes") == ["kept", "lost"]
    assert await machine.orders() == {"kept": [], "lost": ["first"]}


async def test_a_pod_without_a_controller_comes_back_after_a_failed_attempt(
    machine: RestoredMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the second attempt listed the pods again, so it never created a pod that the first had deleted."""
    create = machine.client.create

    async def fail_once(_obj: Any) -> None:
        monkeypatch.setattr(machine.client, "create", create)
        raise UnavailableError(Code.UNAVAILABLE, "no leader")

    monkeypatch.setattr(machine.client, "create", fail_once)
    await machine.finish()
    assert await machine.nodes_of_pods() == {"kept": "kept", "lost": ""}
    assert await machine.orders() == {"kept": [], "lost": ["first"]}
    assert len(machine.messages) == 1


async def test_a_damaged_plan_is_kept_and_removes_no_node(machine: RestoredMachine) -> None:
    (machine.folder / "restore.json").write_text("{")
    with pytest.raises(ConfigError, match="is damaged"):
        await machine.finish()
    assert await machine.cluster.names("nodes") == ["kept", "lost"]
    assert (machine.folder / "restore.json").exists()
