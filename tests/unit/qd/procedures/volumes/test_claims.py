"""A restore creates a missing claim together with its volume."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client import AlreadyExistsError, NotFoundError, UnavailableError
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.backups import VolumeBackup
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.qd.procedures.volumes import claims
from tests.unit.api.support import Cluster

BACKUP = VolumeBackup(capacity="1Mi", storage_class="local", reclaim_policy="Delete")


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster().start()


@pytest.fixture
def client(cluster: Cluster) -> InProcessClient:
    return InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))


async def create(client: Any, namespace: str = "default") -> str:
    restore = claims.ClaimRestore(BACKUP, claims.claim_for(BACKUP, namespace, "data"), None)
    return (await claims._create(client, restore)).metadata.name


async def test_a_refused_claim_leaves_no_volume_and_keeps_the_existing_one(
    cluster: Cluster, client: InProcessClient
) -> None:
    existing = await create(client)
    with pytest.raises(AlreadyExistsError):
        await create(client)
    with pytest.raises(NotFoundError):
        await create(client, "missing")
    volumes = (await client.list(claims.VOLUMES)).items
    assert [one.metadata.name for one in volumes if not one.metadata.HasField("deletionTimestamp")] == [existing]
    assert await cluster.names("persistentvolumeclaims") == ["data"]


async def test_a_claim_that_names_the_volume_of_another_namespace_is_not_restored_over_it(
    client: InProcessClient,
) -> None:
    claim = claims.claim_for(BACKUP, "kube-public", "data")
    claim.spec.volumeName = await create(client)
    await client.create(as_unstructured(claim, "v1"))
    with pytest.raises(ConfigError, match="exists without a volume"):
        await claims._plan(client, BACKUP, claim)


async def test_the_volume_stays_if_its_claim_may_have_been_created(
    client: InProcessClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_create = client.create

    async def lose_answer(obj: Any) -> Any:
        made = await real_create(obj)
        if obj.kind == "PersistentVolumeClaim":
            raise UnavailableError(Code.UNAVAILABLE, "no answer", unknown_outcome=True)
        return made

    monkeypatch.setattr(client, "create", lose_answer)
    with pytest.raises(UnavailableError):
        await create(client)
    (volume,) = (await client.list(claims.VOLUMES)).items
    assert not volume.metadata.HasField("deletionTimestamp")
