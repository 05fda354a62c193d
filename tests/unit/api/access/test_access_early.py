"""Authorization before roles are enforced, and impersonation by an administrator."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.identity import ADMINS, node, user
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from tests.unit.api.access.access_support import ALICE, PODS, Gate, RefusedError

SECRETS = pb.ListRequest(resource="secrets")


async def _token(gate: Gate) -> str:
    meta = {"name": "robot", "namespace": "default"}
    await gate.write_directly({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta})
    token, _ = await gate.cluster.api.access.tokens.issue("default", "robot", {})
    return f"Bearer {token}"


async def test_a_token_grants_nothing_while_an_earlier_release_leads(tmp_path: Path) -> None:
    """An earlier release has no roles: its users may do everything, and its tokens may do nothing."""
    gate = Gate(tmp_path)
    await gate.cluster.start()
    await gate.cluster.kv.delete_range(DeleteRangeRequest(key=b"/quarterdeck/roles"))
    gate.cluster.clock.advance(2)
    await gate.ask(ALICE, "List", SECRETS)
    with pytest.raises(RefusedError, match="cannot list"):
        await gate.ask(None, "List", SECRETS, authorization=await _token(gate))


async def test_a_node_cannot_impersonate_while_an_earlier_release_leads(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    with pytest.raises(RefusedError, match="cannot impersonate"):
        await gate.ask(node("n1"), "List", pb.ListRequest(resource="services"), impersonate_user="alice")


async def test_an_impersonated_node_or_anonymous_caller_lacks_the_permissions_of_users(tmp_path: Path) -> None:
    """The rule that allows all users everything does not apply to nodes and anonymous callers."""
    gate = Gate(tmp_path)
    await gate.cluster.start()
    admin = user("root", (ADMINS,))
    await gate.ask(admin, "List", PODS, impersonate_user="alice")
    for name in ("system:anonymous", "system:node:n1"):
        with pytest.raises(RefusedError, match="cannot list"):
            await gate.ask(admin, "List", PODS, impersonate_user=name)


async def test_a_token_that_is_not_text_authenticates_nobody(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    signed = (await _token(gate)).rpartition(".")[0]
    with pytest.raises(RefusedError, match="UNAUTHENTICATED"):
        await gate.ask(None, "List", SECRETS, authorization=f"{signed}.\udce9")
