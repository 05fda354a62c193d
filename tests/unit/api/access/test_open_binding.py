"""The binding with which 0.9.0 made every user an administrator, and the groups that owners may have bound."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.base.security.identity import LIMITED, USERS, user
from controlplane.kube.errors import InvalidError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from controlplane.recovery.carry_over import carry_over
from controlplane.recovery.installation import Installation, with_installation
from controlplane.store.snapshot import load
from tests.unit.api.access.access_support import ALICE, PODS, Gate, RefusedError, binding

NAME = "users-may-do-everything"
KIND = kind_of_resource("clusterrolebindings")
KEY = storage.storage_key(KIND, "", NAME)
#: Without this key, a replica of 0.9.0 allows users everything.
IN_FORCE = b"/quarterdeck/roles"


def for_group(name: str, role: str, group: str) -> dict[str, Any]:
    return binding(role) | {"metadata": {"name": name}, "subjects": [{"kind": "Group", "name": group}]}


async def has(gate: Gate, key: bytes) -> bool:
    return bool((await gate.cluster.kv.range(RangeRequest(key=key))).kvs)


@pytest.fixture
async def gate(tmp_path: Path) -> Gate:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    return gate


@pytest.fixture
async def upgraded(gate: Gate) -> Gate:
    """A cluster that has the binding, with a finalizer, and lacks the key."""
    obj = KIND.message(
        metadata={"name": NAME, "finalizers": ["example.com/keep"]},
        roleRef={"kind": "ClusterRole", "name": "cluster-admin"},
        subjects=[{"kind": "Group", "name": USERS}],
    )
    await gate.cluster.kv.put(PutRequest(key=KEY, value=storage.encode(KIND, obj)[0]))
    await gate.cluster.kv.delete_range(DeleteRangeRequest(key=IN_FORCE))
    return gate


async def test_a_new_cluster_is_closed_for_replicas_of_earlier_releases_too(gate: Gate) -> None:
    assert not await has(gate, KEY)
    assert await has(gate, IN_FORCE)


async def test_the_stored_binding_grants_nothing(upgraded: Gate) -> None:
    with pytest.raises(RefusedError, match="cannot list"):
        await upgraded.ask(ALICE, "List", PODS)
    assert not await upgraded.cluster.api.access.may_everything(ALICE, local=False)


async def test_the_leader_deletes_only_that_binding_and_logs_its_subjects(upgraded: Gate, caplog) -> None:
    await upgraded.write_directly(for_group(f"{NAME}-too", "view", USERS))
    await upgraded.cluster.api.bootstrap()
    assert not await has(upgraded, KEY)
    assert await has(upgraded, KEY + b"-too")
    assert await has(upgraded, IN_FORCE)
    assert "role='cluster-admin', subjects=(('Group', 'quarterdeck:users'),)" in caplog.text


async def test_the_binding_cannot_be_created(gate: Gate) -> None:
    with pytest.raises(InvalidError, match="choose another name"):
        await gate.write_directly(for_group(NAME, "cluster-admin", USERS))


async def test_a_restore_does_not_open_the_cluster_for_replicas_of_earlier_releases(upgraded: Gate) -> None:
    saved = load(upgraded.cluster.store.snapshot())
    await upgraded.cluster.api.bootstrap()
    present = Installation.of(load(upgraded.cluster.store.snapshot()))
    restored = with_installation(saved, carry_over(present, Installation.of(saved))).keyspace
    assert restored.get(KEY) is None
    assert restored.get(IN_FORCE) is not None


@pytest.mark.parametrize("group", [USERS, LIMITED])
async def test_an_owners_binding_to_a_group_of_ours_applies_to_exactly_its_members(gate: Gate, group: str) -> None:
    members = {USERS: ALICE, LIMITED: user("bob", [LIMITED])}
    await gate.write_directly(for_group("team", "view", group))
    await gate.ask(members.pop(group), "List", PODS)
    with pytest.raises(RefusedError, match="cannot list"):
        await gate.ask(*members.values(), "List", PODS)
