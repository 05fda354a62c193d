"""StatefulSets on the real API: names, order, updates, and never two pods of one ordinal, even if nodes are
isolated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from controlplane.client.backup_objects import CLAIMS
from controlplane.client.interface import InvalidError
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.revisions import HASH_LABEL, Revisions
from controlplane.controllers.workloads.statefulset import StatefulSetController
from controlplane.controllers.workloads.statefulset_decide import SetStep, decide
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolumeClaim, Pod
from tests.fakes.api import FakeApi
from tests.unit.controllers import objects
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.workload_rig import Fleet, fleet

pytestmark = pytest.mark.usefixtures("managers_client")

SET = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 3
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: host, command: [sleep]}]}
"""


def template(image: str, **container: Any) -> dict[str, Any]:
    containers = [{"name": "main", "image": image, "command": ["sleep"], **container}]
    return {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": containers}}


async def images(f: Fleet) -> list[str]:
    return [pod.spec.containers[0].image for _, pod in sorted((await f.pods()).items())]


def watch(f: Fleet) -> list[str]:
    """A list that grows with the changes of pods: ``+db-0`` for a creation, ``-db-0`` for a removal."""
    seen: list[str] = []

    def changed(old: Pod | None, new: Pod | None) -> None:
        if old is None and new is not None:
            seen.append(f"+{new.metadata.name}")
        elif new is None and old is not None:
            seen.append(f"-{old.metadata.name}")

    f.caches.of(Pod).on_change(changed)
    return seen


async def test_pods_are_numbered_and_start_and_end_one_after_the_other() -> None:
    async with fleet() as f:
        seen = watch(f)
        assert await f.apply(SET) == []
        for _ in range(15):
            await f.live(0.1)
            assert sum(p.status.phase == "Pending" for p in (await f.pods()).values()) <= 1
        pods = await f.pods()
        assert seen == ["+db-0", "+db-1", "+db-2"]
        labels = pods["db-1"].metadata.labels
        assert labels["statefulset.kubernetes.io/pod-name"] == "db-1"
        assert labels["apps.kubernetes.io/pod-index"] == "1"
        assert (pods["db-1"].spec.hostname, pods["db-1"].spec.subdomain) == ("db-1", "db")
        status = await f.status(StatefulSet, "db")
        assert [status[name] for name in ("replicas", "readyReplicas", "availableReplicas", "updatedReplicas")] == [
            3
        ] * 4
        assert status["currentRevision"] == status["updateRevision"] == labels["controller-revision-hash"]
        await f.apply(SET, replicas=1)
        await f.live(1.5)
        assert seen[3:] == ["-db-2", "-db-1"]


@pytest.mark.parametrize(("policy", "made"), [("OrderedReady", 1), ("Parallel", 3)])
async def test_the_next_pod_waits_for_the_one_before_unless_they_may_start_together(policy: str, made: int) -> None:
    async with fleet() as f:
        f.silent = {"node-0", "node-1", "node-2"}  # the agents are silent, so no pod gets ready
        await f.apply(SET, podManagementPolicy=policy)
        await f.live(0.5)
        assert len(await f.pods()) == made


def step(pods: Sequence[Pod] = (), **spec: Any) -> SetStep:
    stateful_set = StatefulSet(metadata={"name": "db"}, spec={"podManagementPolicy": "Parallel", **spec})
    return decide(stateful_set, "new", "new", pods, node_is_up=lambda _: True, ready_for_s=lambda _: 0.0)


def test_pods_that_may_start_together_are_made_a_few_hundred_at_a_time() -> None:
    first = step(replicas=100_000).create
    assert [ordinal for ordinal, _ in first] == list(range(250))
    made = [Pod(metadata={"name": f"db-{ordinal}"}) for ordinal, _ in first]
    assert step(made, replicas=100_000).create[0] == (250, "new")


def test_a_pod_of_the_highest_ordinal_is_known_again() -> None:
    top = 2**31 - 1
    found = step([Pod(metadata={"name": f"db-{top}"})], replicas=1, ordinals={"start": top})
    assert (found.create, found.status.replicas) == ([], 1)


async def test_an_update_goes_from_the_highest_ordinal_down_to_its_partition() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(1.5)
        seen = watch(f)[3:]
        partition = {"rollingUpdate": {"partition": 1}}
        await f.apply(SET, template=template("host:2"), updateStrategy=partition)
        await f.live(2)
        assert await images(f) == ["host", "host:2", "host:2"]
        await f.client.delete(Pod, "db-0", namespace="default")
        await f.live(1)
        assert await images(f) == ["host", "host:2", "host:2"]
        await f.apply(SET, template=template("host:2"))
        await f.live(2)
        assert await images(f) == ["host:2"] * 3
        status = await f.status(StatefulSet, "db")
        assert status["currentRevision"] == status["updateRevision"]
        assert seen == []


async def test_a_partition_holds_though_the_cache_of_revisions_begins_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a change of leader, the pods below the partition were recreated from the new template."""
    async with fleet() as f:
        await f.apply(SET)
        await f.live(1.5)
        partition = {"rollingUpdate": {"partition": 1}}
        await f.apply(SET, template=template("host:2"), updateStrategy=partition)
        await f.live(2)
        with monkeypatch.context() as late:
            late.setattr(Revisions, "of", lambda *_: [])
            await f.client.delete(Pod, "db-2", namespace="default")
            await f.live(1)
        await f.client.delete(Pod, "db-0", namespace="default")
        await f.live(1)
        assert await images(f) == ["host", "host:2", "host:2"]


def numbered(ordinal: int, revision: str, *, ready: bool = True) -> Pod:
    pod = Pod(metadata={"name": f"db-{ordinal}", "labels": {"controller-revision-hash": revision}})
    pod.spec.nodeName, pod.status.phase = "node-0", "Running"
    pod.status.conditions.add(type="Ready", status="True" if ready else "False")
    return pod


@pytest.mark.parametrize(
    ("most", "down", "stopped"),
    [
        (None, (), [4]),
        (None, (0,), [0]),
        ({"intVal": 1}, (0,), [0]),
        ({"intVal": 2}, (), [4, 3]),
        ({"intVal": 2}, (1,), [4, 1]),
        ({"intVal": 2}, (0, 1, 2), [2, 1]),
        (None, (0, 1, 2, 3, 4), [4]),
        ({"type": 1, "strVal": "70%"}, (), [4, 3, 2]),
        ({"type": 1, "strVal": "1%"}, (), [4]),
    ],
)
def test_an_update_stops_as_many_pods_as_may_be_unavailable(
    most: dict[str, Any] | None, down: Sequence[int], stopped: list[int]
) -> None:
    rolling = {} if most is None else {"maxUnavailable": most}
    pods = [numbered(ordinal, "old", ready=ordinal not in down) for ordinal in range(5)]
    doomed = step(pods, replicas=5, updateStrategy={"rollingUpdate": rolling}).delete
    assert [int(pod.metadata.name.removeprefix("db-")) for pod in doomed] == stopped


def test_an_update_waits_for_its_new_pod_even_if_the_old_pods_are_unavailable() -> None:
    pods = [numbered(ordinal, "new" if ordinal == 4 else "old", ready=False) for ordinal in range(5)]
    assert step(pods, replicas=5, updateStrategy={"rollingUpdate": {}}).delete == []


@pytest.mark.parametrize(("ready_for_s", "current"), [(29.0, "old"), (30.0, "new")])
def test_a_revision_becomes_current_only_when_its_pods_are_available(ready_for_s: float, current: str) -> None:
    db = StatefulSet(metadata={"name": "db"}, spec={"replicas": 1, "minReadySeconds": 30})
    found = decide(db, "old", "new", [numbered(0, "new")], node_is_up=lambda _: True, ready_for_s=lambda _: ready_for_s)
    assert found.status.currentRevision == current
    assert found.recheck_s == (1.0 if current == "old" else None)


def test_an_update_to_pods_that_do_not_get_ready_stops_there() -> None:
    pods = [numbered(ordinal, "new" if ordinal > 2 else "old", ready=ordinal < 3) for ordinal in range(5)]
    assert step(pods, replicas=5, updateStrategy={"rollingUpdate": {"maxUnavailable": {"intVal": 2}}}).delete == []


@pytest.mark.parametrize("policy", ["OrderedReady", "Parallel"])
async def test_an_update_of_several_pods_at_once_reaches_all(policy: str) -> None:
    async with fleet() as f:
        strategy = {"rollingUpdate": {"maxUnavailable": 2}}
        await f.apply(SET, replicas=4, podManagementPolicy=policy, updateStrategy=strategy)
        await f.live(2)
        assert await images(f) == ["host"] * 4
        await f.apply(SET, replicas=4, podManagementPolicy=policy, updateStrategy=strategy, template=template("host:2"))
        for _ in range(40):
            await f.live(0.1)
            assert sum(pod.status.phase == "Running" for pod in (await f.pods()).values()) >= 2
        assert await images(f) == ["host:2"] * 4


@pytest.mark.slow
async def test_a_pod_of_a_node_that_is_cut_off_is_not_replaced_until_the_node_has_stopped_it() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(1.5)
        lost = (await f.pods())["db-1"]
        f.silent.add(lost.spec.nodeName)

        def doubles() -> list[str]:
            return [name for name, n in Counter(p.metadata.name for p in f.alive.values()).items() if n > 1]

        for seconds, is_terminating in ((340, False), (30, True)):
            await f.pass_time(seconds)
            assert doubles() == []
            assert (await f.pods())["db-1"].metadata.HasField("deletionTimestamp") == is_terminating
        node = await f.client.get(Node, lost.spec.nodeName)
        assert {c.type: c.status for c in node.status.conditions}["Ready"] == "Unknown"
        waiting = (await f.pods())["db-1"]
        assert (waiting.metadata.uid, waiting.metadata.HasField("deletionTimestamp")) == (lost.metadata.uid, True)
        f.silent.clear()
        for _ in range(30):
            await f.live(0.1)
            assert doubles() == []
        again = (await f.pods())["db-1"]
        assert again.metadata.uid != lost.metadata.uid
        assert again.status.phase == "Running"


async def test_whoever_knows_that_the_node_is_dead_deletes_its_pod_by_force() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(1.5)
        lost = (await f.pods())["db-1"]
        f.silent.add(lost.spec.nodeName)
        await f.pass_time(20)
        await f.client.delete(Pod, "db-1", namespace="default", grace_period_s=0)
        await f.live(1)
        again = (await f.pods())["db-1"]
        assert again.spec.nodeName != lost.spec.nodeName
        assert again.status.phase == "Running"


async def test_a_failed_pod_is_replaced_when_nothing_of_it_runs_any_more() -> None:
    """An eviction makes a pod Failed at once, although its containers still have their grace period."""
    async with fleet() as f:
        await f.apply(SET, replicas=1)
        await f.live(0.5)
        pod = (await f.pods())["db-0"]
        f.silent.add(pod.spec.nodeName)
        pod.status.phase, pod.status.reason = "Failed", "Evicted"
        pod.status.containerStatuses[0].state.running.startedAt.seconds = 1
        await f.client.update_status(pod)
        await f.live(1)
        there = (await f.pods())["db-0"]
        assert (there.metadata.uid, there.metadata.HasField("deletionTimestamp")) == (pod.metadata.uid, True)
        f.silent.clear()
        await f.live(1)
        assert (await f.pods())["db-0"].metadata.uid != pod.metadata.uid


async def test_at_rest_nothing_is_written() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(3)
        before = (await f.client.list(Node)).resource_version
        await f.live(3)
        assert (await f.client.list(Node)).resource_version == before


CLAIM = {"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}}


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (
            {"volumeClaimTemplates": [CLAIM]},
            "spec.volumeClaimTemplates[0].spec.resources[storage]: Required value",
        ),
        ({"podManagementPolicy": "Any"}, "must be 'OrderedReady' or 'Parallel'"),
        (
            {"updateStrategy": {"type": "OnDelete", "rollingUpdate": {"partition": 1}}},
            "only allowed for updateStrategy",
        ),
        ({"replicas": -1}, "must be greater than or equal to 0"),
        ({"updateStrategy": {"rollingUpdate": {"maxUnavailable": 0}}}, "maxUnavailable: Invalid value: 0: cannot be 0"),
        ({"updateStrategy": {"rollingUpdate": {"maxUnavailable": "101%"}}}, "must not be greater than 100%"),
    ],
)
async def test_what_a_stateful_set_cannot_mean_is_refused(changes: dict[str, Any], said: str) -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError) as refused:
            await f.apply(SET, **changes)
        assert said in str(refused.value)


async def test_who_its_pods_are_never_changes() -> None:
    async with fleet(0) as f:
        await f.apply(SET)
        with pytest.raises(InvalidError, match="updates to statefulset spec for fields other than 'replicas'"):
            await f.apply(SET, podManagementPolicy="Parallel")


def deleted_ordinals(stateful_set: StatefulSet, states: str) -> list[int]:
    """Decide one step. Each word describes a pod: its revision, with a question mark if the pod is not ready."""
    pods = []
    for ordinal, state in enumerate(states.split()):
        labels = {HASH_LABEL: state.rstrip("?")}
        pods.append(objects.pod(f"db-{ordinal}", ready=not state.endswith("?"), labels=labels))
    step = decide(stateful_set, "old", "new", pods, node_is_up=lambda _: True, ready_for_s=lambda _: 100)
    return [pods.index(pod) for pod in step.delete]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("spec", "states", "deleted"),
    [
        ({"replicas": 1}, "new new new", [2]),
        ({"replicas": 1}, "new? new", []),
        ({"replicas": 1}, "new new? new?", []),
        ({"replicas": 1, "podManagementPolicy": "Parallel"}, "new new new", [2, 1]),
        ({"replicas": 3}, "old old new", [1]),
        ({"replicas": 2, "updateStrategy": {"type": "OnDelete"}}, "old old", []),
        ({"replicas": 2, "updateStrategy": {"rollingUpdate": {"partition": 1}}}, "old new", []),
        ({"replicas": 2, "podManagementPolicy": "Parallel"}, "old? new?", []),
        ({"replicas": 2, "podManagementPolicy": "Parallel"}, "old? old", [0]),
    ],
)
def test_a_step_deletes_only_the_pods_that_the_policies_allow(
    spec: dict[str, object], states: str, deleted: list[int]
) -> None:
    assert deleted_ordinals(StatefulSet(metadata={"name": "db"}, spec=spec), states) == deleted


@pytest.mark.quick
def test_a_set_that_is_being_deleted_leaves_its_pods_to_the_garbage_collector() -> None:
    stateful_set = StatefulSet(metadata={"name": "db", "deletionTimestamp": {"seconds": 1}})
    assert deleted_ordinals(stateful_set, "new") == []


def scaled_to_zero() -> FakeApi:
    """A set that still has the pod db-0. That pod owns its claim, as the set's earlier retention policy demanded."""
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "template": objects.replica_set().spec.template}
    stateful_set = StatefulSet(metadata={"name": "db", "namespace": "default", "uid": "set"}, spec=spec)
    stateful_set.spec.volumeClaimTemplates.add().metadata.name = "data"
    pod = objects.pod("db-0")
    pod.metadata.ownerReferences.append(controller_reference(stateful_set))
    claim = PersistentVolumeClaim(metadata={"name": "data-db-0", "namespace": "default"})
    claim.spec.accessModes.append("ReadWriteOnce")
    claim.spec.resources.requests["storage"].string = "1Mi"
    claim.metadata.ownerReferences.append(controller_reference(pod))
    api = FakeApi()
    for one in (as_unstructured(stateful_set, "apps/v1"), as_unstructured(claim, "v1"), pod):
        api.put(one)
    return api


@pytest.mark.quick
async def test_a_retained_claim_loses_its_owner_before_that_pod_is_deleted() -> None:
    api = scaled_to_zero()
    await (await with_frozen_caches(api, StatefulSetController)).reconcile("default/db")
    assert not api.all(CLAIMS)[0].metadata.ownerReferences
    assert [kind for _, kind, _ in api.writes if kind.startswith("P")] == ["PersistentVolumeClaim", "Pod"]


@pytest.mark.quick
async def test_no_pod_or_claim_is_changed_until_the_cache_shows_the_last_deletion() -> None:
    api = scaled_to_zero()
    controller = await with_frozen_caches(api, StatefulSetController)
    await controller.reconcile("default/db")
    api.writes.clear()
    await controller.reconcile("default/db")
    assert not {kind for _, kind, _ in api.writes} & {"PersistentVolumeClaim", "Pod"}
