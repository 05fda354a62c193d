"""Faults stay within their target, and work on any of its workloads."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.local import LocalDriver
from chaos.cluster.selectors import SELECTORS, TargetError, resolve
from chaos.cluster.target import DEFAULT_TARGET, WorkloadName
from chaos.cluster.undo import BlockedError, DeviationError, ImpossibleError, Injection, Undo, UndoList
from chaos.cluster.workloads import list_messages, read_workload
from chaos.faults import REGISTRY
from chaos.run import steady_state
from chaos.run.trial import undo_entry
from controlplane.base.errors import Code, ConfigError, QuarterdeckError
from controlplane.base.rand import SeededRand
from controlplane.client import UnavailableError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from tests.unit.chaos.shop import CART, DB, LABELS, OWN, Shop

#: These faults hit processes of the cluster, or bring their own objects. A fault without victims must be listed here,
#: or is injected by the test of the invariant.
WITHOUT_PODS = {
    "store-full", "store-defragment", "backups", "backup-loss",
    "machine-backup", "machine-join", "dns-failure",
    "autoscaled-app", "compact", "crowd", "disconnect", "flood", "kubelet-add", "kubelet-cut-off", "kubelet-kill",
    "member-add", "memory-pressure", "node-add", "poison", "tenant",
}  # fmt: skip


async def inject(on: TestCluster, fault: str, *targets: str, **params: Any) -> Injection:
    injection = REGISTRY[fault].plan(on, targets, params, SeededRand(1))
    await REGISTRY[fault].inject(on, injection)
    return injection


async def foreign_objects(shop: Shop) -> list[Any]:
    pods = [pod for name, pod in (await shop.pods()).items() if name not in OWN]
    deployments = await list_messages(shop.client, Deployment)
    return [*pods, *(one for one in deployments if (one.metadata.namespace, one.metadata.name) != ("shop", "cart"))]


@pytest.mark.parametrize("seed", range(3))
async def test_only_faults_of_nodes_touch_pods_outside_the_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Regression: ``qd -n shop chaos run pod-kill`` killed a pod of default/web."""
    shop, rand = await Shop.create(), SeededRand(seed)
    pods, before = await shop.pods(), await foreign_objects(shop)
    groups = {pod.metadata.uid: 2**30 + n for n, pod in enumerate(pods.values())}
    signalled: set[int] = set()
    monkeypatch.setattr(os, "killpg", lambda group, _: signalled.add(group))
    monkeypatch.setattr(LocalDriver, "pod_processes", lambda _: {uid: [group] for uid, group in groups.items()})
    monkeypatch.setattr(LocalDriver, "pod_containers", lambda _: {uid: {"main": n} for uid, n in groups.items()})
    selectors = [*SELECTORS, *(f"pod/{name}" for name in pods), *(f"container/{name}/main" for name in pods)]
    selectors += [f"pod-of/{name}" for name in (CART, DB, "default/deployment/cart", "shop/deployment/cart-canary")]
    workloads = ("", str(DB), "default/deployment/cart", "shop/deployment/cart-canary")
    injected = set()
    async with shop.open(tmp_path, CART, DB) as on:
        on.links = Mock(exists=lambda link: set(link) <= set(on.local.names))
        for fault in REGISTRY.values():
            cases = [(selector, "") for selector in selectors] if fault.target else [("cluster", w) for w in workloads]
            for selector, workload in cases:
                params: dict[str, Any] = {"within_s": 0} if fault.name == "rollout" else {}
                try:
                    victims = resolve(on.seen, selector, rand)
                    injection = fault.plan(on, victims, params | ({"workload": workload} if workload else {}), rand)
                except ConfigError, ImpossibleError:
                    continue
                hits_processes = injection.victims and set(injection.victims) <= set(on.local.names)
                if hits_processes or fault.name in WITHOUT_PODS or (fault.target and not victims):
                    continue
                assert fault.name in {"kill", "pause", "scale", "rollout", "pod-add"}, (fault.name, selector)
                injected.add(fault.name)
                with suppress(QuarterdeckError):  # no controller completes a rollout, and the pod's name is taken
                    await fault.inject(on, injection)
                for undo in injection.undo:
                    await fault.undo(on, undo)
    assert len(injected) == 5
    assert signalled == {groups[pods[name].metadata.uid] for name in OWN}
    assert await foreign_objects(shop) == before


async def test_the_view_has_only_live_pods_that_the_workloads_control(tmp_path: Path) -> None:
    shop = await Shop.create()
    await shop.pod("evicted", ("ReplicaSet", "cart-abc"), phase="Failed")
    async with shop.open(tmp_path, CART, DB) as on:
        assert {pod.name: pod.workload for pod in on.pods.views()} == {
            "cart-1": str(CART), "cart-2": str(CART), "db-0": str(DB),
        }  # fmt: skip
        assert resolve(on.seen, f"pod-of/{DB}", SeededRand(1)) == ("pod/db-0",)
        with pytest.raises(TargetError, match="never touches the pods of another application"):
            resolve(on.seen, "pod/canary", SeededRand(1))


async def test_pods_of_the_same_name_in_two_namespaces_are_told_apart(tmp_path: Path) -> None:
    shop = await Shop.create()
    await shop.workload("StatefulSet", "db", "default")
    await shop.pod("db-0", ("StatefulSet", "db"), "default")
    async with shop.open(tmp_path, replace(DB, namespace="default"), DB) as on:
        assert resolve(on.seen, f"pod-of/{DB}", SeededRand(1)) == ("pod/db-0.shop",)
        assert resolve(on.seen, "pod/db-0.default", SeededRand(1)) == ("pod/db-0.default",)
        for selector in ("pod/db-0", "container/db-0/main"):
            with pytest.raises(TargetError, match=r"several namespaces have this pod; .*db-0\.default, db-0\.shop"):
                resolve(on.seen, selector, SeededRand(1))


@pytest.mark.parametrize("fault", ["scale", "rollout", "pod-add"])
async def test_default_web_is_not_changed_if_a_label_has_chosen_other_pods(tmp_path: Path, fault: str) -> None:
    """Regression: with ``QD_CHAOS_APP=wordpress``, these faults changed default/web."""
    async with (await Shop.create()).open(tmp_path, CART) as on:
        on.target, on.app = DEFAULT_TARGET, "wordpress"
        with pytest.raises(ConfigError, match="use QD_CHAOS_WORKLOAD"):
            REGISTRY[fault].plan(on, (), {}, SeededRand(1))
        on.app = "web"
        assert REGISTRY[fault].plan(on, (), {}, SeededRand(1)).args["workload"] == "default/deployment/web"


async def test_a_scale_is_undone_without_knowing_the_target(tmp_path: Path) -> None:
    shop = await Shop.create()
    async with shop.open(tmp_path, CART, DB) as on:
        on.undo.add("run", await inject(on, "scale", times=3, workload=str(DB)))
        assert await on.read_wanted() == {str(CART): 2, str(DB): 3}
        other = replace(on, target=DEFAULT_TARGET, undo=UndoList(tmp_path / "chaos"))
        await undo_entry(other, other.undo.entries[0])
        assert await on.read_wanted() == {str(CART): 2, str(DB): 1}


async def test_undo_steps_of_earlier_releases_mean_default_web(tmp_path: Path) -> None:
    shop = await Shop.create()
    async with shop.open(tmp_path, CART) as on:
        await REGISTRY["scale"].undo(on, Undo("scale", {"replicas": 6}))  # a missing workload needs no undo
        await shop.workload("Deployment", "web", "default", replicas=18)
        await shop.pod("added", None, "default")
        await REGISTRY["scale"].undo(on, Undo("scale", {"replicas": 6}))
        await REGISTRY["pod-add"].undo(on, Undo("pod-add", {"delete": "added"}))
    assert (await shop.client.get(Deployment, "web", namespace="default")).spec.replicas == 6
    assert "added" not in await shop.pods()


@pytest.mark.parametrize(
    ("fault", "kind", "spec", "why"),
    [
        ("scale", "Deployment", {}, "the autoscaler auto would reverse"),
        ("scale", "DaemonSet", {}, "one pod on each node"),
        ("rollout", "Deployment", {"paused": True}, "it is paused"),
        ("rollout", "StatefulSet", {"updateStrategy": {"type": "OnDelete"}}, "OnDelete"),
        ("pod-add", "DaemonSet", {}, "needs a Deployment"),
    ],
)
async def test_a_fault_that_cannot_work_on_a_workload_says_why(
    tmp_path: Path, fault: str, kind: str, spec: Any, why: str
) -> None:
    shop, name = await Shop.create(), WorkloadName("shop", kind, "odd")
    await shop.workload(kind, "odd", **spec)
    scaler = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "odd"}, "maxReplicas": 3}
    await shop.put("autoscaling/v2", "HorizontalPodAutoscaler", "auto", spec=scaler)
    async with shop.open(tmp_path, name) as on:
        with pytest.raises(ImpossibleError, match=why):
            await inject(on, fault)
    assert (await read_workload(shop.client, name)).metadata.generation == 1


async def test_a_rollout_that_does_not_finish_is_a_deviation(tmp_path: Path) -> None:
    async with (await Shop.create()).open(tmp_path, DB) as on:
        with pytest.raises(DeviationError, match="not complete after 0 s"):
            await inject(on, "rollout", within_s=0)


@pytest.mark.parametrize("seed", range(3))
async def test_a_drain_evicts_only_the_nodes_replaceable_pods_although_answers_get_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    shop = await Shop.create()
    await shop.put("v1", "Node", "node-1", "")
    await shop.pod("daemon", ("DaemonSet", "logs"))
    rand, evict = SeededRand(seed), shop.client.evict

    async def unreliable(name: str, **arguments: Any) -> Any:
        pod = await evict(name, **arguments) if rand.random() < 0.7 else None
        if pod is None or rand.random() < 0.5:
            raise UnavailableError(Code.UNAVAILABLE, "the leader has died")
        return pod

    monkeypatch.setattr(shop.client, "evict", unreliable)
    async with shop.open(tmp_path, CART) as on:
        await inject(on, "drain", "node-1")
    assert set(await shop.pods()) == {"cart-2", "db-0", "job", "elsewhere", "chaos-pair", "daemon"}


@pytest.mark.parametrize("budgets", [["all"], ["all", "second"]])
async def test_a_drain_names_the_budgets_that_block_it(tmp_path: Path, budgets: list[str]) -> None:
    shop = await Shop.create()
    await shop.put("v1", "Node", "node-3", "")
    for name in budgets:
        await shop.put("policy/v1", "PodDisruptionBudget", name, spec={"selector": {"matchLabels": LABELS}})
    async with shop.open(tmp_path, CART) as on:
        with pytest.raises(BlockedError) as blocked:
            await inject(on, "drain", "node-3", within_s=0)
    assert blocked.value.detail == {"node": "node-3", "pods": ["shop/db-0"], "budgets": [f"shop/{n}" for n in budgets]}


async def test_the_steady_state_follows_the_current_number_of_each_workload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = await Shop.create()
    uids = [pod.metadata.uid for pod in (await shop.pods()).values()]
    monkeypatch.setattr(LocalDriver, "pod_processes", lambda _: uids)
    monkeypatch.setattr(steady_state, "_PODS_TIMEOUT_S", 0.0)
    monkeypatch.setattr(steady_state, "_RECOUNT_S", 0.0)
    async with shop.open(tmp_path, CART, DB) as on:
        await steady_state.SteadyState(on, 99)._until_pods_settled()
        await shop.workload("Deployment", "cart", replicas=1)
        await shop.workload("StatefulSet", "db", replicas=2)
        with pytest.raises(steady_state.NotSteadyError, match="shop/statefulset/db wants 2 pods, and 1 of 1 are Ready"):
            await steady_state.SteadyState(on, 3)._until_pods_settled()
