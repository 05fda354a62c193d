"""Flux, kubectl and Helm move objects that the previous release stored to server-side apply.

The functions ``flux`` and ``kubectl`` send the requests that these programs send.
"""

from __future__ import annotations

import copy
import json

import pytest

from controlplane.api.ownership.entries import OwnerEntry, write_entries
from controlplane.api.ownership.fields import applied_fields, compare
from controlplane.api.ownership.go_values import go_values, schema_of
from controlplane.api.ownership.upgrade import LAST_APPLIED
from controlplane.api.registry import built_in
from controlplane.api.stored import storage

APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
JSON = "application/json-patch+json"
PROBE = {"readinessProbe": {"httpGet": {"port": 80}}}

SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x"}, "data": {"user": "dQ=="}}
CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "x"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}


def deployment(*, replicas=None, **container):
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "1", **container}]}}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": template} | (
        {"replicas": replicas} if replicas else {}
    )
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "x"}, "spec": spec}


def container_of(obj):
    return obj["spec"]["template"]["spec"]["containers"][0]


def url_of(manifest):
    kind = built_in(manifest["apiVersion"], manifest["kind"])
    return f"/{'apis' if kind.group else 'api'}/{kind.api_version}/namespaces/default/{kind.resource}/x"


async def send(site, method, manifest, body=None, media="application/json", query=""):
    status, answer = await site.ask(method, f"{url_of(manifest)}?{query}", body, media)
    assert status == 200, answer
    return answer


async def store_as_released(site, manifest, later=None, *, history="kubectl apply", annotations=None):
    """Store an object as the previous release did. ``later`` is a patch by a controller."""
    kind, created = built_in(manifest["apiVersion"], manifest["kind"]), copy.deepcopy(manifest)
    created["metadata"]["annotations"] = (
        {LAST_APPLIED: json.dumps(manifest)} if "kubectl apply" in history else annotations
    )
    assert (await site.ask("POST", url_of(manifest).removesuffix("/x"), created))[0] == 201
    await send(site, "PATCH", manifest, later or {}, MERGE)
    obj = await site.cluster.get(kind.resource, "x")
    obj.metadata.uid = "0b0e5a52-6d0c-4c5e-9d3e-5f7a8c1b2d4e"
    values, schema = go_values(obj), schema_of(kind)
    everything = compare({}, {name: values[name] for name in ("data", "spec") if name in values}, schema).changed
    applied = applied_fields({name: manifest[name] for name in ("data", "spec") if name in manifest}, schema)
    flux_entry = OwnerEntry("kustomize-controller", "Apply", kind.api_version, fields=applied)
    entries = {
        "first apply": [flux_entry, OwnerEntry("before-first-apply", "Update", kind.api_version, fields=everything)],
        "taken over": [flux_entry._replace(fields=everything)],
    }
    write_entries(obj.metadata, entries.get(history, ()))
    await site.cluster.put_raw(storage.storage_key(kind, "default", "x"), storage.encode(kind, obj)[0])
    return await send(site, "GET", manifest)


def union(one, other):
    return one | {step: union(one.get(step, {}), inner) for step, inner in other.items()}


async def take_over(site, manifest, live, manager, prefixes, more=()):
    """Merge the entries of other managers into the entry of ``manager``."""
    entries = live["metadata"].get("managedFields", [])
    taken = [one for one in entries if one["manager"].startswith((manager, *prefixes)) and "subresource" not in one]
    patch = list(more)
    if taken:
        own = {**taken[0], "manager": manager, "operation": "Apply"}
        for one in taken:
            own["fieldsV1"] = union(own["fieldsV1"], one["fieldsV1"])
        value = [*(one for one in entries if one not in taken), own]
        patch.append({"op": "replace", "path": "/metadata/managedFields", "value": value})
    await send(site, "PATCH", manifest, patch, JSON, f"fieldManager={manager}")


async def flux(site, manifest):
    """Reconcile three times. With its option ``force``, Flux deletes an object whose dry run fails."""
    query = "fieldManager=kustomize-controller&force=true"
    for _ in range(3):
        live = await send(site, "GET", manifest)
        await send(site, "PATCH", manifest, manifest, APPLY, f"{query}&dryRun=All")
        removal = {"op": "remove", "path": f"/metadata/annotations/{LAST_APPLIED.replace('/', '~1')}"}
        more = [removal] if LAST_APPLIED in live["metadata"].get("annotations", {}) else []
        await take_over(site, manifest, live, "kustomize-controller", ("kubectl", "before-first-apply"), more)
        applied = await send(site, "PATCH", manifest, manifest, APPLY, query)
    return applied


async def kubectl(site, manifest):
    live = await send(site, "PATCH", manifest, manifest, APPLY, "fieldManager=kubectl")
    await take_over(site, manifest, live, "kubectl", ())
    return await send(site, "PATCH", manifest, manifest, APPLY, "fieldManager=kubectl")


HISTORIES = pytest.mark.parametrize("history", ["kubectl apply", "kubectl create", "first apply"])


@HISTORIES
async def test_flux_keeps_the_password_that_an_operator_wrote(site, history):
    await store_as_released(site, SECRET, {"data": {"password": "cA=="}}, history=history)
    assert (await flux(site, SECRET))["data"] == {"user": "dQ==", "password": "cA=="}
    assert (await flux(site, {**SECRET, "data": {"other": "bw=="}}))["data"]["password"] == "cA=="


@pytest.mark.parametrize("history", ["kubectl apply", "kubectl create", "first apply", "taken over"])
async def test_flux_keeps_a_claim_bound(site, history):
    before = await store_as_released(site, CLAIM, {"spec": {"volumeName": "disk"}}, history=history)
    assert (await flux(site, CLAIM))["spec"] == before["spec"]


@HISTORIES
@pytest.mark.parametrize("first_replicas", [None, 2, 5])
async def test_flux_keeps_the_replicas_of_an_autoscaler(site, history, first_replicas):
    await store_as_released(site, deployment(replicas=first_replicas), {"spec": {"replicas": 5}}, history=history)
    adopted = await flux(site, deployment())
    assert adopted["spec"]["replicas"] == 5


@pytest.mark.parametrize("tool", [flux, kubectl])
async def test_a_probe_from_client_side_apply_is_removed_with_its_defaults(site, tool):
    await store_as_released(site, deployment(**PROBE), {"spec": {"replicas": 5}})
    await tool(site, deployment(**PROBE))
    changed = await tool(site, deployment(image="2"))
    assert ("readinessProbe" in container_of(changed), container_of(changed)["image"]) == (False, "2")
    assert changed["spec"]["replicas"] == 5


async def test_kubectl_has_a_conflict_about_a_field_that_another_client_has_changed(site):
    await store_as_released(site, deployment(replicas=2), {"spec": {"replicas": 5}})
    manifest = deployment(replicas=2)
    status, refused = await site.ask("PATCH", f"{url_of(manifest)}?fieldManager=kubectl", manifest, APPLY)
    assert (status, refused["details"]["causes"][0]["field"]) == (409, ".spec.replicas")


async def test_helm_changes_and_removes_the_fields_of_its_chart_without_a_conflict(site):
    release = {"meta.helm.sh/release-name": "shop"}
    await store_as_released(site, deployment(**PROBE), {"spec": {"replicas": 5}}, history="helm", annotations=release)
    for manifest in (deployment(image="2", **PROBE), deployment(image="3")):
        changed = await send(site, "PATCH", manifest, manifest, APPLY, "fieldManager=helm")
    assert ("readinessProbe" in container_of(changed), container_of(changed)["image"]) == (False, "3")
    assert changed["spec"]["replicas"] == 5


@HISTORIES
async def test_an_update_that_changes_nothing_writes_no_first_owners(site, history):
    before = await store_as_released(site, deployment(), history=history)
    assert await send(site, "PUT", deployment(), before) == before
