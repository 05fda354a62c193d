"""Authorization before a leader has created the default roles, and impersonation by an administrator."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.security.identity import ADMINS, node, user
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from tests.unit.api.access.access_support import ALICE, PODS, Gate, RefusedError

SECRETS = pb.ListRequest(resource="secrets")


async def _token(gate: Gate) -> str:
    meta = {"name": "robot", "namespace": "default"}
    await gate.write_directly({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta})
    token, _ = await gate.cluster.api.access.tokens.issue("default", "robot", {})
    return f"Bearer {token}"


async def test_users_have_no_rights_before_a_leader_has_created_the_roles(tmp_path: Path) -> None:
    with pytest.raises(RefusedError, match="cannot list"):
        await Gate(tmp_path).ask(ALICE, "List", SECRETS)


async def test_a_node_cannot_impersonate_while_an_earlier_release_leads(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    with pytest.raises(RefusedError, match="cannot impersonate"):
        await gate.ask(node("n1"), "List", pb.ListRequest(resource="services"), impersonate_user="alice")


async def test_an_impersonated_user_without_a_role_has_no_rights(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    admin = user("root", (ADMINS,))
    for name in ("alice", "system:anonymous", "system:node:n1"):
        with pytest.raises(RefusedError, match="cannot list"):
            await gate.ask(admin, "List", PODS, impersonate_user=name)


async def test_a_token_that_is_not_text_authenticates_nobody(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    signed = (await _token(gate)).rpartition(".")[0]
    with pytest.raises(RefusedError, match="UNAUTHENTICATED"):
        await gate.ask(None, "List", SECRETS, authorization=f"{signed}.\udce9")
