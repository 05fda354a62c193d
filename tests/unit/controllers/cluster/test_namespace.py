"""The conditions of a terminating namespace explain why it still exists."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import ApiError, NotFoundError
from controlplane.controllers.cluster.namespace_decide import RemainingContent, report_content
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, NamespaceStatus
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.api.extensions.conversion_support import definition, thing
from tests.unit.controllers.real_api_support import Replica, replica


async def problems(r: Replica) -> dict[str, str]:
    found = await r.client.get(Namespace, "shop")
    return {one.type: one.message for one in found.status.conditions if one.status == "True"}


async def test_the_conditions_name_the_remaining_objects_and_their_finalizers() -> None:
    async with replica() as r:
        await r.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        await r.client.create(ConfigMap(metadata=ObjectMeta(name="a", namespace="shop", finalizers=["example.com/x"])))
        await r.client.delete(Namespace, "shop")
        await r.live(2)
        assert await problems(r) == {
            "NamespaceContentRemaining": "Objects remain: configmaps (1)",
            "NamespaceFinalizersRemaining": "Objects have finalizers: example.com/x (1)",
        }
        held = await r.client.get(ConfigMap, "a", namespace="shop")
        held.metadata.ClearField("finalizers")
        await r.client.update(held)
        await r.live(2)
        with pytest.raises(NotFoundError):
            await r.client.get(Namespace, "shop")


async def test_the_conditions_name_a_custom_resource_without_its_version() -> None:
    async with replica() as r:
        await r.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        await r.cluster.apply(definition())
        await r.kinds.refresh()
        await r.cluster.apply(thing("a", {"namespace": "shop", "finalizers": ["example.com/x"]}, hostPort="h:1"))
        await r.client.delete(Namespace, "shop")
        await r.live(2)
        assert (await problems(r))["NamespaceContentRemaining"] == "Objects remain: things.sea.example.com (1)"


async def test_a_condition_reports_a_refused_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: Any, **__: Any) -> None:
        raise ApiError(Code.PERMISSION_DENIED, "a webhook denied the request", reason="Forbidden")

    async with replica() as r:
        await r.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        await r.client.create(ConfigMap(metadata=ObjectMeta(name="a", namespace="shop")))
        await r.client.delete(Namespace, "shop")
        monkeypatch.setattr(r.client, "delete", refuse)
        await r.live(1)
        assert "a webhook denied the request" in (await problems(r))["NamespaceDeletionContentFailure"]


def test_a_condition_keeps_its_time_until_its_status_changes() -> None:
    status = NamespaceStatus()
    for now_s, pods in ((10, 2), (20, 1)):
        report_content(status, RemainingContent(Counter(pods=pods)), now_s)
    assert {one.lastTransitionTime.seconds for one in status.conditions} == {10}
    report_content(status, RemainingContent(), 30)
    changed = [(one.type, one.status) for one in status.conditions if one.lastTransitionTime.seconds == 30]
    assert changed == [("NamespaceContentRemaining", "False")]


def test_a_message_names_a_limited_number_of_finalizers() -> None:
    status = NamespaceStatus()
    report_content(status, RemainingContent(finalizers=Counter(f"example.com/{i:03}" for i in range(100))), 0)
    assert status.conditions[-1].message.endswith("example.com/019 (1) and 80 more")
