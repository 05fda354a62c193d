"""Built-in Kubernetes kinds that are stored here without further behaviour."""

from __future__ import annotations

import json

from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from tests.unit.rest.server_support import TABLE, Site
from tests.unit.rest.stored_kinds_support import JOB, JOBS

SECRETS = "/api/v1/namespaces/default/secrets"
SECRET = {"metadata": {"name": "token", "labels": {"a": "b"}}, "type": "Opaque", "data": {"key": "dmFsdWU="}}


async def test_a_secret_is_stored_read_changed_and_removed(site: Site):
    status, made = await site.ask("POST", SECRETS, SECRET)
    assert status == 201, made
    assert (made["apiVersion"], made["kind"], made["data"]) == ("v1", "Secret", {"key": "dmFsdWU="})
    assert made["metadata"]["uid"]
    assert "status" not in made
    assert "generation" not in made["metadata"]
    patch = {"data": {"other": "eA=="}}
    _, patched = await site.ask("PATCH", f"{SECRETS}/token", patch, "application/merge-patch+json")
    assert patched["data"] == {"key": "dmFsdWU=", "other": "eA=="}
    assert int(patched["metadata"]["resourceVersion"]) > int(made["metadata"]["resourceVersion"])
    _, listed = await site.ask("GET", f"{SECRETS}?labelSelector=a%3Db")
    assert (listed["kind"], [one["data"] for one in listed["items"]]) == ("SecretList", [patched["data"]])
    _, gone = await site.ask("DELETE", f"{SECRETS}/token")
    assert gone["status"] == "Success"
    assert (await site.ask("GET", f"{SECRETS}/token"))[0] == 404


async def test_a_selector_can_use_the_fields_that_kubernetes_allows(site: Site):
    """Regression: ``kubectl get secrets --field-selector type=Opaque`` was refused."""
    await site.ask("POST", SECRETS, SECRET)
    await site.ask("POST", JOBS, JOB)
    for path, selector, found in (
        (SECRETS, "type%3DOpaque", 1),
        (SECRETS, "type%3Dkubernetes.io/tls", 0),
        (JOBS, "status.successful%3D0", 1),
        (JOBS, "status.successful!%3D0", 0),
    ):
        _, listed = await site.ask("GET", f"{path}?fieldSelector={selector}")
        assert len(listed["items"]) == found, selector


async def test_it_is_stored_as_json_where_kubernetes_stores_it(site: Site):
    await site.ask("POST", SECRETS, SECRET)
    found = await site.cluster.kv.range(RangeRequest(key=b"/registry/secrets/default/token"))
    stored = json.loads(found.kvs[0].value)
    assert (stored["apiVersion"], stored["kind"], stored["data"]) == ("v1", "Secret", {"key": "dmFsdWU="})
    assert "resourceVersion" not in stored["metadata"]


async def test_an_undecodable_value_fails_the_list_and_can_be_deleted(site: Site):
    await site.ask("POST", SECRETS, SECRET)
    await site.cluster.kv.put(PutRequest(key=b"/registry/secrets/default/broken", value=b'{"kind": "Secret"}'))
    assert (await site.ask("GET", SECRETS))[0] == 500
    assert (await site.ask("GET", f"{SECRETS}/broken"))[0] == 500
    assert (await site.ask("DELETE", f"{SECRETS}/broken"))[0] == 200
    _, listed = await site.ask("GET", SECRETS)
    assert [one["metadata"]["name"] for one in listed["items"]] == ["token"]


async def test_a_table_has_the_columns_that_kubectl_prints(site: Site):
    async with site.http.post(site.url(JOBS), json=JOB) as answer:
        assert answer.status == 201
        assert "Warning" not in answer.headers
    _, table = await site.ask("GET", JOBS, accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]][:5] == [
        "Name", "Status", "Completions", "Duration", "Age",
    ]  # fmt: skip
    assert table["rows"][0]["cells"][:3] == ["once", "Running", "0/1"]


async def test_the_default_storage_class_is_marked_in_its_table(site: Site):
    _, table = await site.ask("GET", "/apis/storage.k8s.io/v1/storageclasses", accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == [
        "Name", "Provisioner", "ReclaimPolicy", "VolumeBindingMode", "AllowVolumeExpansion", "Age",
    ]  # fmt: skip
    assert table["rows"][0]["cells"][:5] == [
        "local (default)", "local.quarterdeck.dev", "Delete", "WaitForFirstConsumer", True,
    ]  # fmt: skip


async def test_its_status_is_apart_and_its_generation_counts_changes_of_the_rest(site: Site):
    _, made = await site.ask("POST", JOBS, {**JOB, "status": {"succeeded": 1}})
    assert "succeeded" not in made.get("status", {})
    assert made["metadata"]["generation"] == 1
    merge = "application/merge-patch+json"
    _, done = await site.ask("PATCH", f"{JOBS}/once/status", {"status": {"succeeded": 1}}, merge)
    assert (done["status"]["succeeded"], done["metadata"]["generation"]) == (1, 1)
    _, changed = await site.ask("PATCH", f"{JOBS}/once", {"spec": {"suspend": True}, "status": {"succeeded": 5}}, merge)
    assert (changed["status"]["succeeded"], changed["metadata"]["generation"]) == (1, 2)


async def test_a_stateful_set_can_be_scaled_and_a_secret_cannot(site: Site):
    sets = "/apis/apps/v1/namespaces/default/statefulsets"
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "host"}]}}
    spec = {"replicas": 2, "serviceName": "db", "selector": {"matchLabels": {"a": "b"}}, "template": template}
    assert (await site.ask("POST", sets, {"metadata": {"name": "db"}, "spec": spec}))[0] == 201
    _, scale = await site.ask("PATCH", f"{sets}/db/scale", {"spec": {"replicas": 5}}, "application/merge-patch+json")
    assert scale["spec"]["replicas"] == 5
    assert (await site.ask("GET", f"{sets}/db"))[1]["spec"]["replicas"] == 5
    assert (await site.ask("GET", f"{SECRETS}/token/scale"))[0] == 404
