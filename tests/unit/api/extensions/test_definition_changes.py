"""Changes of CustomResourceDefinitions may neither make stored objects unreadable nor replace built-in kinds."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kinds import ServedKinds
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.errors import InvalidError
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition
from tests.unit.api.support import Cluster


@pytest.mark.parametrize(
    ("change", "path"),
    [({"scope": "Cluster"}, "spec.scope"), ({"names": {"plural": "ships", "kind": "Boat"}}, "spec.names.kind")],
)
async def test_scope_and_kind_are_immutable(change: dict[str, Any], path: str) -> None:
    """After a change of the scope or kind, the stored objects could neither be read nor deleted."""
    cluster = await Cluster().start()
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))
    await client.apply(definition())
    with pytest.raises(InvalidError, match=rf"{path}: Invalid value: .*: field is immutable"):
        await client.apply(definition(**change))
    await client.apply(definition(names={"plural": "ships", "kind": "Ship", "shortNames": ["sp"]}))


def test_a_definition_does_not_replace_a_kind_that_is_built_in() -> None:
    """Regression: a definition of ``roles.rbac.authorization.k8s.io`` hid all roles."""
    kinds = ServedKinds()
    built_in = kinds.at("rbac.authorization.k8s.io/v1", "roles")
    spec = definition(group="rbac.authorization.k8s.io", names={"plural": "roles", "kind": "Role"})["spec"]
    made = Unstructured()
    set_fields(made, {"spec": spec})
    kinds.set_custom(kinds_of(made))
    assert kinds.at("rbac.authorization.k8s.io/v1", "roles") is built_in
    assert kinds.of_manifest("rbac.authorization.k8s.io/v1", "Role") is built_in
