"""Flow control starts, queues and refuses requests so that a noisy caller delays only itself."""

import asyncio
import random
import statistics
from collections import Counter

import pytest

from controlplane.api.flow.capacity import LAG_S_MAX, SEATS_MIN, Capacity
from controlplane.api.flow.report import DUMPS, CallerLoads, dump
from controlplane.api.flow.schemas import SEATS_MAX
from controlplane.base.limits import MIB
from controlplane.kube.users import Attributes, user_named
from tests.unit.api.flow.support import (
    ADMIN,
    GET,
    LIST,
    NOISY,
    PATCH,
    POLITE,
    RENEW,
    Replica,
    refused,
    slowed_down,
    started,
)

QUEUE = {"type": "Queue", "queuing": {"queues": 4, "handSize": 2, "queueLengthLimit": 5}}


@pytest.fixture
async def replica():
    made = Replica()
    yield made
    await made.close()


async def test_a_flood_waits_in_its_own_queue_and_the_rest_of_it_is_refused(replica):
    flood = replica.send(NOISY, GET, 1_000)
    await replica.settle()
    assert len(started(flood)) <= 2 * replica.flow.capacity.seats
    assert 250 < sum(not one.done() for one in flood) <= 300
    error = refused(flood)[0]
    assert (error.reason, error.retry_after_s > 0) == ("TooManyRequests", True)
    assert "FlowSchema service-accounts of priority level workload-low has no room for get pods" in error.message


@pytest.mark.parametrize("flooded", [GET, LIST])
@pytest.mark.parametrize("flooder", [NOISY, ADMIN])
async def test_other_callers_and_renewals_start_during_a_flood(replica, flooder, flooded):
    replica.send(flooder, flooded, 1_000)
    await replica.settle()
    asked = ((POLITE, GET), (POLITE, LIST), (flooder, RENEW), (ADMIN, GET._replace(verb="delete")))
    others = [request for one in asked for request in replica.send(*one)]
    await replica.settle(10)
    assert len(started(others)) == len(asked)


async def test_lease_renewals_get_about_half_of_the_turns_on_a_busy_replica(replica):
    order = []

    async def send(request):
        (await replica.flow.enter(replica.flow.classify(NOISY, request))).close()
        order.append(request)
        replica.clock.advance(0.005)

    await asyncio.gather(*(send(request) for request in (GET,) * 100 + (RENEW,) * 100))
    assert order[:100].count(RENEW) > 40


@pytest.mark.parametrize(
    "report",
    [
        Attributes("update", resource="pods", subresource="status"),
        Attributes("patch", resource="nodes", subresource="status"),
        RENEW,
    ],
)
@pytest.mark.parametrize("new_work", [GET._replace(verb="create"), LIST])
async def test_reports_of_nodes_go_before_new_pods_and_lists_but_do_not_starve_them(replica, report, new_work):
    """Regression: on slow replicas, controllers added pods while the statuses of earlier ones waited for minutes."""
    order = []

    async def send(user, request):
        (await replica.flow.enter(replica.flow.classify(user, request))).close()
        order.append(request)
        replica.clock.advance(0.005)

    nodes = [user_named(f"system:node:n{number}", ["system:nodes"]) for number in range(300)]
    await asyncio.gather(*(send(ADMIN, new_work) for _ in range(300)), *(send(node, report) for node in nodes))
    assert 225 < order[:300].count(report) < 300


@pytest.mark.parametrize(("other_work_s", "starts"), [(0, 1), (0.001, 3), (0.006, 4)])
async def test_a_backlog_gets_longer_turns_on_a_busy_loop(replica, other_work_s, starts):
    """Regression: a saturated leader started one write in each turn, so each needed its own round of Raft."""
    iterations, iteration = Counter(), 0

    async def send():
        (await replica.flow.enter(replica.flow.classify(NOISY, PATCH))).close()
        iterations[iteration] += 1
        replica.clock.advance(0.0014)

    backlog = asyncio.gather(*(send() for _ in range(200)))
    while not backlog.done():
        await asyncio.sleep(0)
        replica.clock.advance(other_work_s)
        iteration += 1
    assert statistics.mode(iterations.values()) == starts


async def test_the_leader_writes_even_if_its_level_has_no_seats(replica):
    replica.flow.configure(slowed_down(nominalConcurrencyShares=0, borrowingLimitPercent=0, limitResponse=QUEUE))
    writing = asyncio.gather(*(replica.flow.pace_leader(NOISY, "update") for _ in range(200)))
    await replica.settle(2_000)
    assert writing.done()


async def test_two_flows_of_one_level_take_turns(replica):
    first = replica.send(POLITE, GET, 300)
    await replica.settle()
    second = replica.send(user_named("system:serviceaccount:apps:third"), GET, 300)
    await replica.settle()
    before = len(started(first)), len(started(second))
    for ticket in started(first)[:40]:
        ticket.close()
    await replica.settle()
    gained = len(started(first)) - before[0], len(started(second)) - before[1]
    assert sum(gained) > 30
    assert min(gained) >= 12


async def test_a_level_that_may_not_borrow_has_its_nominal_seats_only(replica):
    replica.flow.configure(slowed_down(nominalConcurrencyShares=1, borrowingLimitPercent=0, limitResponse=QUEUE))
    requests = replica.send(NOISY, GET, 20)
    await replica.settle()
    assert (len(started(requests)), len(refused(requests))) == (3, 7)


async def test_a_level_without_queues_refuses_at_once(replica):
    limited = {"nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    replica.flow.configure(slowed_down(**limited))
    requests = replica.send(NOISY, GET, 20)
    await replica.settle()
    assert (len(started(requests)), len(refused(requests))) == (3, 17)
    assert "concurrency-limit" in refused(requests)[0].message


async def test_large_bodies_are_limited_by_their_bytes(replica):
    requests = replica.send(ADMIN, PATCH, 500, body_bytes=MIB)
    await replica.settle()
    assert len(started(requests)) == 1
    assert sum(not one.done() for one in requests) == 32


async def test_fewer_large_writes_of_a_flow_run_together_while_the_loop_lags(replica):
    capacity = replica.flow.capacity
    for is_lagging in (False, True):  # one long iteration is not enough
        capacity.observe(replica.clock.monotonic(), 2 * LAG_S_MAX, in_use=1, is_short=False)
        assert capacity.is_lagging is is_lagging
    large = replica.send(NOISY, PATCH, 20, body_bytes=50_000)
    others = replica.send(NOISY, PATCH, 10, body_bytes=1_000) + replica.send(NOISY, LIST, body_bytes=100)
    await replica.settle()
    assert (len(started(large)), len(started(others))) == (2, 11)
    started(large)[0].close()
    await replica.settle()
    assert len(started(large)) == 3
    replica.clock.advance(1.5)
    for ticket in started(others):
        ticket.close()
    await replica.settle()
    assert len(started(large)) == 12


async def use_up_the_burst_of_large_writes(replica, user=NOISY):
    replica.history_grows_too_fast = True
    for size_bytes in (MIB, MIB, MIB, MIB, MIB // 10):
        (await replica.send(user, PATCH, body_bytes=size_bytes)[0]).close()


async def test_slowed_large_writes_delay_neither_small_requests_of_their_flow_nor_other_flows(replica):
    await use_up_the_burst_of_large_writes(replica)
    slowed = replica.send(NOISY, PATCH, 2, body_bytes=MIB // 10)
    others = replica.send(NOISY, PATCH, body_bytes=500) + replica.send(POLITE, PATCH, body_bytes=MIB // 10)
    await replica.settle()
    assert (len(started(slowed)), len(started(others))) == (0, 2)
    for count in (1, 2):
        replica.clock.advance(0.14)
        await asyncio.wait_for(slowed[count - 1], 5)
        await replica.settle()
        assert len(started(slowed)) == count


async def test_many_slowed_flows_do_not_hide_another_flow_of_their_level(replica):
    writers = [user_named(f"system:serviceaccount:apps:writer-{number}") for number in range(40)]
    for writer in writers:
        await use_up_the_burst_of_large_writes(replica, writer)
    for writer in writers:
        replica.send(writer, PATCH, body_bytes=MIB // 10)
    for _ in range(20):
        read = replica.send(POLITE, GET)
        await replica.settle(10)
        (ticket,) = started(read)
        ticket.close()


@pytest.mark.parametrize("response", [QUEUE, {"type": "Reject"}])
async def test_slowed_large_writes_leave_room_for_other_requests_to_wait(replica, response):
    replica.flow.configure(slowed_down(nominalConcurrencyShares=1, borrowingLimitPercent=0, limitResponse=response))
    await use_up_the_burst_of_large_writes(replica)
    slowed = replica.send(NOISY, PATCH, 50, body_bytes=MIB // 10)
    read = replica.send(NOISY, GET)
    await replica.settle()
    assert refused(slowed)
    assert started(read)


async def test_large_writes_that_already_wait_are_slowed_down_too(replica):
    requests = replica.send(NOISY, PATCH, 20, body_bytes=MIB)
    await replica.settle()
    replica.history_grows_too_fast = True
    for _ in requests:
        for ticket in started(requests):
            ticket.close()
        await replica.settle()
    assert len(started(requests)) == 6, "one before the slowdown, the burst of four, and one that overdraws it"


async def test_the_size_of_earlier_lists_limits_the_next_ones(replica):
    for size_bytes, at_once in ((15 * MIB, 1), (2 * MIB, 8)):
        user = user_named(f"lists {size_bytes}")
        first = await replica.send(user, LIST)[0]
        first.answers_with(size_bytes)
        first.close()
        requests = replica.send(user, LIST, 30)
        await replica.settle()
        assert len(started(requests)) == at_once


async def test_a_request_waits_for_a_quarter_of_its_deadline(replica):
    replica.send(NOISY, LIST, 6)
    with pytest.raises(Exception, match=r"\(time-out\)"):
        async with asyncio.timeout(5):
            await replica.send(NOISY, LIST, timeout_s=0.04)[0]


async def test_a_request_whose_client_has_given_up_never_starts(replica):
    running, waiting = replica.send(NOISY, LIST, 6), replica.send(NOISY, LIST, 5)
    await replica.settle()
    for request in waiting[:-1]:
        request.cancel()
    started(running)[0].close()
    await replica.settle()
    assert len(started(waiting)) == 1
    level = replica.flow.levels["workload-low"]
    assert (level.dispatched, level.rejected["cancelled"], level.waiting) == (7, 4, 0)


async def test_retry_after_grows_while_the_queue_stays_full(replica):
    replica.send(NOISY, LIST, 306)
    waits = []
    for _ in range(6):
        again = replica.send(NOISY, LIST, 20)
        await replica.settle(5)
        waits.append(min(error.retry_after_s for error in refused(again)))
        replica.clock.advance(waits[-1])
    assert waits[:5] == sorted(waits[:5])
    assert (waits[0], waits[-1] >= 16) == (1, True)


async def test_only_a_few_expensive_requests_start_in_one_iteration(replica):
    iteration, begun = 0, []

    async def request():
        ticket = await replica.flow.enter(replica.flow.classify(ADMIN, PATCH))
        begun.append(iteration)
        replica.clock.advance(0.003)
        ticket.close()

    requests = [asyncio.create_task(request()) for _ in range(50)]
    while not all(one.done() for one in requests):
        iteration += 1
        await asyncio.sleep(0)
    assert max(map(begun.count, begun)) <= 2


async def test_work_of_the_control_plane_is_never_refused(replica):
    request_class = replica.flow.classify(user_named("system:kube-controller-manager"), PATCH)
    await asyncio.gather(*(replica.flow.pace(request_class) for _ in range(2_000)))
    assert replica.flow.levels["workload-high"].dispatched == 2_000


@pytest.mark.parametrize("seed", range(5))
async def test_nothing_is_held_after_any_order_of_ends_cancellations_and_new_configurations(replica, seed):
    rand = random.Random(seed)
    for _ in range(300):
        user, operation = rand.choice((ADMIN, NOISY, POLITE)), rand.choice((GET, LIST, RENEW))
        replica.send(user, operation, rand.randrange(8), body_bytes=rand.choice((0, 1_000, MIB)))
        for request in rand.sample(replica.requests, min(4, len(replica.requests))):
            if not request.cancel():
                for ticket in started([request]):
                    rand.choice((ticket.close, ticket.free_seats))()
        if rand.random() < 0.05:
            replica.flow.configure(slowed_down(nominalConcurrencyShares=rand.randrange(3), limitResponse=QUEUE))
        replica.clock.advance(rand.random() / 50)
        await replica.settle(rand.randrange(3))
    await replica.close()
    await replica.settle()
    flow = replica.flow
    assert (flow._seats, flow._bytes, flow._waiting_bytes, flow._waiting_levels) == (0, 0, 0, {})
    assert all(one.is_idle for level in flow.levels.values() for one in level.flows.values())


def test_the_seats_shrink_while_the_loop_lags_and_grow_while_requests_wait():
    capacity = Capacity()
    for second in range(20):
        capacity.observe(second, 2 * LAG_S_MAX, in_use=capacity.seats, is_short=True)
    assert capacity.seats == SEATS_MIN
    for second in range(20, 80):
        capacity.observe(second, LAG_S_MAX / 2, in_use=capacity.seats, is_short=True)
    assert capacity.seats == SEATS_MAX
    assert not capacity.observe(80, 1.0, in_use=1, is_short=False)  # one request did not cause this lag


async def test_the_report_and_the_dumps_name_the_noisy_caller(replica):
    loads = CallerLoads(replica.flow, replica.clock)
    replica.send(POLITE, GET, 3)
    replica.send(NOISY, LIST, 400)
    await replica.settle()
    first, second = loads.noisiest(5)
    assert (first.caller, first.operation, first.refused) == (NOISY.name, "list pods", 94)
    assert (second.caller, second.started, second.refused) == (POLITE.name, 3, 0)
    levels, queues, requests = (dump(rows(replica.flow, replica.clock)).splitlines() for rows in DUMPS.values())
    assert levels[-1].replace(" ", "") == "workload-low,2,false,false,300,9,9,94,0,0"
    assert any(line.endswith(NOISY.name) and " 300," in line for line in queues)
    assert len(requests) == 301


async def test_one_huge_list_does_not_stop_the_lists_of_others(replica) -> None:
    (huge,) = replica.send(NOISY, LIST)
    await replica.settle()
    huge.result().answers_with(130 * MIB)
    others = replica.send(POLITE, LIST) + replica.send(ADMIN, LIST)
    await replica.settle()
    assert len(started(others)) == 2


@pytest.mark.parametrize("iterations", range(3, 9))
async def test_an_idle_flow_does_not_wait_for_the_gap_of_a_backlog(replica, iterations):
    async def send(request):
        (await replica.flow.enter(replica.flow.classify(ADMIN, request))).close()
        replica.clock.advance(0.002)

    backlog = asyncio.gather(*(send(PATCH) for _ in range(50)))
    for _ in range(iterations):
        await asyncio.sleep(0)
    quiet = asyncio.create_task(send(GET))
    for _ in range(4):
        await asyncio.sleep(0)
    assert quiet.done()
    assert not backlog.done()
    await backlog
