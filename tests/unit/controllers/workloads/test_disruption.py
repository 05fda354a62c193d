"""PodDisruptionBudgets on the real API: their status, and the evictions that they allow."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.client.interface import ApiError, InvalidError, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.controllers.real_api_support import Replica, replica, web
from tests.unit.controllers.workloads.disruption_support import budget, status

REFUSAL = "Cannot evict pod as it would violate the pod's disruption budget."


async def pods(site: Replica) -> list[str]:
    return [pod.metadata.name for pod in (await site.client.list(Pod, namespace="default")).items]


async def evict_all(site: Replica) -> tuple[int, list[ApiError]]:
    """Evict all pods at once. Return the number of evictions and the refusals."""
    asked = [site.client.evict(name, namespace="default") for name in await pods(site)]
    outcomes = await asyncio.gather(*asked, return_exceptions=True)
    refusals = [one for one in outcomes if isinstance(one, ApiError)]
    return len(outcomes) - len(refusals), refusals


@pytest.fixture
async def site() -> AsyncIterator[Replica]:
    """A replica, and a Deployment with six pods."""
    async with replica() as made:
        await made.client.create(web("default"))
        await made.live(1.5)
        yield made


@pytest.mark.parametrize(
    ("spec", "desired", "allowed"),
    [
        ({"minAvailable": 4}, 4, 2),
        ({"minAvailable": "50%"}, 3, 3),
        ({"maxUnavailable": 1}, 5, 1),
        ({"maxUnavailable": "20%"}, 4, 2),  # rounded up
        ({"minAvailable": 7}, 7, 0),
    ],
    ids=str,
)
async def test_the_status_says_how_many_pods_may_go(site: Replica, spec: Any, desired: int, allowed: int) -> None:
    await site.client.apply(budget(**spec))
    await site.live(0.3)
    said = await status(site)
    assert (said["expectedPods"], said["currentHealthy"], said["desiredHealthy"]) == (6, 6, desired)
    assert said["disruptionsAllowed"] == allowed
    condition = said["conditions"][0]
    reason = "SufficientPods" if allowed else "InsufficientPods"
    assert (condition["type"], condition["reason"]) == ("DisruptionAllowed", reason)


async def test_evictions_at_the_same_time_take_no_more_than_is_allowed(site: Replica) -> None:
    await site.client.apply(budget(minAvailable=4))
    await site.live(0.3)
    went, refusals = await evict_all(site)
    assert went == 2
    assert {(one.message, one.reason) for one in refusals} == {(REFUSAL, "TooManyRequests")}
    assert refusals[0].causes[0].message == "The disruption budget web does not allow evicting pods currently"
    await site.live(1.5)  # the Deployment replaces the evicted pods
    said = await status(site)
    assert (said["disruptionsAllowed"], said.get("disruptedPods")) == (2, None)


async def test_a_budget_that_was_just_made_is_not_passed_over(site: Replica) -> None:
    await site.manager.stop_leading()  # no controller has computed the budget's status yet
    await site.client.apply(budget(minAvailable=1))
    went, refusals = await evict_all(site)
    assert went == 0
    assert refusals[0].causes[0].message == "The disruption budget web is still being processed by the server."


async def test_pods_of_no_budget_go(site: Replica) -> None:
    await site.client.apply(budget(minAvailable=6, selector={"matchLabels": {"app": "db"}}))
    assert await evict_all(site) == (6, [])
    with pytest.raises(NotFoundError):
        await site.client.evict("nobody", namespace="default")


@pytest.mark.quick
async def test_two_budgets_for_one_pod_are_an_error(site: Replica) -> None:
    for name in ("web", "also"):
        await site.client.apply(budget(name, minAvailable=1))
    await site.live(0.3)
    with pytest.raises(ApiError, match="more than one PodDisruptionBudget"):
        await site.client.evict((await pods(site))[0], namespace="default")


@pytest.mark.quick
@pytest.mark.parametrize(("policy", "goes"), [("IfHealthyBudget", False), ("AlwaysAllow", True)])
async def test_a_pod_that_is_not_ready_goes_as_the_policy_says(site: Replica, policy: str, goes: bool) -> None:
    await site.client.apply(budget(minAvailable=6, unhealthyPodEvictionPolicy=policy))
    sick = await site.client.get(Pod, (await pods(site))[0], namespace="default")
    for condition in sick.status.conditions:
        condition.status = "False"
    await site.client.update_status(sick)
    await site.live(0.3)
    assert (await status(site))["currentHealthy"] == 5
    if goes:
        await site.client.evict(sick.metadata.name, namespace="default")
    else:
        with pytest.raises(ApiError, match="violate"):
            await site.client.evict(sick.metadata.name, namespace="default")


async def test_a_dry_run_takes_nothing(site: Replica) -> None:
    await site.client.apply(budget(maxUnavailable=1))
    await site.live(0.3)
    before = await status(site)
    request = api_pb2.EvictRequest(namespace="default", name=(await pods(site))[0])
    request.options.dry_run = True
    await site.cluster.api.evict(request)
    assert await status(site) == before


async def test_an_eviction_that_is_retried_takes_one_disruption(site: Replica) -> None:
    await site.client.apply(budget(maxUnavailable=2))
    await site.live(0.3)
    await site.manager.stop_leading()
    request = api_pb2.EvictRequest(namespace="default", name=(await pods(site))[0])
    request.options.request_id = b"0123456789abcdef"
    request.options.born_index = 1
    for _ in range(2):
        assert (await site.cluster.api.evict(request)).pod.metadata.name == request.name
    assert (await status(site))["disruptionsAllowed"] == 1
    assert list((await status(site))["disruptedPods"]) == [request.name]


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"minAvailable": 1, "maxUnavailable": 1}, "cannot be both set"),
        ({"minAvailable": -1}, r"spec\.minAvailable"),
        ({"maxUnavailable": "101%"}, "100%"),
        ({"minAvailable": 1, "unhealthyPodEvictionPolicy": "Never"}, r"spec\.unhealthyPodEvictionPolicy"),
    ],
    ids=str,
)
async def test_one_that_makes_no_sense_is_refused(site: Replica, spec: Any, field: str) -> None:
    with pytest.raises(InvalidError, match=field):
        await site.client.apply(budget(**spec))


@pytest.mark.quick
async def test_the_policy_for_unhealthy_pods_frees_no_ready_pod(site: Replica) -> None:
    await site.client.apply(budget(minAvailable=6, unhealthyPodEvictionPolicy="AlwaysAllow"))
    with pytest.raises(ApiError, match="violate"):
        await site.client.evict((await pods(site))[0], namespace="default")
