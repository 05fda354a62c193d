"""The scaler with the real API, controllers and scheduler, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from controlplane.cloud import node_marks
from controlplane.cloud.provider import CloudError
from controlplane.diagnosis.cloud import read_cloud_findings
from controlplane.kube.api_service import REPLICA_HOSTS
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from tests.unit.cloud.elastic_support import QUICK, Site, play
from tests.unit.cloud.scaling_support import HOSTNAME
from tests.unit.controllers.workloads.disruption_support import budget

VOLUMES, BUDGETS = info_of(PersistentVolume).as_type, info_of(PodDisruptionBudget).as_type


def closed(site):
    return [one.metadata.name for one in site.nodes() if node_marks.closed_at_s(one) is not None]


def is_clean(site):
    return not any(one.spec.unschedulable or one.spec.taints or one.metadata.annotations for one in site.nodes())


async def add_volume(site, name):
    term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [name]}]}
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/data"}}
    spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
    await site.client.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})


async def add_replica(site, name):
    made = EndpointSlice(addressType="IPv4")
    made.metadata.namespace, made.metadata.generateName = "default", "kubernetes-"
    made.metadata.labels["kubernetes.io/service-name"], made.metadata.annotations[REPLICA_HOSTS] = "kubernetes", name
    await site.client.create(made)


async def add_bare_pod(site, name):
    made = Pod()
    made.metadata.namespace, made.metadata.generateName, made.spec.nodeName = "default", "bare-", name
    made.spec.containers.add(name="c", image="host")
    await site.client.create(made)


def test_a_group_follows_the_load_although_no_leader_lasts_as_long_as_a_timer():
    async def story(site):
        async def elect_often():
            while True:
                await asyncio.sleep(3)
                await site.elect()

        site.spawn(elect_often())
        await site.scale(14)
        await site.until(lambda: site.ready() == 14, 10)
        assert len(site.machines) == 4
        assert len({time_s for _, time_s in site.added[1:]}) == 1
        one_of_each_node = {pod.spec.nodeName: pod.metadata.name for pod in site.replica.caches.of(Pod).list()}
        kept = {"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "1"}}}
        for name in one_of_each_node.values():  # these stay, so their nodes must be drained
            await site.client.patch(Pod, name, kept, namespace="default")
        await site.scale(3)
        await site.until(lambda: site.ready() == 3, 5)
        site.fewest_ready = 3
        await site.until(lambda: len(site.machines) == 1, 30)
        await asyncio.sleep(15)
        assert (len(site.added), site.fewest_ready, site.ready()) == (4, 2, 3)
        assert is_clean(site)
        assert {"TriggeredScaleUp", "ScaledUpGroup", "ScaleDown"} <= set(site.events.reasons())

    play(story)


def test_an_event_about_a_lasting_state_is_recorded_once():
    async def story(site):
        await site.scale(1, "5")
        await asyncio.sleep(60)
        counts = Counter(site.events.reasons())
        assert (counts["NotTriggerScaleUp"], counts["NoScaleDown"], len(site.added)) == (1, 1, 1)

    play(story)


def test_the_next_leader_grows_a_group_from_size_zero_by_all_needed_machines():
    async def story(site):
        site.group = replace(QUICK, size_min=0)
        await site.until(lambda: not site.machines, 20)
        await site.elect()
        await site.scale(9)
        await site.until(lambda: site.machines, 5)
        assert len(site.machines) == 3

    play(story)


def test_a_machine_that_never_comes_is_replaced_but_an_old_one_without_a_node_is_kept():
    async def story(site):
        site.boot_s = None
        site.machines.append("foreign")
        await asyncio.sleep(35)
        await site.scale(5)
        await site.until(lambda: len(site.added) == 2, 5)
        await site.elect()
        await site.until(lambda: site.removed, 35)
        site.boot_s = 2
        await site.until(lambda: site.ready() == 5, 25)
        assert site.machines == ["m1", "foreign", "m3"]
        assert {"ScaleUpTimedOut", "DeleteUnregistered"} <= set(site.events.reasons())

    play(story)


@pytest.mark.parametrize("error_class", [CloudError, OSError])
@pytest.mark.provokes("OSError: quota exceeded")
def test_a_cloud_that_refuses_to_grow_is_asked_less_and_less_often(error_class):
    class Refusing(Site):
        async def add_machine(self):
            if self.machines:
                raise error_class("quota exceeded")
            await super().add_machine()

    async def story(site):
        await site.scale(12)
        await asyncio.sleep(100)
        assert Counter(site.events.reasons())["FailedToScaleUpGroup"] == 3

    play(story, site_class=Refusing)


@pytest.mark.parametrize("add", [add_volume, add_replica, add_bare_pod])
def test_a_node_is_given_back_for_an_object_that_no_cache_shows(add):
    async def story(site):
        await site.until(lambda: closed(site), 15)
        await site.elect()
        await asyncio.sleep(0.5)
        site.frozen_until_s = dict.fromkeys((VOLUMES, EndpointSlice, Pod), site.clock.monotonic() + 1000)
        await add(site, closed(site)[0])
        await site.until(lambda: not closed(site), 10)
        await asyncio.sleep(30)
        assert not site.removed

    play(story, machines=2)


def test_a_budget_that_closes_during_the_drain_gives_the_node_back():
    async def story(site):
        await site.scale(2)
        await site.until(lambda: closed(site), 15)
        await site.client.apply(budget(minAvailable=2))
        site.fewest_ready = 2
        await site.until(lambda: not closed(site), 25)
        assert (site.fewest_ready, site.removed, is_clean(site)) == (2, [], True)
        assert any(reason == "ScaleDownFailed" and "needs 2 healthy" in text for _, reason, text in site.events.said)

    play(story, machines=2)


def test_switching_scaling_off_removes_our_marks_and_keeps_cluster_autoscalers():
    async def story(site):
        await site.until(lambda: closed(site), 15)
        site.group = None
        await site.until(lambda: is_clean(site), 5)
        await site.client.patch(
            Node, "m1", {"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"}]}}
        )
        await asyncio.sleep(15)
        assert closed(site) == ["m1"]

    play(story, machines=2)


def test_a_failing_provider_gives_one_event_and_a_finding_until_it_works():
    """Regression: a typo in cloud.yaml appeared only in the log."""

    async def story(site):
        site.problem = "cloud.yaml, line 3: unknown key 'node'"
        await asyncio.sleep(30)
        assert site.events.said == [("Warning", "CloudProviderFailed", site.problem)]
        assert [one.what for one in await read_cloud_findings(site.client)] == [site.problem]
        site.problem = ""
        await site.elect()
        await asyncio.sleep(2)
        assert await read_cloud_findings(site.client) == []

    play(story)


@pytest.mark.parametrize("error_class", [CloudError, OSError])
@pytest.mark.provokes("OSError: no route to the cloud")
def test_a_node_is_given_back_if_the_provider_keeps_failing(error_class):
    async def story(site):
        await site.until(lambda: closed(site), 15)
        site.problem, site.error_class = "no route to the cloud", error_class
        await site.until(lambda: is_clean(site), 130)
        assert site.problem in (await read_cloud_findings(site.client))[0].what

    play(story, machines=2)


def test_a_node_is_given_back_if_the_next_leader_cannot_create_the_provider():
    async def story(site):
        await site.until(lambda: closed(site), 15)
        site.problem, site.checks_settings = "cloud.yaml, line 3: unknown key 'node'", True
        await site.elect()
        await site.until(lambda: is_clean(site), 5)

    play(story, machines=2)


@pytest.mark.provokes("KeyError: 'm2'")
def test_a_node_is_given_back_if_its_removal_raises_an_unexpected_exception():
    class Broken(Site):
        async def remove_machine(self, name):
            raise KeyError(name)

    async def story(site):
        await site.until(lambda: closed(site), 15)
        await site.until(lambda: not closed(site), 160)

    play(story, machines=2, site_class=Broken)


def test_a_node_is_given_back_if_the_api_refuses_the_last_check():
    async def story(site):
        await site.until(lambda: closed(site), 15)
        site.forbidden.add(VOLUMES)
        await site.until(lambda: not closed(site), 10)
        assert not site.removed

    play(story, machines=2)


def test_a_node_is_given_back_if_only_the_api_shows_its_volume_after_a_failed_removal():
    """Regression: each check renewed the mark that forbids giving the node back."""

    class Refusing(Site):
        async def remove_machine(self, name):
            self.frozen_until_s[VOLUMES] = self.clock.monotonic() + 1000
            await add_volume(self, name)
            raise CloudError("try again")

    async def story(site):
        await site.until(lambda: closed(site), 15)
        await site.until(lambda: not closed(site), 150)

    play(story, machines=2, site_class=Refusing)


def test_no_node_is_marked_while_the_budgets_cannot_be_listed_and_a_finding_says_so():
    async def story(site):
        site.group = None
        site.forbidden.add(BUDGETS)
        await site.elect()
        await site.stop_leaders(keep=1)
        site.group = QUICK
        await asyncio.sleep(70)
        assert is_clean(site)
        assert "cannot list poddisruptionbudgets" in (await read_cloud_findings(site.client))[0].what
        site.forbidden.clear()
        await site.until(lambda: site.removed, 60)
        assert await read_cloud_findings(site.client) == []

    play(story, machines=2)


class CheckedSite(Site):
    """A slow and unreliable cloud that notes every violation of the scaler's invariant."""

    def __init__(self, *args):
        super().__init__(*args)
        self.precious, self.violations = set(), []

    async def add_machine(self):
        await super().add_machine()
        if len(self.machines) > self.group.size_max:
            self.violations.append("more machines than the maximum")

    async def remove_machine(self, name):
        pods = (await self.client.list(Pod, field_selector=f"spec.nodeName={name}")).items
        if name in self.precious or pods:
            self.violations.append(f"{name} was removed while it was needed")
        if self.random.random() >= self.failure_rate:
            ending = self.spawn(self._vanish(name))
            if self.random.random() >= self.failure_rate:
                return await asyncio.shield(ending)
        raise CloudError("injected")

    async def _vanish(self, name):
        await asyncio.sleep(self.random.uniform(0, 10))
        if name in self.machines:
            if name not in closed(self):
                self.violations.append(f"{name} was given back while its machine was being removed")
            await super().remove_machine(name)
        if len(self.machines) < self.group.size_min:
            self.violations.append("fewer machines than the minimum")


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 40))])
def test_no_needed_machine_is_removed_under_random_faults(seed):
    async def story(site):
        chance, site.failure_rate, site.group = site.random, 0.2, replace(QUICK, size_max=8)
        for _ in range(40):
            await asyncio.sleep(chance.uniform(0, 5))
            fault = chance.choice(("load", "leader", "stale", "stale", "object", "object"))
            if fault == "load":
                await site.scale(chance.choice((0, 1, 2, 9)), "1500m")
            elif fault == "leader":
                await site.elect()
            elif fault == "stale":
                kind = chance.choice((Node, Pod, VOLUMES, EndpointSlice))
                site.frozen_until_s[kind] = site.clock.monotonic() + chance.uniform(0, 30)
            elif closed(site) and len(site.precious) < 3:
                name = chance.choice(closed(site))
                await chance.choice((add_volume, add_replica, add_bare_pod))(site, name)
                site.precious.add(name)
        site.failure_rate = 0.0
        await site.scale(1, "1500m")
        await asyncio.sleep(30)
        assert not site.violations
        await site.until(lambda: is_clean(site) and (len(site.machines) == 1 or {*site.machines} <= site.precious), 400)
        assert not site.violations

    play(story, machines=5, seed=seed, site_class=CheckedSite)


@pytest.mark.parametrize("add", [add_volume, add_replica, add_bare_pod])
def test_a_machine_that_never_registers_is_kept_if_an_object_needs_it(add):
    async def story(site):
        site.boot_s = None
        await site.scale(5)
        await site.until(lambda: len(site.added) == 2, 15)
        await add(site, "m2")
        await site.until(lambda: "ScaleUpTimedOut" in site.events.reasons(), 40)
        await asyncio.sleep(10)
        assert "m2" not in site.removed

    play(story)
