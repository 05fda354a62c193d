"""The default FlowSchemas come back, and a schema without a priority level is marked."""

from __future__ import annotations

import pytest

from controlplane.api.flow.defaults import AUTO_UPDATE, default_schemas
from controlplane.controllers.cluster.flow_schemas import FlowSchemas
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

SCHEMAS = info_of(FlowSchema).as_type


@pytest.fixture
async def replica():
    made = Replica(await Cluster().start(), [FlowSchemas])
    await made.lead()
    await made.live(1)
    yield made
    await made.stop()


async def test_a_deleted_default_is_created_again(replica) -> None:
    await replica.client.delete(SCHEMAS, "service-accounts", namespace="")
    await replica.live(1)
    names = {one.metadata.name for one in (await replica.client.list(SCHEMAS)).items}
    assert names == {one.metadata.name for one in default_schemas()}


@pytest.mark.parametrize(
    ("is_updated", "level", "dangling"), [("true", "workload-low", "False"), ("false", "missing", "True")]
)
async def test_a_change_of_a_default_lasts_only_with_the_annotation(replica, is_updated, level, dangling) -> None:
    schema = as_message(await replica.client.get(SCHEMAS, "service-accounts", namespace=""), FlowSchema)
    schema.metadata.annotations[AUTO_UPDATE] = is_updated
    schema.spec.priorityLevelConfiguration.name = "missing"
    await replica.client.update(as_unstructured(schema, "flowcontrol.apiserver.k8s.io/v1"))
    await replica.live(1)
    schema = as_message(await replica.client.get(SCHEMAS, "service-accounts", namespace=""), FlowSchema)
    assert (schema.spec.priorityLevelConfiguration.name, schema.status.conditions[0].status) == (level, dangling)
