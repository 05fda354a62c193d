"""ResourceQuotas: their API, and the usage in their status."""

from tests.conformance.objects import Space, names, service, workload
from tests.conformance.pods import named
from tests.conformance.support import BUSYBOX, pod

QUOTAS = "resourcequotas"
SIZE = {"cpu": "1", "memory": "500Mi"}
LARGER = {"cpu": "2", "memory": "1Gi"}


def create_quota(at, hard, name="quota", **spec):
    """Create a quota, and wait for its status."""
    at.create(QUOTAS, {"metadata": {"name": name, "labels": {"of": at.ns}}, "spec": {"hard": hard, **spec}})
    at.api.wait(lambda: at.get(QUOTAS, name)["status"]["hard"] == hard, 30, "the status of the quota")


def used(at, amounts, name="quota"):
    """Wait until the quota's status has this usage."""

    def reported():
        found = at.get(QUOTAS, name)["status"]["used"]
        assert amounts.items() <= found.items(), found
        return True

    at.api.wait(reported, 30, f"usage {amounts} in {name}")


def sized_pod(name, requests=None, limits=None, **spec):
    resources = {"requests": requests or {}, "limits": limits or {}}
    return pod(
        name, image=BUSYBOX, container={"resources": resources}, nodeSelector={"conf.example/node": "none"}, **spec
    )


def test_status_is_calculated(at):
    """[sig-api-machinery] ResourceQuota should create a ResourceQuota and ensure its status is promptly calculated."""
    create_quota(at, {"resourcequotas": "1", "pods": "5", "requests.storage": "10Gi", **SIZE})
    used(at, {"resourcequotas": "1", "pods": "0", "requests.storage": "0", "cpu": "0", "memory": "0"})


LIFE = "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a"


@named(
    "plural, resource, body",
    {
        f"{LIFE} configMap.": ("configmaps", "configmaps", {"metadata": {"name": "app"}}),
        f"{LIFE} secret.": ("secrets", "secrets", {"metadata": {"name": "app"}}),
        f"{LIFE} replica set.": ("replicasets", "count/replicasets.apps", workload("ReplicaSet", replicas=0)),
        f"{LIFE} replication controller.": (
            "replicationcontrollers",
            "replicationcontrollers",
            workload("ReplicationController", replicas=0),
        ),
    },
)
def test_objects_are_counted(at, plural, resource, body):
    """An object counts from its creation to its deletion."""
    at.api.wait(lambda: at.get("configmaps", "kube-root-ca.crt"), 30, "the ConfigMap of every namespace")
    before = len(at.list(plural))
    create_quota(at, {resource: str(before + 1)})
    used(at, {resource: str(before)})
    at.create(plural, body)
    used(at, {resource: str(before + 1)})
    assert at.api.request("POST", at.path(plural), body | {"metadata": {"name": "more"}})[0] == 403
    at.delete(plural, "app")
    used(at, {resource: str(before)})


def test_services_are_counted(at):
    """[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a service."""
    create_quota(at, {"services": "10", "services.nodeports": "1", "services.loadbalancers": "1"})
    at.create("services", service("inner"))
    at.create("services", service("outer", type="NodePort"))
    used(at, {"services": "2", "services.nodeports": "1", "services.loadbalancers": "0"})
    assert at.api.request("POST", at.path("services"), service("balanced", type="LoadBalancer"))[0] == 403
    assert (
        at.api.request(
            "PATCH",
            at.path("services", "inner"),
            {"spec": {"type": "NodePort"}},
            content="application/merge-patch+json",
        )[0]
        == 403
    )
    at.delete("services")
    used(at, {"services": "0", "services.nodeports": "0"})


def test_pods_are_counted(at):
    """[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a pod."""
    device, requests = {"example.com/dongle": "2"}, {"cpu": "500m", "memory": "252Mi", "ephemeral-storage": "30Gi"}
    hard = {"pods": "5", "ephemeral-storage": "50Gi", "requests.example.com/dongle": "3", **SIZE}
    usage = {"pods": "1", "requests.example.com/dongle": "2", **requests}
    create_quota(at, hard)
    at.create("pods", sized_pod("one", requests | device, device))
    used(at, usage)
    status, answer = at.api.request("POST", at.path("pods"), sized_pod("two", {"cpu": "600m", "memory": "100Mi"}))
    assert status == 403, answer
    assert "exceeded quota" in answer["message"]
    smaller = {"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]}}
    assert (
        at.api.request("PATCH", at.path("pods", "one"), smaller, content="application/strategic-merge-patch+json")[0]
        == 422
    )
    used(at, usage)
    at.delete("pods", "one")
    used(at, dict.fromkeys(hard, "0"))


def counted_by_one(at, body, usage, counting, other):
    """The pod counts in the quota of one scope, and not in the other."""
    nothing = dict.fromkeys(usage, "0")
    at.create("pods", body)
    used(at, usage, counting)
    used(at, nothing, other)
    at.delete("pods", body["metadata"]["name"])
    used(at, nothing, counting)


def test_best_effort_scopes(at):
    """[sig-api-machinery] ResourceQuota should verify ResourceQuota with best effort scope."""
    create_quota(at, {"pods": "5"}, "with", scopes=["BestEffort"])
    create_quota(at, {"pods": "5"}, "without", scopes=["NotBestEffort"])
    counted_by_one(at, sized_pod("one"), {"pods": "1"}, "with", "without")
    counted_by_one(at, sized_pod("two", SIZE, LARGER), {"pods": "1"}, "without", "with")


def test_terminating_scopes(at):
    """[sig-api-machinery] ResourceQuota should verify ResourceQuota with terminating scopes."""
    usage = {"pods": "1", "requests.cpu": "1", "requests.memory": "500Mi", "limits.cpu": "2", "limits.memory": "1Gi"}
    create_quota(at, usage, "with", scopes=["Terminating"])
    create_quota(at, usage, "without", scopes=["NotTerminating"])
    counted_by_one(at, sized_pod("one", SIZE, LARGER), usage, "without", "with")
    counted_by_one(at, sized_pod("two", SIZE, LARGER, activeDeadlineSeconds=3600), usage, "with", "without")


def test_update_and_delete(at):
    """[sig-api-machinery] ResourceQuota should be able to update and delete ResourceQuota."""
    create_quota(at, SIZE)
    at.update(QUOTAS, "quota", lambda quota: quota["spec"].update(hard=LARGER))
    assert at.get(QUOTAS, "quota")["spec"]["hard"] == LARGER
    at.delete(QUOTAS, "quota")
    assert at.gone(QUOTAS, "quota")


def test_lifecycle(at):
    """[sig-api-machinery] ResourceQuota should manage the lifecycle of a ResourceQuota"""
    create_quota(at, SIZE)
    assert names(Space(at.api).list(QUOTAS, f"of={at.ns}")) == {"quota"}
    patched = at.patch(
        QUOTAS,
        "quota",
        {"metadata": {"labels": {"patched": "yes"}}, "spec": {"hard": {"memory": "750Mi"}}},
        kind="strategic",
    )
    assert patched["spec"]["hard"] == SIZE | {"memory": "750Mi"}
    at.delete(QUOTAS, selector="patched=yes")
    assert at.gone(QUOTAS, "quota")


def test_status_changes(at):
    """[sig-api-machinery] ResourceQuota should apply changes to a resourcequota status"""
    create_quota(at, SIZE)
    assert (
        at.update(QUOTAS, "quota", lambda quota: quota["status"].update(hard=SIZE), "status")["status"]["hard"] == SIZE
    )
    assert at.patch(QUOTAS, "quota", {"spec": {"hard": LARGER}})["spec"]["hard"] == LARGER
    assert at.patch(QUOTAS, "quota", {"status": {"hard": LARGER}}, "status")["status"]["hard"] == LARGER
    assert at.get(QUOTAS, "quota", "status")["status"]["hard"] == LARGER
    patched = at.patch(QUOTAS, "quota", {"spec": {"hard": SIZE}, "status": {"hard": SIZE}}, "status")
    assert (patched["spec"]["hard"], patched["status"]["hard"]) == (LARGER, SIZE)
    at.api.wait(
        lambda: at.get(QUOTAS, "quota")["status"]["hard"] == LARGER, 330, "a status that follows the spec again"
    )
