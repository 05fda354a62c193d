"""A StorageVersionMigration rewrites the objects of a resource and reports its result."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from controlplane.client.interface import InvalidError
from controlplane.controllers.cluster import storage_migration
from controlplane.controllers.cluster.storage_migration import MIGRATIONS
from controlplane.kube.conditions import conditions_of, true_conditions
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.kinds import DEFINITIONS
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.replica.webhooks import WebhookConfigurations
from tests.unit.controllers.real_api_support import Replica, replica

SHIPS = "ships.example.com"


def definition(storage: str) -> dict[str, Any]:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": one, "served": True, "storage": one == storage, "schema": schema} for one in ("v1", "v2")]
    names = {"plural": "ships", "kind": "Ship"}
    spec = {"group": "example.com", "scope": "Cluster", "names": names, "versions": versions}
    return {"apiVersion": DEFINITIONS.api_version, "kind": DEFINITIONS.kind, "metadata": {"name": SHIPS}, "spec": spec}


async def migrate(r: Replica, **resource: str) -> None:
    head = {"apiVersion": MIGRATIONS.api_version, "kind": MIGRATIONS.kind, "metadata": {"name": "m"}}
    await r.client.apply({**head, "spec": {"resource": resource}})


async def until(r: Replica, done: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Let time pass until the migration's fields satisfy ``done``, and return them."""
    for _ in range(60):
        await r.live(0.1)
        if done(values := fields_of(await r.client.get(MIGRATIONS.as_type, "m"))):
            return values
        r.clock.advance(0.5)
    raise AssertionError(values)


def has_ended(values: dict[str, Any]) -> bool:
    return bool({"Succeeded", "Failed"} & set(true_conditions(values)))


async def start_with_old_ships(r: Replica, count: int) -> None:
    await r.client.apply(definition("v1"))
    await r.kinds.refresh()
    for number in range(count):
        await r.client.apply({"apiVersion": "example.com/v1", "kind": "Ship", "metadata": {"name": f"s{number}"}})
    await r.client.apply(definition("v2"))
    await migrate(r, group="example.com", resource="ships")
    await until(r, lambda values: true_conditions(values) == ["Running"])


async def stored_versions(r: Replica) -> list[str]:
    found = await r.cluster.kv.range(RangeRequest(key=b"/registry/example.com/", range_end=b"/registry/example.com0"))
    return [json.loads(one.value)["apiVersion"] for one in found.kvs]


async def definition_status(r: Replica) -> tuple[list[str], str, str]:
    values = fields_of(await r.client.get(DEFINITIONS.as_type, SHIPS))
    mark = conditions_of(values)[-1]
    return values["status"]["storedVersions"], mark["status"], mark["reason"]


async def test_all_pages_are_migrated_in_spite_of_a_new_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_migration, "_PAGE", 2)
    async with replica() as r:
        await start_with_old_ships(r, 7)
        assert await stored_versions(r) == ["example.com/v1"] * 7
        assert await definition_status(r) == (["v1", "v2"], "True", "MigrationRunning")
        await until(r, lambda values: "objects verified" in conditions_of(values)[0]["message"])
        await r.lead()
        assert true_conditions(await until(r, has_ended)) == ["Succeeded"]
        assert await stored_versions(r) == ["example.com/v2"] * 7
        assert await definition_status(r) == (["v2"], "False", "MigrationSucceeded")


async def test_an_object_that_is_written_in_the_old_version_meanwhile_is_migrated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The garbage collector keeps the version of an object that needs a conversion webhook. The migration skipped such
    an object, and still removed the old version from ``storedVersions``."""
    async with replica() as r:
        list_page = r.client.list

        async def list_after_a_write(kind: Any, **options: Any) -> Any:
            if options.get("limit") == storage_migration._PAGE:
                key = b"/registry/example.com/ships/s0"
                await r.cluster.put_raw(key, (await r.cluster.kv.range(RangeRequest(key=key))).kvs[0].value)
            return await list_page(kind, **options)

        monkeypatch.setattr(r.client, "list", list_after_a_write)
        await start_with_old_ships(r, 1)
        assert true_conditions(await until(r, has_ended)) == ["Succeeded"]
        assert await stored_versions(r) == ["example.com/v2"]


async def test_a_definition_that_changes_meanwhile_keeps_its_stored_versions() -> None:
    async with replica() as r:
        await start_with_old_ships(r, 1)
        await r.client.apply(definition("v1"))
        await until(r, has_ended)
        assert await definition_status(r) == (["v1", "v2"], "False", "MigrationFailed")


async def test_a_deleted_migration_releases_the_definition() -> None:
    async with replica() as r:
        await start_with_old_ships(r, 1)
        await r.client.delete(MIGRATIONS.as_type, "m")
        await r.live(0.3)
        assert await definition_status(r) == (["v1", "v2"], "False", "MigrationFailed")


async def test_an_object_that_cannot_be_written_fails_the_migration() -> None:
    async with replica() as r:
        WebhookConfigurations(r.cluster.api.admission, r.client, r.caches)
        await start_with_old_ships(r, 1)
        rule = {"apiGroups": ["example.com"], "apiVersions": ["*"], "resources": ["ships"], "operations": ["UPDATE"]}
        policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}
        for kind, spec in (("Policy", policy), ("PolicyBinding", {"policyName": "no", "validationActions": ["Deny"]})):
            head = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": f"ValidatingAdmission{kind}"}
            await r.client.apply({**head, "metadata": {"name": "no"}, "spec": spec})
        failed = conditions_of(await until(r, has_ended))[-1]
        assert (failed["type"], failed["message"].startswith("Ship s0 cannot be written")) == ("Failed", True)
        assert await definition_status(r) == (["v1", "v2"], "False", "MigrationFailed")


async def test_a_migration_of_a_built_in_resource_succeeds_and_its_result_is_final() -> None:
    async with replica() as r:
        await migrate(r, resource="nodes")
        assert true_conditions(await until(r, has_ended)) == ["Succeeded"]
        for patch, part, error in (
            ({"spec": {"resource": {"resource": "pods"}}}, "", "spec: .*immutable"),
            ({"status": {"resourceVersion": "1"}}, "status", "resourceVersion: .*immutable"),
            ({"status": {"conditions": []}}, "status", "cannot be set to false"),
        ):
            with pytest.raises(InvalidError, match=error):
                await r.client.patch(MIGRATIONS.as_type, "m", patch, subresource=part)


async def test_a_migration_waits_a_minute_for_its_resource_and_then_fails() -> None:
    async with replica() as r:
        await migrate(r, resource="nothing")
        await r.live(0.3)
        assert not (await r.client.get(MIGRATIONS.as_type, "m")).HasField("status")
        r.clock.advance(60)
        assert "is not served" in conditions_of(await until(r, has_ended))[-1]["message"]
