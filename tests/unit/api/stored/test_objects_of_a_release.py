"""Every object that a release stored can be read and changed, although schemas and rules have changed since."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest
from controlplane.raft.snapshots import read_snapshot_file
from tests.golden.make_kinds import INTO
from tests.unit.api.support import Cluster
from tests.unit.rest.server_support import TABLE, Site

SNAPSHOTS = sorted(INTO.glob("*.snapshot"))
assert SNAPSHOTS


@pytest.mark.parametrize("snapshot", SNAPSHOTS, ids=lambda path: path.stem)
async def test_every_object_can_be_listed_replaced_and_patched(snapshot: Path) -> None:
    cluster = Cluster(service_cidr="127.88.0.0/16")
    cluster.store.restore(read_snapshot_file(snapshot)[1])
    cluster.raft._shared.index = cluster.store.applied_index
    stored = await cluster.kv.range(RangeRequest(key=b"/registry/", range_end=b"/registry0"))
    seen: dict[str, str] = {}
    async with Site(cluster) as site:
        definition = await cluster.api.get(GetRequest(resource="customresourcedefinitions", name="ships.example.com"))
        cluster.api.served_kinds.set_custom(kinds_of(definition.unstructured))
        for kind in cluster.api.served_kinds:
            group = f"/apis/{kind.api_version}" if kind.group else "/api/v1"
            assert (await site.ask("GET", f"{group}/{kind.resource}", accept=TABLE))[0] == 200
            for item in (await site.ask("GET", f"{group}/{kind.resource}"))[1]["items"]:
                meta = item["metadata"]
                scope = f"/namespaces/{meta['namespace']}" if kind.namespaced else ""
                path = f"{group}{scope}/{kind.resource}/{meta['name']}"
                seen[meta["uid"]] = kind.kind
                meta["annotations"] = {**meta.get("annotations", {}), "replaced": kind.api_version}
                status, replaced = await site.ask("PUT", f"{path}?fieldValidation=Strict", item)
                assert status == 200, replaced["message"]
                if kind.group == "apps":
                    assert replaced.get("spec", {}).get("template") == item.get("spec", {}).get("template"), path
                if kind.group == "apps" and kind.kind != "Deployment":  # whose generation counts annotations too
                    assert replaced["metadata"].get("generation") == meta.get("generation"), path
                patch = {"metadata": {"labels": {"patched": "yes"}}}
                status, patched = await site.ask("PATCH", path, patch, "application/merge-patch+json")
                assert (status, patched["metadata"].get("labels", {}).get("patched")) == (200, "yes"), patched
    assert set(seen.values()) >= {one["kind"] for one in yaml.safe_load((INTO / "objects.yaml").read_text())}
    unseen = {one.key for one in stored.kvs if not any(uid.encode() in one.value for uid in seen)}
    assert unseen <= {b"/registry/clusterrolebindings/users-may-do-everything"}
