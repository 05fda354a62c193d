"""The first authorizer with an opinion decides."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.security.identity import node
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from tests.unit.api.access.access_support import Gate, RefusedError, binding


@pytest.mark.parametrize(
    ("groups", "asked", "reason"),
    [
        (("system:masters", "system:nodes"), Attributes("get", "", "nodes", name="n1"), "system:masters may do"),
        (("system:nodes", "ops"), Attributes("get", "", "nodes", name="n1"), "the node authorizer"),
        (("system:nodes", "ops"), Attributes("get", "", "nodes", name="n2"), "RBAC: allowed by"),
        (("system:members", "ops"), Attributes("get", "", "nodes", "log"), "replicas may call kubelets"),
        (("system:nodes",), Attributes("get", "", "nodes", name="n2"), ""),
    ],
)
async def test_the_reason_comes_from_the_first_authorizer_that_allows(
    tmp_path: Path, groups: tuple[str, ...], asked: Attributes, reason: str
) -> None:
    gate = Gate(tmp_path)
    cluster = await gate.cluster.start()
    await gate.write_directly(binding("cluster-admin") | {"subjects": [{"kind": "Group", "name": "ops"}]})
    why = await cluster.api.access.why(UserInfo("system:node:n1", groups), asked)
    assert why.startswith(reason) if reason else not why


async def test_a_denial_of_an_agent_holds_even_if_its_headers_name_an_administrator(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    roles = pb.ListRequest(resource="roles")
    with pytest.raises(RefusedError, match="node n1 may not call LIST: a node does not read 'roles'"):
        await gate.ask(node("n1"), "List", roles, impersonate_user="root", impersonate_group="system:masters")
