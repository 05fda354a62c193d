"""The service account that a new pod gets, and the volume with its token."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.kube.errors import ApiError, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, pod

PLACE = "/var/run/secrets/kubernetes.io/serviceaccount"


def account(name: str, **fields: object) -> api_pb2.Unstructured:
    head = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": "default"}}
    made: api_pb2.Unstructured = decode({**head, **fields}, ServedKinds().of_manifest).message
    return made


async def cluster_with(name: str, **fields: object) -> Cluster:
    """A cluster with this service account."""
    cluster = await Cluster().start()
    await cluster.create(account(name, **fields))
    return cluster


def places(made: Pod) -> list[list[str]]:
    return [[mount.mountPath for mount in container.volumeMounts] for container in made.spec.containers]


async def test_every_container_gets_the_token_of_the_service_account() -> None:
    cluster = await Cluster().start()
    wanted = pod("a")
    wanted.spec.volumes.add(name="own")
    wanted.spec.containers.add(name="second", image="host").volumeMounts.add(name="own", mountPath=PLACE)
    made = await cluster.create(wanted)
    assert made.spec.serviceAccountName == made.spec.serviceAccount == "default"
    assert places(made) == [[PLACE], [PLACE]]
    assert made.spec.containers[1].volumeMounts[0].name == "own", "who has something there keeps it"
    volume = made.spec.volumes[1]
    assert volume.name.startswith("kube-api-access-")
    token, authority, namespace = volume.volumeSource.projected.sources
    assert (token.serviceAccountToken.path, token.serviceAccountToken.expirationSeconds) == ("token", 3607)
    assert authority.configMap.localObjectReference.name == "kube-root-ca.crt"
    assert namespace.downwardAPI.items[0].path == "namespace"


@pytest.mark.parametrize(
    ("account", "own", "mounted"), [(None, None, True), (False, None, False), (False, True, True), (True, False, False)]
)
async def test_the_account_or_the_pod_may_disable_the_token_mount(
    account: bool | None, own: bool | None, mounted: bool
) -> None:
    cluster = await cluster_with("robot", **({} if account is None else {"automountServiceAccountToken": account}))
    wanted = pod("a")
    wanted.spec.serviceAccountName = "robot"
    if own is not None:
        wanted.spec.automountServiceAccountToken = own
    assert places(await cluster.create(wanted)) == [[PLACE] if mounted else []]


async def test_a_pod_does_not_start_before_its_account_exists() -> None:
    """Regression: pods of a Deployment that was created before its service account ran without a token for good."""
    cluster = await Cluster().start()
    wanted = pod("a")
    wanted.spec.serviceAccountName = "robot"
    text = 'pods "a" is forbidden: error looking up service account default/robot: serviceaccount "robot" not found'
    with pytest.raises(ApiError, match=text):
        await cluster.create(wanted)
    wanted.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", name="r", uid="u", controller=True)
    with pytest.raises(ApiError, match=text):
        await cluster.create(wanted)


async def others_run() -> None:
    for _ in range(100):
        await asyncio.sleep(0)


async def test_a_pod_waits_a_moment_for_the_account_of_a_new_namespace() -> None:
    cluster = await Cluster().start()
    await cluster.delete("serviceaccounts", "default")
    creating = asyncio.create_task(cluster.create(pod("a")))
    await others_run()
    assert not creating.done()
    await cluster.create(account("default"))
    cluster.clock.advance(0.1)
    assert places(await creating) == [[PLACE]]

    await cluster.delete("serviceaccounts", "default")
    creating = asyncio.create_task(cluster.create(pod("b")))
    await others_run()
    assert not creating.done()
    cluster.clock.advance(3)
    with pytest.raises(ApiError, match='serviceaccount "default" not found'):
        await creating
    with pytest.raises(NotFoundError, match='namespaces "nowhere" not found'):
        await cluster.create(pod("a", namespace="nowhere"))


async def test_a_pod_without_pull_secrets_gets_those_of_its_account() -> None:
    cluster = await cluster_with("robot", imagePullSecrets=[{"name": "registry"}])
    wanted = pod("a")
    wanted.spec.serviceAccountName = "robot"
    assert [one.name for one in (await cluster.create(wanted)).spec.imagePullSecrets] == ["registry"]
    wanted = pod("b")
    wanted.spec.serviceAccountName = "robot"
    wanted.spec.imagePullSecrets.add(name="own")
    assert [one.name for one in (await cluster.create(wanted)).spec.imagePullSecrets] == ["own"]


async def test_a_manifest_can_be_applied_again_without_the_fields_that_admission_added() -> None:
    cluster = await Cluster().start()
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a"},
        "spec": {
            "containers": [{"name": "main", "image": "host", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
            "volumes": [{"name": "v", "emptyDir": {}}],
        },
    }
    await cluster.apply(manifest)
    made = await cluster.get("pods", "a")
    assert (await cluster.apply(manifest)).outcome == api_pb2.ApplyResponse.UNCHANGED
    plain = pod("a")
    plain.spec.CopyFrom(made.spec)
    plain.spec.ClearField("serviceAccountName")  # its older name, serviceAccount, remains
    assert (await cluster.update(plain)).spec == made.spec
