"""The controllers that delete objects check the store, because their caches and queues may be behind."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.controllers.cluster.cleanup import PodSweeper
from controlplane.controllers.cluster.cleanup_decide import finished_surplus
from controlplane.controllers.cluster.custom_resources import FINALIZER, CustomResourceCleanup
from controlplane.controllers.cluster.gc import GarbageCollector
from controlplane.controllers.cluster.namespace import NamespaceController
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.mock_environment import mock_environment

pytestmark = pytest.mark.quick

DELETED = {"deletionTimestamp": {"seconds": 1}}
OUT_OF_SERVICE = {"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]}


def page(*items: Any) -> SimpleNamespace:
    return SimpleNamespace(items=items, continue_token="", incomplete="")


async def collect_garbage(owner_in_store: ConfigMap | None, owner_kind: str = "ConfigMap") -> Any:
    """Examine an object whose owner is not in the cache. Return the mock of the deletion."""
    owner = {"apiVersion": "v1", "kind": owner_kind, "name": "owner", "uid": "owner"}
    env = mock_environment(ConfigMap(metadata={"name": "owned", "namespace": "default", "ownerReferences": [owner]}))
    env.kinds.all.return_value = [info_of(ConfigMap)]
    env.client.find.return_value = owner_in_store
    await GarbageCollector(env).reconcile("configmaps|default/owned")
    return env.client.discard


async def test_garbage_is_deleted_only_if_it_has_not_changed_since_the_cache_saw_it() -> None:
    assert (await collect_garbage(None)).call_args.kwargs["unchanged"]


async def test_an_object_stays_if_only_the_cache_lacks_its_owner() -> None:
    (await collect_garbage(ConfigMap(metadata={"uid": "owner"}))).assert_not_called()


async def test_an_object_stays_if_the_kind_of_its_owner_is_unknown() -> None:
    (await collect_garbage(None, "Ship")).assert_not_called()


async def test_a_namespace_that_was_created_again_is_not_emptied() -> None:
    env = mock_environment()
    env.client.find.return_value = env.client.update_status.return_value = Namespace(metadata={"name": "shop"})
    env.client.list.return_value = page(Pod())
    await NamespaceController(env).reconcile("shop")
    env.client.discard.assert_not_called()


async def test_a_namespace_keeps_its_other_objects_while_a_pod_remains() -> None:
    env = mock_environment()
    env.kinds.all.return_value = [info_of(ConfigMap)]
    namespace = Namespace(metadata=DELETED, spec={"finalizers": ["kubernetes"]})
    env.client.find.return_value = env.client.update_status.return_value = namespace
    env.client.list.side_effect = lambda kind, **_: page(kind()) if kind in (Pod, ConfigMap) else page()
    await NamespaceController(env).reconcile("shop")
    assert [call.args[0] for call in env.client.discard.call_args_list] == [Pod]
    env.client.patch.assert_not_called()


@pytest.mark.parametrize(
    ("is_deleted", "plural", "group", "is_emptied"),
    [
        (True, "ships", "sea.io", True),
        (False, "ships", "sea.io", False),
        (True, "boats", "sea.io", False),
        (True, "ships", "space.io", False),
    ],
)
async def test_only_the_objects_of_a_deleted_definition_are_deleted(
    is_deleted: bool, plural: str, group: str, is_emptied: bool
) -> None:
    env = mock_environment()
    row = KindInfo(Unstructured, "Ship", f"{group}/v1", f"{plural}.v1.{group}", "unstructured", True)
    env.kinds.all.return_value = [row]
    env.client.find.return_value = Unstructured(metadata={"finalizers": [FINALIZER]} | (DELETED if is_deleted else {}))
    env.client.list.return_value = page(Unstructured())
    await CustomResourceCleanup(env).reconcile("ships.sea.io")
    assert env.client.discard.called == is_emptied


@pytest.mark.parametrize(
    ("spec", "ready", "is_removed"),
    [(OUT_OF_SERVICE, "Unknown", True), (OUT_OF_SERVICE, "True", False), ({}, "Unknown", False)],
)
async def test_a_terminating_pod_is_removed_only_from_a_silent_node_that_is_out_of_service(
    spec: Any, ready: str, is_removed: bool
) -> None:
    node = Node(metadata={"name": "n"}, spec=spec, status={"conditions": [{"type": "Ready", "status": ready}]})
    env = mock_environment(node, Pod(metadata=DELETED))
    await PodSweeper(env).reconcile("n")
    assert env.client.discard.called == is_removed


def test_no_finished_pod_is_deleted_below_the_limit() -> None:
    assert finished_surplus([Pod(status={"phase": "Succeeded"})] * 3, limit=4) == []
