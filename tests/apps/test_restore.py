"""All applications are backed up, deleted and restored, and have the same objects and data afterwards."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.apps.conftest import EXAMPLES, Cluster
from tests.e2e.support import REPOSITORY

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("apt-get", "apt"),
    pytest.mark.needs("restic", "restic"),
]

HERE = "--namespace=round-trip"
KINDS = "deploy,rs,sts,controllerrevisions,cronjobs,svc,ing,netpol,pdb,hpa,cm,secrets,sa,roles,rolebindings,pvc"


def settled_objects(cluster: Cluster) -> dict[str, Any]:
    for name in cluster.kubectl("get", HERE, "deploy,sts", "-o", "name").split():
        cluster.until("rollout", "status", HERE, name)
    found = {}
    for obj in cluster.get(HERE, KINDS)["items"]:
        meta = obj["metadata"]
        obj.get("spec", {}).pop("volumeName", None)
        owners = [one["name"] for one in meta.get("ownerReferences", ())]
        found[f"{obj['kind']}/{meta['name']}"] = obj | {"metadata": (meta.get("labels"), owners), "status": None}
    return found


def test_the_applications_are_the_same_after_a_restore(cluster: Cluster, tmp_path: Path) -> None:
    def redis(*words: str) -> str:
        return cluster.kubectl("exec", HERE, "redis-0", "--", "redis-cli", *words).strip()

    def sql(statement: str) -> str:
        return cluster.kubectl("exec", HERE, "deploy/wordpress-database", "--", "mariadb", "-Ne", statement).strip()

    def delete_namespace() -> None:
        cluster.kubectl("delete", "namespace/round-trip", "--wait=false")
        cluster.until("wait", "--for=delete", "namespace/round-trip")

    cluster.kubectl("create", "namespace", "round-trip")
    cluster.kubectl("apply", HERE, *(f"--filename={REPOSITORY / 'examples' / name}.yaml" for name in EXAMPLES))
    before = settled_objects(cluster)
    redis("SET", "order", "paid")
    sql("CREATE DATABASE shop; CREATE TABLE shop.orders AS SELECT 'paid' AS state")
    cluster.qd.ok("backup", "enable", str(tmp_path / "place"))
    try:
        cluster.qd.ok("backup", "now")
        delete_namespace()
        cluster.qd.ok("backup", "restore", HERE)
        assert settled_objects(cluster) == before
        assert redis("GET", "order") == sql("SELECT state FROM shop.orders") == "paid"
    finally:
        cluster.qd.ok("backup", "disable")
    delete_namespace()
