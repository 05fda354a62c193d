"""Workloads that an earlier release stored keep getting their pods, although today's rules refuse them."""

import pytest

from controlplane.api.codec import read_inner
from controlplane.api.registry import built_in
from controlplane.api.request import AuthenticatedCaller
from controlplane.api.stored import storage
from controlplane.kube.errors import ApiError, InvalidError
from controlplane.kube.users import UserInfo
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from tests.unit.api.support import Cluster, pod

INVALID = {"hostAliases": [{"ip": "db", "hostnames": ["db"]}]}
#: A template with these fields is valid, but admission refuses its pods.
NOT_ADMITTED = {"priority": 5, "overhead": {"cpu": "1"}}


async def store_directly(cluster, kind_name, pod_fields, **spec):
    """Store a workload without any check, as a release with fewer rules did."""
    template = {
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "main", "image": "web"}], **pod_fields},
    }
    manifest = {
        "apiVersion": "apps/v1",
        "kind": kind_name,
        "metadata": {"name": "web", "namespace": "default", "uid": "web-uid"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template, **spec},
    }
    kind = built_in("apps/v1", kind_name)
    kind.default(obj := read_inner(kind, manifest))
    await cluster.put_raw(storage.storage_key(kind, "default", "web"), storage.encode(kind, obj)[0])
    return obj


def own(obj, owner, kind):
    meta = owner.metadata
    obj.metadata.ownerReferences.add(apiVersion="apps/v1", kind=kind, name=meta.name, uid=meta.uid, controller=True)
    return obj


def replica_set_of(deployment):
    made = ReplicaSet()
    made.metadata.name, made.metadata.namespace = "web-1", "default"
    made.spec.selector.CopyFrom(deployment.spec.selector)
    made.spec.template.CopyFrom(deployment.spec.template)
    return own(made, deployment, "Deployment")


def pod_of(replica_set):
    made = pod("web-1-a")
    made.spec.CopyFrom(replica_set.spec.template.spec)
    return own(made, replica_set, "ReplicaSet")


async def upgraded(pod_fields):
    cluster = Cluster()
    deployment = await store_directly(cluster, "Deployment", pod_fields)
    return await cluster.start(), deployment


@pytest.mark.parametrize("pod_fields", [INVALID, NOT_ADMITTED, {"priorityClassName": "missing"}])
async def test_controllers_create_the_replica_set_and_the_pods_of_an_old_deployment(pod_fields):
    cluster, deployment = await upgraded(pod_fields)
    await cluster.create(pod_of(await cluster.create(replica_set_of(deployment))))
    assert await cluster.names("pods") == ["web-1-a"]


async def test_an_old_deployment_can_be_scaled_changed_and_deleted():
    cluster, _ = await upgraded(INVALID)
    assert (await cluster.patch("deployments", "web", {"spec": {"replicas": 5}})).spec.replicas == 5
    with pytest.raises(InvalidError) as caught:
        await cluster.patch("deployments", "web", {"spec": {"template": {"spec": {"hostname": "Not valid"}}}})
    assert [cause.field for cause in caught.value.causes] == ["spec.template.spec.hostname"]
    await cluster.delete("deployments", "web")
    assert not await cluster.names("deployments")


async def test_a_client_gains_nothing_by_naming_an_old_owner():
    cluster, deployment = await upgraded(INVALID)
    replica_set = await cluster.create(replica_set_of(deployment))
    cluster.api = cluster.api.acting_as(AuthenticatedCaller(UserInfo("ann"), limited=False, record="ann"))
    with pytest.raises(InvalidError, match="hostAliases"):
        await cluster.create(pod_of(replica_set))


async def test_a_new_replica_set_gains_nothing_by_naming_an_old_owner_that_is_not_a_deployment():
    cluster = Cluster()
    other = await store_directly(cluster, "ReplicaSet", NOT_ADMITTED)
    await cluster.start()
    replica_set = replica_set_of(other)
    replica_set.metadata.ownerReferences[0].kind = "ReplicaSet"
    replica_set = await cluster.create(replica_set)
    with pytest.raises(ApiError, match="the integer value of priority"):
        await cluster.create(pod_of(replica_set))


async def test_the_pods_of_an_old_deployment_may_not_contradict_their_priority_class():
    cluster, deployment = await upgraded({"priorityClassName": "system-node-critical", "priority": 5})
    replica_set = await cluster.create(replica_set_of(deployment))
    with pytest.raises(ApiError, match="the integer value of priority"):
        await cluster.create(pod_of(replica_set))


async def test_an_owner_with_the_same_name_and_another_uid_does_not_count():
    cluster, deployment = await upgraded(INVALID)
    deployment.metadata.uid = "another"
    with pytest.raises(InvalidError, match="hostAliases"):
        await cluster.create(replica_set_of(deployment))


async def test_the_pods_of_a_new_deployment_follow_todays_rules():
    cluster = await Cluster().start()
    replica_set = await cluster.create(replica_set_of(await store_directly(cluster, "Deployment", NOT_ADMITTED)))
    with pytest.raises(ApiError, match="the integer value of priority"):
        await cluster.create(pod_of(replica_set))


async def test_an_invalid_deployment_that_an_old_replica_stored_during_the_upgrade_gets_pods():
    cluster = await Cluster().start()
    replica_set = await cluster.create(replica_set_of(await store_directly(cluster, "Deployment", INVALID)))
    await cluster.create(pod_of(replica_set))
    assert await cluster.names("pods") == ["web-1-a"]


async def test_an_old_stateful_set_gets_its_claims():
    cluster = Cluster()
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "0"}}}
    await store_directly(
        cluster, "StatefulSet", {}, volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": claim}]
    )
    await cluster.start()
    manifest = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": claim}
    await cluster.apply({**manifest, "metadata": {"name": "data-web-0"}})
    with pytest.raises(InvalidError, match="storage"):
        await cluster.apply({**manifest, "metadata": {"name": "data-other-0"}})
