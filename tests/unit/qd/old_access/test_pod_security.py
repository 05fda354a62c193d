"""Which pods and workloads of an earlier release rely on namespaces without default Pod Security."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest

from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.base.security.identity import user
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.pod_security import find_pods_refused_by_default

Json = dict[str, Any]
HOST = {"containers": [{"name": "a", "image": "host"}]}
PLAIN = {"containers": [{"name": "a", "image": "nginx"}]}
LABEL = "pod-security.kubernetes.io/enforce"


def obj(version: str, kind: str, name: str, meta: Json | None = None, **fields: Any) -> Json:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "uid": name, **(meta or {})}, **fields}


def pod(spec: Json = HOST, namespace: str = "shop", **meta: Any) -> Json:
    return obj("v1", "Pod", "p", {"namespace": namespace, **meta}, spec=spec)


def found(*manifests: Json, **settings: Any) -> list[tuple[str, str]]:
    labels = {"shop": {}, "kube-system": {}, "chosen": {LABEL: "baseline"}}
    namespaces = [obj("v1", "Namespace", name, {"labels": own}) for name, own in labels.items()]
    objects = defaultdict(list)
    for manifest in (*namespaces, *manifests):
        objects[manifest["kind"]].append(decode(manifest, ServedKinds().of_manifest).message)
    reliances = find_pods_refused_by_default(OldCluster(objects, **settings))
    return [(one.subject, one.grant.command) for one in reliances if one.grant is not None]


GRANT = f"kubectl label namespace shop {LABEL}=privileged"
OWNED = {
    "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "w", "uid": "w", "controller": True}]
}


def replica_set(spec: Json, replicas: int = 1) -> Json:
    return obj(
        "apps/v1", "ReplicaSet", "w", {"namespace": "shop"}, spec={"replicas": replicas, "template": {"spec": spec}}
    )


def test_workloads_without_pods_are_listed_with_the_label_of_their_namespace():
    job = {"jobTemplate": {"spec": {"template": {"spec": {**PLAIN, "hostNetwork": True}}}}}
    nightly = obj("batch/v1", "CronJob", "nightly", {"namespace": "shop"}, spec=job)
    assert found(nightly, replica_set(HOST, 0)) == [("cronjob shop/nightly", GRANT), ("replicaset shop/w", GRANT)]


def test_a_pod_is_listed_only_if_no_template_shows_its_violation():
    assert found(replica_set(HOST), pod(**OWNED)) == [("replicaset shop/w", GRANT)]
    assert found(replica_set(PLAIN), pod(**OWNED)) == [("pod shop/p", GRANT)]


@pytest.mark.parametrize(
    "manifest",
    [
        pod(PLAIN),
        pod(namespace="kube-system"),
        pod(namespace="chosen"),
        pod(annotations={MIRROR_ANNOTATION: "x"}),
        {**pod(), "status": {"phase": "Succeeded"}},
    ],
)
def test_pods_for_which_nothing_changes_are_not_listed(manifest: Json):
    assert found(manifest) == []


def test_a_local_cluster_is_reviewed_only_if_somebody_else_has_access():
    subjects = [{"kind": "User", "name": "alice"}]
    binding = obj("rbac.authorization.k8s.io/v1", "RoleBinding", "b", {"namespace": "shop"}, subjects=subjects)
    assert found(pod(), is_local=True, users=[user("quarterdeck-prometheus")]) == []
    assert found(pod(), is_local=True, users=[user("alice")]) == [("pod shop/p", GRANT)]
    assert found(pod(), binding, is_local=True) == [("pod shop/p", GRANT)]
