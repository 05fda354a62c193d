"""Nodes with Leases beside nodes with agents: the leader's controllers on the real API, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.errors import Code
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.interface import ConflictError, FencedError
from controlplane.controllers.nodes.kubelet_lifecycle import KubeletLifecycle
from controlplane.controllers.nodes.kubelet_lifecycle_decide import wanted_status
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_mobility import lost_mark
from controlplane.kube.tolerations import patient_toleration_s
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import OpenSession, SessionReport
from controlplane.pb.quarterdeck.v1.api_pb2 import Fence
from controlplane.store.snapshot import load, restored_state
from tests.fakes.api import FakeApi
from tests.unit.controllers import objects
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.nodes.node_leases_support import FENCE, LEASE, NAMESPACE, leader
from tests.waiting import settle

UNREACHABLE = ["unreachable:NoExecute", "unreachable:NoSchedule"]


async def test_a_node_keeps_its_conditions_and_pods_while_its_lease_is_renewed() -> None:
    async with leader("k1", "k2") as c:
        await c.rig.bound_pod("p", "k1")
        await c.live(120)
        assert await c.state("k1") == ("True", "Mine", [])
        assert not (await c.pod()).metadata.HasField("deletionTimestamp")


async def test_a_silent_kubelet_is_unreachable_after_50_seconds_and_loses_its_pods_5_minutes_later() -> None:
    async with leader("k1", "k2") as c:
        pod = await c.rig.bound_pod("p", "k1")
        pod.status.conditions.add(type="Ready", status="True")
        await c.client.update_status(pod)
        await c.live(10)
        c.kubelets.remove("k1")
        await c.live(40)
        assert await c.state("k1") == ("True", "Mine", [])
        await c.live(25)
        assert await c.state("k1") == ("Unknown", "NodeStatusUnknown", UNREACHABLE)
        assert not pod_is_ready(await c.pod())
        await c.live(270)
        assert not (await c.pod()).metadata.HasField("deletionTimestamp")
        await c.live(30)
        assert (await c.pod()).metadata.HasField("deletionTimestamp")


async def test_a_pod_with_its_own_toleration_leaves_a_silent_kubelet_earlier() -> None:
    async with leader("k1", "k2") as c:
        await c.add_impatient_pod("k1")
        c.kubelets.remove("k1")
        await c.live(70)
        assert (await c.pod()).metadata.HasField("deletionTimestamp")


def test_a_pod_of_an_earlier_release_has_no_toleration_and_stays_5_minutes_on_an_unreachable_node() -> None:
    assert patient_toleration_s([], ("node.kubernetes.io/unreachable", "", "NoExecute")) == 300


async def test_a_returned_agent_keeps_its_pods_until_its_taint_is_removed() -> None:
    """The lifecycle controller writes the conditions first, and the taints in a second write."""
    async with leader(lifecycle=False) as c:
        await c.add_agent("a1")
        await c.add_impatient_pod("a1")
        taint = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}
        await c.client.patch(Node, "a1", {"spec": {"taints": [taint]}})
        await c.live(5)
        assert not (await c.pod()).metadata.HasField("deletionTimestamp")


@pytest.mark.quick
async def test_a_heard_node_is_written_once_after_a_restore_without_the_lifecycle_controller() -> None:
    """Regression: `qd status` called the node unknown for ever."""
    async with leader(lifecycle=False) as c:
        await c.add_agent("a1")
        await c.live(5)
        store = c.rig.replicas[0].store
        state = load(store.snapshot())
        store.restore(restored_state(state, revision_bump=RESTORE_REVISIONS, applied_index=store.applied_index))
        await c.live(5)
        version = (await c.client.get(Node, "a1")).metadata.resourceVersion
        assert int(version) > RESTORE_REVISIONS
        await c.live(5)
        assert (await c.client.get(Node, "a1")).metadata.resourceVersion == version


async def test_the_taints_follow_the_conditions_that_a_kubelet_posts() -> None:
    async with leader("k1", "k2") as c:
        await c.live(5)  # the controllers start and read the Leases
        await c.post("k1", "False")
        await c.live(10)
        assert await c.state("k1") == ("False", "Mine", ["not-ready:NoExecute", "not-ready:NoSchedule"])
        await c.post("k1", "True")
        await c.live(5)
        assert await c.state("k1") == ("True", "Mine", [])


async def test_a_conflict_does_not_use_up_the_rate_of_evictions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The taint came 10 s after the conflict, and not in the next run."""
    async with leader("k1", "k2") as c:
        update, conflicts = c.client.update, [ConflictError(Code.ABORTED, "the object has been modified")]

        async def conflict_once(node: Node, *, fence: Fence) -> Node:
            if conflicts and any(taint.effect == "NoExecute" for taint in node.spec.taints):
                raise conflicts.pop()
            return await update(node, fence=fence)

        await c.live(5)
        monkeypatch.setattr(c.client, "update", conflict_once)
        await c.post("k1", "False")
        await settle(300)
        await c.rig.pass_time(1, 0.5)
        assert not conflicts
        await c.live(5)
        assert "not-ready:NoExecute" in (await c.state("k1"))[2]


@pytest.mark.quick
async def test_no_pod_is_evicted_when_all_kubelets_are_silent() -> None:
    async with leader("k1", "k2") as c:
        await c.live(5)
        c.kubelets.remove("k1")
        await c.live(20)
        c.kubelets.remove("k2")
        await c.live(75)
        for name in ("k1", "k2"):
            assert await c.state(name) == ("Unknown", "NodeStatusUnknown", ["unreachable:NoSchedule"])


@pytest.mark.quick
async def test_time_in_which_the_leader_was_stalled_is_not_counted_against_a_kubelet() -> None:
    async with leader("k1", "k2") as c:
        await c.live(10)
        c.kubelets.clear()
        await c.rig.pass_time(120, 120)
        await c.live(20)
        assert await c.state("k1") == ("True", "Mine", [])


async def test_the_leases_of_agents_are_renewed_in_one_write_until_an_agent_is_silent() -> None:
    async with leader() as c:
        for name in ("a1", "a2", "a3"):
            await c.add_agent(name)
        await c.live(10)
        before = await c.lease("a1")
        assert fields_of(before)["spec"]["holderIdentity"] == "a1"
        assert before.metadata.ownerReferences[0].uid == (await c.client.get(Node, "a1")).metadata.uid
        await c.agents.pop("a3").hang_up()
        await c.live(10)
        a1, a2, a3 = [await c.lease(name) for name in ("a1", "a2", "a3")]
        assert a1.metadata.resourceVersion == a2.metadata.resourceVersion != a3.metadata.resourceVersion
        assert fields_of(a1)["spec"]["renewTime"] > fields_of(before)["spec"]["renewTime"]
        assert a1.metadata.uid == before.metadata.uid
        assert [one.manager for one in a1.metadata.managedFields] == ["kubelet"]
        assert (await c.state("a3"))[0] == "Unknown"


async def test_a_changed_lease_does_not_keep_the_others_from_being_renewed() -> None:
    async with leader("k1", "k2") as c:
        await c.manager.stop_leading()
        await c.renew("k1")
        await c.leases.renew((await c.client.list(Node)).items, FENCE)
        assert [len((await c.lease(name)).metadata.ownerReferences) for name in ("k1", "k2")] == [0, 1]


async def test_a_deposed_leader_renews_no_lease() -> None:
    async with leader("k1") as c:
        with pytest.raises(FencedError):
            await c.leases.renew((await c.client.list(Node)).items, Fence(key=LEADER_KEY, mod_revision=1))


async def test_the_only_agent_among_kubelets_has_its_pods_replaced_within_seconds() -> None:
    async with leader("k1", "k2") as c:
        await c.add_agent("a1")
        await c.rig.bound_pod("p", "a1")
        await c.live(10)
        await c.agents.pop("a1").hang_up()
        await c.live(20)
        assert lost_mark(await c.pod())


async def test_an_agent_keeps_its_pods_when_the_kubelets_fall_silent_too() -> None:
    async with leader("k1", "k2") as c:
        await c.add_agent("a1")
        await c.rig.bound_pod("p", "a1")
        await c.live(10)
        c.kubelets.clear()
        await c.agents.pop("a1").hang_up()
        await c.live(30)
        assert (await c.pod()).spec.nodeName == "a1"


async def test_simulated_nodes_do_not_prove_that_a_silent_agent_is_dead() -> None:
    """KWOK often runs beside the control plane, so it is heard while all real nodes are cut off."""
    async with leader("k1", "k2") as c:
        for name in sorted(c.kubelets):
            await c.client.patch(Node, name, {"metadata": {"annotations": {"kwok.x-k8s.io/node": "fake"}}})
        await c.add_agent("a1")
        await c.rig.bound_pod("p", "a1")
        await c.live(10)
        await c.agents.pop("a1").hang_up()
        await c.live(20)
        assert (await c.pod()).spec.nodeName == "a1"


async def test_a_kubelet_can_take_over_the_name_of_a_dead_agent() -> None:
    async with leader("k1", "k2") as c:
        await c.add_agent("n")
        await c.live(10)
        await c.agents.pop("n").hang_up()
        await c.live(5)
        c.kubelets.add("n")
        await c.live(10)
        await c.post("n", "True")
        await c.live(10)
        assert await c.state("n") == ("True", "Mine", [])
        # Without a Lease, the old session of the agent must not count again.
        await c.rig.bound_pod("p", "n")
        c.kubelets.remove("n")
        await c.client.delete(LEASE, "n", namespace=NAMESPACE)
        await c.live(15)
        assert await c.state("n") == ("True", "Mine", [])
        assert (await c.pod()).spec.nodeName == "n"


async def test_nodes_that_register_themselves_get_ranges_that_no_other_node_has() -> None:
    async with leader() as c:
        migrated = Node(metadata=ObjectMeta(name="migrated"))
        migrated.spec.podCIDR = "127.128.1.0/24"
        await c.client.create(migrated)
        await c.client.create(Node(metadata=ObjectMeta(name="fake", annotations={"kwok.x-k8s.io/node": "fake"})))
        for i in range(7):
            await c.client.create(Node(metadata=ObjectMeta(name=f"n{i}")))
        await c.live(5)
        await settle(300)
        ranges = {node.metadata.name: node.spec.podCIDR for node in (await c.client.list(Node)).items}
        expected = {f"n{i}": f"127.128.{i + 2}.0/24" for i in range(6)}
        assert ranges == {**expected, "n6": "", "fake": "", "migrated": "127.128.1.0/24"}


async def test_a_new_node_does_not_get_the_range_of_a_migrated_node_that_is_reconciled_later() -> None:
    async with leader() as c:
        await c.manager.stop_leading()
        migrated = Node(metadata=ObjectMeta(name="migrated"))
        migrated.spec.podCIDR = "127.128.1.0/24"
        for node in (migrated, Node(metadata=ObjectMeta(name="new"))):
            await c.client.create(node)
        await settle(300)
        await c.manager.lead(FENCE)
        await c.live(5)
        await settle(300)
        assert (await c.client.get(Node, "new")).spec.podCIDR == "127.128.2.0/24"


@pytest.mark.parametrize(("lifecycle", "taints"), [(True, []), (False, ["unreachable:NoSchedule"])])
async def test_an_agent_that_kubernetes_has_given_up_becomes_ready_again(lifecycle: bool, taints: list[str]) -> None:
    """If our lifecycle controller is switched off, the one of Kubernetes removes its own taint."""
    async with leader(lifecycle=lifecycle) as c:
        await c.add_agent("a1")
        keys = ("node.kubernetes.io/unreachable", "quarterdeck.dev/suspect")
        await c.client.patch(Node, "a1", {"spec": {"taints": [{"key": key, "effect": "NoSchedule"} for key in keys]}})
        await c.post("a1", "Unknown")
        await c.live(5)
        assert await c.state("a1") == ("True", "SessionOpen", taints)


@pytest.mark.quick
def test_a_node_that_never_posts_its_status_is_unknown_after_a_minute() -> None:
    assert wanted_status(Node(), silent_s=59, wall_ms=0) is None
    status = wanted_status(Node(), silent_s=61, wall_ms=0)
    assert status is not None
    assert {condition.status for condition in status.conditions} == {"Unknown"}


@pytest.mark.quick
async def test_a_kubelet_that_posts_its_status_stays_ready_without_renewing_its_lease() -> None:
    async with leader("k1") as c:
        c.kubelets.clear()
        await c.live(35)
        await c.post("k1", "True")
        await c.live(35)
        assert await c.state("k1") == ("True", "Mine", [])


@pytest.mark.quick
async def test_only_one_of_two_failed_kubelets_gets_the_taint_that_evicts_at_once() -> None:
    async with leader("k1", "k2", "k3", "k4") as c:
        await c.live(5)
        await c.post("k1", "False")
        await c.post("k2", "False")
        await settle(300)
        await c.rig.pass_time(1, 0.5)
        taints = [taint for name in ("k1", "k2") for taint in (await c.state(name))[2]]
        assert taints.count("not-ready:NoExecute") == 1


@pytest.mark.quick
async def test_a_node_with_a_connected_agent_needs_no_lease() -> None:
    api, table = FakeApi(), SessionTable()
    for name in ("agent", "kubelet"):
        api.put(objects.node(name))
    now_s = api.clock.monotonic()
    sessions = [OpenSession(node_name="agent", boot_id="1")]
    table.report(SessionReport(replica="r1", replica_boot_id="1", sequence=1, sessions=sessions), now_s)
    no_leases = SimpleNamespace(observed=(now_s, now_s + 100), of=lambda _name: None)
    controller = await with_frozen_caches(api, lambda env: KubeletLifecycle(env, table, no_leases))
    await controller.reconcile("nodes")
    assert api.writes == [("update_status", "Node", "kubelet")]
