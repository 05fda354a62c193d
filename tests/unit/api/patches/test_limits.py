"""Patches and owners that would cost far more time or memory than their size."""

from __future__ import annotations

import json

import pytest

from controlplane.api.options import Patch, PatchType
from controlplane.api.ownership.entries import OwnerEntry
from controlplane.api.ownership.fields import path_of
from controlplane.api.ownership.recording import in_current_schema
from controlplane.api.patches.patching import patched
from controlplane.api.patches.server_side_apply import check_conflicts
from controlplane.api.patches.strategic import strategic_merge
from controlplane.api.registry import kind_of_resource
from controlplane.api.request_warnings import RequestWarnings
from controlplane.kube.encoding.schema import published
from controlplane.kube.errors import ApiError, ConflictError
from tests.unit.api.support import pod

PODS = kind_of_resource("pods")


def test_a_strategic_patch_may_repeat_an_item_only_a_few_times() -> None:
    def repeated(count: int):
        patch = {"spec": {"containers": [{"name": "a", "env": [{"name": f"E{n}"}]} for n in range(count)]}}
        return strategic_merge({"spec": {"containers": [{"name": "a"}]}}, patch, published("v1", "Pod"))

    assert len(repeated(32)["spec"]["containers"][0]["env"]) == 32
    with pytest.raises(ApiError, match="more than 32 items with the same name"):
        repeated(33)


def test_the_error_for_many_conflicts_below_a_long_key_is_limited() -> None:
    above = path_of("spec", "k" * 10_000)
    fields = frozenset((*above, f"f:{number}") for number in range(3_000))
    with pytest.raises(ConflictError, match="3000 conflicts") as caught:
        check_conflicts([OwnerEntry("other", "Apply", "v1", fields=fields)], fields)
    assert [len(cause.field) for cause in caught.value.causes] == [1_000] * 1_000


def test_versions_in_a_clients_entries_are_dropped_without_being_cached() -> None:
    before = published.cache_info().currsize
    assert in_current_schema(PODS, [OwnerEntry("other", "Apply", "unknown/v7")]) == []
    assert published.cache_info().currsize == before


def test_a_json_patch_converts_managed_fields_only_if_it_reaches_them() -> None:
    """The fields of an entry are nested deeper than their object, so they made patches of deep objects fail."""

    def patch(old, **operation):
        request = Patch("", "", PatchType.JSON, json.dumps([operation]).encode())
        return patched(PODS, old, request, RequestWarnings())

    old = pod("a")
    entry = old.metadata.managedFields.add(manager="first")
    renamed = patch(old, op="replace", path="/metadata/managedFields/0/manager", value="second")
    assert renamed.metadata.managedFields[0].manager == "second"
    entry.fieldsV1.Raw = b'{"f:a":' * 62 + b"{}" + b"}" * 62
    assert patch(old, op="add", path="/metadata/labels", value={"a": "b"}).metadata.labels == {"a": "b"}
