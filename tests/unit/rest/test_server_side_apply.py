"""``kubectl apply --server-side`` and the parameter ``fieldValidation``, as requests to Kubernetes' API."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.rest.server_support import DEPLOYMENTS, MAPS, WEB, Site, config_map

PODS = "/api/v1/namespaces/default/pods"
APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
JSON = "application/json-patch+json"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


async def apply(site: Site, path: str, obj: Any, manager: str = "kubectl", **query: str) -> tuple[int, Any]:
    asked = "&".join(f"{name}={value}" for name, value in {"fieldManager": manager, **query}.items())
    return await site.ask("PATCH", f"{path}?{asked}", obj, APPLY)


def owners(obj: dict[str, Any]) -> list[tuple[str, str]]:
    return [(entry["manager"], entry["operation"]) for entry in obj["metadata"].get("managedFields", [])]


def web(**spec: Any) -> dict[str, Any]:
    return {**WEB, "spec": {**WEB["spec"], **spec}}


async def test_what_is_not_there_is_created_and_then_changed(site: Site) -> None:
    status, made = await apply(site, f"{MAPS}/x", config_map("x", a="1", b="2"))
    assert (status, made["data"], owners(made)) == (201, {"a": "1", "b": "2"}, [("kubectl", "Apply")])
    entry = made["metadata"]["managedFields"][0]
    assert entry["fieldsV1"] == {"f:data": {"f:a": {}, "f:b": {}}}
    assert (entry["apiVersion"], entry["fieldsType"], entry["time"][:2]) == ("v1", "FieldsV1", "20")
    status, same = await apply(site, f"{MAPS}/x", config_map("x", a="1", b="2"))
    assert (status, same) == (200, made)
    assert await site.ask("GET", f"{MAPS}/x") == (200, made)
    status, changed = await apply(site, f"{MAPS}/x", config_map("x", a="3"))
    assert (status, changed["data"]) == (200, {"a": "3"})


async def test_a_configuration_may_be_yaml(site: Site) -> None:
    body = b"apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: x\ndata:\n  a: '1'\n"
    assert (await apply(site, f"{MAPS}/x", body))[1]["data"] == {"a": "1"}


@pytest.mark.parametrize("nothing", ["annotations", "labels", "ownerReferences"])
async def test_metadata_that_says_nothing_is_as_if_it_were_absent(site: Site, nothing: str) -> None:
    """Regression: `kubectl apply` of `annotations:` without a value, and then again with `--server-side`, caused an
    internal error."""
    config = config_map("x", a="1")
    config["metadata"][nothing] = None
    live = {**config, "metadata": {**config["metadata"], "annotations": {LAST_APPLIED: json.dumps(config)}}}
    assert (await site.ask("POST", MAPS, live))[0] == 201
    status, applied = await apply(site, f"{MAPS}/x", config, force="true")
    assert (status, applied["data"]) == (200, {"a": "1"})


async def test_a_conflict_names_the_field_and_its_owner_and_force_takes_it(site: Site) -> None:
    assert (await apply(site, f"{DEPLOYMENTS}/web", WEB))[0] == 201
    status, refused = await apply(site, f"{DEPLOYMENTS}/web", web(replicas=7), "another", force="false")
    text = 'Apply failed with 1 conflict: conflict with "kubectl": .spec.replicas'
    assert (status, refused["reason"], refused["code"], refused["message"]) == (409, "Conflict", 409, text)
    assert refused["details"]["causes"] == [
        {"reason": "FieldManagerConflict", "message": 'conflict with "kubectl"', "field": ".spec.replicas"}
    ]
    status, taken = await apply(site, f"{DEPLOYMENTS}/web", web(replicas=7), "another", force="true")
    assert (status, taken["spec"]["replicas"]) == (200, 7)
    status, refused = await apply(site, f"{DEPLOYMENTS}/web", WEB)
    assert 'conflict with "another"' in refused["message"]


async def test_equal_values_written_another_way_conflict_but_change_nothing(site: Site) -> None:
    def asking(**requests: str) -> dict[str, Any]:
        template = json.loads(json.dumps(WEB["spec"]["template"]))
        template["spec"]["containers"][0]["resources"] = {"requests": requests}
        return web(template=template)

    assert (await apply(site, f"{DEPLOYMENTS}/web", asking(memory="1Gi")))[0] == 201
    assert (await apply(site, f"{DEPLOYMENTS}/web", asking(memory="1024Mi"), "another"))[0] == 409
    status, shared = await apply(site, f"{DEPLOYMENTS}/web", asking(memory="1024Mi"), "another", force="true")
    assert (status, shared["metadata"]["generation"]) == (200, 1)


async def test_what_updates_change_belongs_to_them(site: Site) -> None:
    await apply(site, f"{MAPS}/x", config_map("x", a="1", b="2"))
    _, patched = await site.ask("PATCH", f"{MAPS}/x?fieldManager=kubectl-patch", {"data": {"a": "9"}}, MERGE)
    assert owners(patched) == [("kubectl", "Apply"), ("kubectl-patch", "Update")]
    del patched["metadata"]["managedFields"]  # clients that do not know this field omit it
    _, put = await site.ask("PUT", f"{MAPS}/x?fieldManager=editor", {**patched, "data": {"a": "9", "b": "3"}})
    assert owners(put) == [("editor", "Update"), ("kubectl-patch", "Update")]
    _, refused = await apply(site, f"{MAPS}/x", config_map("x", a="1", b="2"))
    assert refused["message"] == (
        'Apply failed with 2 conflicts: conflicts with "editor" using v1:\n- .data.b\n'
        'conflicts with "kubectl-patch" using v1:\n- .data.a'
    )


async def test_applying_a_status_sets_labels_and_annotations_too(site: Site) -> None:
    """As in Kubernetes, each kind says which metadata a write of the status may change. Deployments keep their
    labels."""
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}}
    live = {**pod, "metadata": {"name": "p", "annotations": {"a": "1"}}}
    await site.ask("POST", PODS, {**live, "spec": {"containers": [{"name": "c", "image": "host"}]}})
    meta = {"name": "p", "labels": {"a": "1"}, "annotations": {"b": "2"}}
    code, applied = await apply(site, f"{PODS}/p/status", {**pod, "metadata": meta, "status": {"message": "m"}})
    assert (code, applied["status"]["message"], applied["metadata"]["labels"]) == (200, "m", {"a": "1"})
    assert applied["metadata"]["annotations"] == {"b": "2", "a": "1"}
    _, without = await apply(site, f"{PODS}/p/status", {**pod, "status": {"message": "m"}})
    assert "labels" not in without["metadata"]

    await site.ask("POST", DEPLOYMENTS, WEB)
    head = {"apiVersion": "apps/v1", "kind": "Deployment"}
    meta = {"name": "web", "labels": {"a": "1"}, "annotations": {"b": "2"}}
    _, applied = await apply(site, f"{DEPLOYMENTS}/web/status", {**head, "metadata": meta, "status": {"replicas": 1}})
    assert applied["metadata"].get("labels") == WEB["metadata"].get("labels")
    assert applied["metadata"]["annotations"]["b"] == "2"


async def test_a_status_belongs_to_who_writes_it_through_its_subresource(site: Site) -> None:
    await apply(site, f"{DEPLOYMENTS}/web", {**WEB, "status": {"replicas": 9}})
    status = {"status": {"replicas": 2}}
    _, written = await site.ask("PATCH", f"{DEPLOYMENTS}/web/status?fieldManager=controller", status, MERGE)
    assert written["status"]["replicas"] == 2
    entry = written["metadata"]["managedFields"][1]
    assert (entry["manager"], entry["subresource"]) == ("controller", "status")
    assert entry["fieldsV1"] == {"f:status": {"f:replicas": {}}}
    head = {"apiVersion": "apps/v1", "kind": "Deployment"}
    code, refused = await apply(site, f"{DEPLOYMENTS}/web/status", {**head, "status": {"replicas": 3}}, "operator")
    assert code == 409
    assert refused["message"].endswith('"controller" with subresource "status" using apps/v1: .status.replicas')
    code, applied = await apply(
        site, f"{DEPLOYMENTS}/web/status", {**head, "status": {"replicas": 3}}, "operator", force="true"
    )
    assert (code, applied["status"]["replicas"], applied["spec"]) == (200, 3, written["spec"])
    assert owners(applied) == [("kubectl", "Apply"), ("operator", "Apply")]
    assert (await apply(site, f"{DEPLOYMENTS}/none/status", {**head, "status": {}}))[0] == 404


async def test_kubectl_goes_over_from_client_side_apply_in_four_patches(site: Site) -> None:
    manifest = config_map("x", a="1", b="2")
    meta = {"name": "x", "annotations": {LAST_APPLIED: json.dumps(manifest)}}
    await site.ask("POST", f"{MAPS}?fieldManager=kubectl-client-side-apply", {**manifest, "metadata": meta})
    await site.ask("PATCH", f"{MAPS}/x?fieldManager=operator", {"data": {"others": "3"}}, MERGE)

    wanted = config_map("x", a="9")
    _, first = await apply(site, f"{MAPS}/x", wanted, force="false")
    assert first["data"] == {"a": "9", "b": "2", "others": "3"}
    remembered = json.loads(first["metadata"]["annotations"][LAST_APPLIED])
    assert (remembered["data"], remembered["metadata"]) == ({"a": "9"}, {"name": "x"})

    noted = {LAST_APPLIED: first["metadata"]["annotations"][LAST_APPLIED]}
    only = {"name": "x", "namespace": "default", "annotations": noted}
    _, second = await apply(
        site, f"{MAPS}/x", {"apiVersion": "v1", "kind": "ConfigMap", "metadata": only}, "kubectl-last-applied"
    )
    entries = second["metadata"]["managedFields"]
    (client_side,) = [e for e in entries if f"f:{LAST_APPLIED}" in json.dumps(e) and e["operation"] == "Update"]
    assert client_side["manager"] == "kubectl-client-side-apply"

    # kubectl merges the client-side entry into its own.
    (own,) = [e for e in entries if e["manager"] == "kubectl"]
    own["fieldsV1"] = {"f:data": {"f:a": {}, "f:b": {}}, "f:metadata": client_side["fieldsV1"]["f:metadata"]}
    replaced = [
        {"op": "replace", "path": "/metadata/managedFields", "value": [e for e in entries if e is not client_side]},
        {"op": "replace", "path": "/metadata/resourceVersion", "value": second["metadata"]["resourceVersion"]},
    ]
    status, third = await site.ask("PATCH", f"{MAPS}/x?fieldManager=kubectl", replaced, JSON)
    assert (status, sorted(owners(third))) == (
        200,
        [("kubectl", "Apply"), ("kubectl-last-applied", "Apply"), ("operator", "Update")],
    )
    status, stale = await site.ask("PATCH", f"{MAPS}/x?fieldManager=kubectl", replaced, JSON)
    assert (status, stale["reason"]) == (409, "Conflict")

    _, fourth = await apply(site, f"{MAPS}/x", wanted, force="false")
    assert fourth["data"] == {"a": "9", "others": "3"}
    assert LAST_APPLIED in fourth["metadata"]["annotations"]


@pytest.mark.parametrize("forgotten", [[], [{}]])
async def test_the_record_can_be_forgotten(site: Site, forgotten: list[Any]) -> None:
    await apply(site, f"{MAPS}/x", config_map("x", a="1"))
    patch = [{"op": "replace", "path": "/metadata/managedFields", "value": forgotten}]
    assert owners((await site.ask("PATCH", f"{MAPS}/x", patch, JSON))[1]) == []
    assert owners((await site.ask("GET", f"{MAPS}/x"))[1]) == []


@pytest.mark.parametrize(("kind", "code"), [("ConfigMap", 200), ("Secret", 409), (None, 409)])
async def test_kubectl_takes_over_only_from_a_last_applied_manifest_of_the_same_kind(
    site: Site, kind: str | None, code: int
) -> None:
    manifest = config_map("x", a="1")
    meta = {"name": "x", "annotations": {LAST_APPLIED: json.dumps({**manifest, "kind": kind})}}
    await site.ask("POST", MAPS, {**manifest, "metadata": meta})
    assert (await apply(site, f"{MAPS}/x", config_map("x", a="2")))[0] == code


async def test_an_annotation_that_the_server_drops_gets_no_owner(site: Site) -> None:
    """Its owner caused a conflict when kubectl changed to server-side apply."""
    spec = {"containers": [{"name": "a", "image": "app"}]}
    meta = {"name": "x", "annotations": {"note": "text", "pod.beta.kubernetes.io/init-containers": "[]"}}
    _, made = await site.ask("POST", PODS, {"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})
    assert await site.ask("PATCH", f"{PODS}/x?fieldManager=other", {"metadata": meta}, MERGE) == (200, made)


async def test_kubectl_creates_a_definition(site: Site) -> None:
    """This got status 500, but only under the name ``kubectl``."""
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    names = {"kind": "Kettle", "plural": "kettles"}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "kettles.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]},
    }
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/kettles.example.com"
    status, made = await apply(site, path, definition)
    assert status == 201
    assert await apply(site, path, definition) == (200, made)


async def test_kinds_without_a_message_of_their_own_are_applied_too(site: Site) -> None:
    jobs = "/apis/batch/v1/namespaces/default/jobs"
    containers = [{"name": "a", "image": "host"}]
    spec = {"activeDeadlineSeconds": 2, "template": {"spec": {"restartPolicy": "Never", "containers": containers}}}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"}, "spec": spec}
    status, made = await apply(site, f"{jobs}/once", job)
    assert (status, owners(made)) == (201, [("kubectl", "Apply")])
    status, refused = await apply(
        site, f"{jobs}/once", {**job, "spec": {**spec, "activeDeadlineSeconds": 3}}, "another"
    )
    assert (status, refused["details"]["causes"][0]["field"]) == (409, ".spec.activeDeadlineSeconds")
    del spec["activeDeadlineSeconds"]
    assert "activeDeadlineSeconds" not in (await apply(site, f"{jobs}/once", job))[1]["spec"]


@pytest.mark.parametrize(
    ("query", "change", "code", "text"),
    [
        ("", {}, 422, "fieldManager: Required value: is required for apply patch"),
        (f"fieldManager={'x' * 129}", {}, 422, "fieldManager: Too long: may not be more than 128 bytes"),
        ("fieldManager=a", {"apiVersion": "v2"}, 400, "invalid object type: v2, Kind=ConfigMap"),
        ("fieldManager=a", {"kind": "Secret"}, 400, "invalid object type: v1, Kind=Secret"),
        ("fieldManager=a", {"metadata": {"name": "y"}}, 400, "does not match the name on the URL"),
        ("fieldManager=a", {"metadata": {"managedFields": []}}, 400, "metadata.managedFields must be nil"),
        ("fieldManager=a", {"data": 1}, 400, ".data: expected object"),
        ("fieldManager=a&fieldValidation=Ignore", {"dta": {}}, 400, ".dta: field not declared in schema"),
        ("fieldManager=a", {"metadata": {"name": "x", "uid": "1"}}, 409, "uid mismatch"),
        ("fieldManager=a&fieldValidation=No", {}, 422, "fieldValidation: Unsupported value"),
    ],
)
async def test_a_configuration_that_cannot_be_meant_is_refused(
    site: Site, query: str, change: dict[str, Any], code: int, text: str
) -> None:
    status, refused = await site.ask("PATCH", f"{MAPS}/x?{query}", {**config_map("x"), **change}, APPLY)
    assert (status, refused["code"]) == (code, code)
    assert text in refused["message"]


async def test_force_is_for_apply_only(site: Site) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    status, refused = await site.ask("PATCH", f"{MAPS}/x?force=true", {}, MERGE)
    assert (status, "may not be specified for non-apply patch" in refused["message"]) == (422, True)


# -- fields that do not exist ---------------------------------------------------------------------------------------

ODD = b'{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"x","x":1},"dta":{"a":"1"},"data":{"b":"1","b":"2"}}'
FAULTS = ['unknown field "metadata.x"', 'unknown field "dta"', 'duplicate field "data.b"']


async def written(site: Site, way: str, validation: str) -> tuple[int, Any, list[str]]:
    query = f"fieldManager=a&fieldValidation={validation}" if validation else "fieldManager=a"
    method, path, kind = {
        "create": ("POST", MAPS, "application/json"),
        "update": ("PUT", f"{MAPS}/x", "application/json"),
        "patch": ("PATCH", f"{MAPS}/x", MERGE),
    }[way]
    if way != "create":
        await site.ask("POST", MAPS, config_map("x"))
    headers = {"Content-Type": kind}
    async with site.http.request(method, site.url(f"{path}?{query}"), data=ODD, headers=headers) as answer:
        return answer.status, json.loads(await answer.text()), answer.headers.getall("Warning", [])


@pytest.mark.parametrize("way", ["create", "update", "patch"])
async def test_fields_that_do_not_exist_are_dropped_warned_of_or_refused_as_the_client_says(
    site: Site, way: str
) -> None:
    status, refused, _ = await written(site, way, "Strict")
    assert (status, refused["reason"]) == ((422, "Invalid") if way == "patch" else (400, "BadRequest"))
    assert refused["message"].endswith(f"strict decoding error: {', '.join(FAULTS)}")
    status, made, warnings = await written(site, way, "Ignore")
    assert (status in (200, 201), made["data"], warnings) == (True, {"b": "2"}, [])
    await site.ask("DELETE", f"{MAPS}/x")
    for validation in ("", "Warn"):
        status, made, warnings = await written(site, way, validation)
        assert (status in (200, 201), made["data"]) == (True, {"b": "2"})
        assert warnings == [f"299 - {json.dumps(fault)}" for fault in FAULTS]
        assert "dta" not in json.dumps(made)
        await site.ask("DELETE", f"{MAPS}/x")


async def test_fields_of_kinds_that_are_only_stored_are_checked_alike(site: Site) -> None:
    secrets, odd = "/api/v1/namespaces/default/secrets", {"metadata": {"name": "x"}, "dta": {"a": "eA=="}}
    status, refused = await site.ask("POST", f"{secrets}?fieldValidation=Strict", odd)
    assert (status, refused["message"].rpartition(": ")[2]) == (400, 'unknown field "dta"')
    async with site.http.post(site.url(secrets), json=odd) as answer:
        assert (answer.status, answer.headers["Warning"]) == (201, r'299 - "unknown field \"dta\""')
        assert "dta" not in json.loads(await answer.text())


async def test_a_field_of_the_wrong_type_is_refused_whatever_the_client_says(site: Site) -> None:
    status, refused = await site.ask("POST", f"{MAPS}?fieldValidation=Ignore", {**config_map("x"), "data": 1})
    assert (status, refused["reason"]) == (400, "BadRequest")


async def test_spread_constraint_without_its_action_is_not_merged_into_a_stored_one(site: Site):
    """Regression: the missing key of the list item counted as DoNotSchedule, so the invalid apply succeeded."""
    path = "/api/v1/namespaces/default/podtemplates/spread"

    async def apply_constraint(manager: str, **action: str) -> int:
        constraints = [{"maxSkew": 1, "topologyKey": "zone", **action}]
        spec = {"containers": [{"name": "main", "image": "app"}], "topologySpreadConstraints": constraints}
        body = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": "spread"}, "template": {"spec": spec}}
        return (await apply(site, path, body, manager))[0]

    assert await apply_constraint("first", whenUnsatisfiable="DoNotSchedule") == 201
    assert await apply_constraint("second") == 422
