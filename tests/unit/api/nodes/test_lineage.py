"""A cluster does not command the agent of another one, which would end all its pods."""

from __future__ import annotations

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import NotFoundError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node
from controlplane.store.key_classes import former_lineage_key
from tests.unit.api.session_rig import running
from tests.waiting import settle

EVERYTHING = DeleteRangeRequest(key=b"/registry/", range_end=b"/registry0")


async def greeted(rig, lineage):
    agent = rig.agent("n1")
    agent.lineage = lineage
    await agent.hello()
    return agent


async def test_the_welcome_names_the_lineage_with_which_the_agent_returns():
    async with running() as rig:
        uid = (await rig.client.get(Namespace, "kube-system")).metadata.uid
        assert (await greeted(rig, "")).all("welcome")[0].lineage == uid
        assert (await greeted(rig, uid)).all("assignments")[0].full


async def test_an_agent_of_another_lineage_gets_no_message_and_no_node_and_is_reported_for_a_while():
    async with running() as rig:
        agent = await greeted(rig, "another")
        assert (await agent.error()).code is Code.FAILED_PRECONDITION
        assert agent.told == []
        with pytest.raises(NotFoundError):
            await rig.client.get(Node, "n1")
        guard = rig.replicas[0].sessions.lineage
        assert guard.refused_nodes() == ["n1"]
        rig.clock.advance(60)
        assert guard.refused_nodes() == []


async def test_an_agent_is_admitted_after_its_owner_has_restored_the_snapshot_of_another_cluster():
    async with running() as rig:
        await rig.replicas[0].kv.put(PutRequest(key=former_lineage_key("former")))
        assert (await greeted(rig, "former")).all("welcome")[0].lineage not in ("", "former")


@pytest.mark.parametrize("is_founded_again", [False, True])
async def test_an_open_session_ends_before_it_removes_the_pods_of_an_emptied_store(is_founded_again):
    async with running() as rig:
        agent = await greeted(rig, "")
        await rig.bound_pod("web", "n1")
        await settle()
        await rig.replicas[0].kv.delete_range(EVERYTHING)
        if is_founded_again:
            await rig.replicas[0].api.bootstrap()
        await agent.heartbeat()
        assert (await agent.error()).code in (Code.UNAVAILABLE, Code.FAILED_PRECONDITION)
        assert agent.pods == {"web"}


async def test_an_agent_that_came_before_the_first_leader_gets_no_pod_without_a_lineage():
    async with running() as rig:
        await rig.replicas[0].kv.delete_range(DeleteRangeRequest(key=b"/registry/namespaces/kube-system"))
        agent = await greeted(rig, "")
        await rig.replicas[0].api.bootstrap()
        await rig.bound_pod("web", "n1")
        assert (await agent.error()).code is Code.UNAVAILABLE
        assert agent.pods == set()
