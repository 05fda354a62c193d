"""What clients see of a restore: watches end with a reason, and no lock, election or lease goes on wrongly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.api.server import ApiServer
from controlplane.base.errors import Code
from controlplane.etcd.calls import REQUEST_ID_KEY
from controlplane.etcd.locks import ElectionService, LockService
from controlplane.etcd.restore import LiveRestore
from controlplane.kube.errors import ExpiredError
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd import v3election_pb2 as ve
from controlplane.pb.etcd import v3lock_pb2 as vl
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import RestoreBegin
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.recovery.installation import Installation, count_restore, with_installation
from controlplane.store.restores import RESTORED_TEXT, RESTORES_KEY, Restores
from controlplane.store.snapshot import NO_DIGEST, chained, load, restored_state, split_state
from controlplane.store.store import Store
from tests.unit.etcd.auth_support import DENIED, NOBODY, Desk, populate
from tests.unit.etcd.fakes import FakeContext, Replica, put, refusal_of, refused
from tests.unit.etcd.watch_service_support import Client
from tests.waiting import settle

CONTEXT: Any = FakeContext()
A, B, C = 0xA, 0xB, 0xC
TTL_S = 10


class Cluster:
    """One replica with three leases, and a snapshot."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.kv = self.replica.kv
        self.store = self.replica.store
        self.elections = ElectionService(self.kv, self.replica.authorizer, self.replica.clock)
        self.locks = LockService(self.kv, self.replica.authorizer, self.replica.clock)
        self._restoring = LiveRestore(
            self.kv, self.replica.raft, self.store, self.replica.clock, self.replica.rand, lambda: 1 << 40
        )
        self._saved: list[bytes] = []

    def save(self) -> None:
        self._saved = list(self.store.snapshot())

    async def restore(self) -> None:
        state = with_installation(load(self._saved), Installation.of(load(self.store.snapshot())))
        count_restore(state)
        pieces = list(split_state(state.keyspace, state.auth, state.leases.values()))
        header = SnapshotHeader(cluster_id=self.store.cluster_id, revision=state.header.revision)
        begin = RestoreBegin(id=self.replica.rand.token(16), snapshot=header, total_bytes=sum(map(len, pieces)))
        await self._restoring.begin(begin, state_bytes=1)
        digest = NO_DIGEST
        for number, piece in enumerate(pieces):
            await self._restoring.chunk(begin.id, number, piece)
            digest = chained(digest, piece)
        await self._restoring.commit(begin.id, digest)
        await settle()

    async def campaign(self, lease: int) -> asyncio.Future[ve.CampaignResponse]:
        """Begin a campaign, and return when it has won or waits."""
        request = ve.CampaignRequest(name=b"e", lease=lease, value=b"%x" % lease)
        call = asyncio.ensure_future(self.elections.Campaign(request, CONTEXT))
        await settle()
        return call

    async def resign(self, campaign: asyncio.Future[ve.CampaignResponse]) -> None:
        await self.elections.Resign(ve.ResignRequest(leader=campaign.result().leader), CONTEXT)
        await settle()

    async def renew(self, lease: int) -> int:
        return (await self.kv.lease_keep_alive(e.LeaseKeepAliveRequest(ID=lease))).TTL

    async def wait(self, seconds: int) -> None:
        for _ in range(4 * seconds):
            self.replica.clock.advance(0.25)
            await settle()


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    made = Cluster()
    made.kv.start()
    for lease in (A, B, C):
        await made.kv.lease_grant(e.LeaseGrantRequest(ID=lease, TTL=TTL_S))
    yield made
    await made.kv.stop()


def assert_lost_its_place(call: asyncio.Future[Any]) -> None:
    error: Any = call.exception()
    assert error.code is Code.ABORTED
    assert error.message.startswith(RESTORED_TEXT)


# -- the reason and the count


async def test_open_and_resumed_watches_end_as_compacted_with_the_reason(cluster: Cluster) -> None:
    cluster.save()
    seen = await put(cluster.kv, b"k")
    client = Client(cluster.replica)
    await client.created(key=b"k")
    await cluster.restore()
    ends = [await client.next()]
    await client.created(key=b"k", start_revision=seen + 1)
    ends.append(await client.next())
    await client.end()
    for end in ends:
        assert (end.canceled, end.compact_revision) == (True, cluster.store.revision)
        assert end.cancel_reason.startswith(f"{RESTORED_TEXT} (restore 1)")


async def test_a_stream_that_can_get_no_further_watch_fails_after_the_reason(cluster: Cluster) -> None:
    """Patroni 3 ignored the end of its watch, and never saw another change."""
    cluster.save()
    client = Client(cluster.replica)
    await client.created(key=b"k")
    client.half_close()
    await cluster.restore()
    reason = (await client.next()).cancel_reason
    assert client.serving.done()
    assert await refusal_of(client.serving) == (Code.ABORTED, reason)


async def test_a_compaction_after_a_restore_has_no_reason(cluster: Cluster) -> None:
    cluster.save()
    await cluster.restore()
    listed = cluster.store.revision
    await put(cluster.kv, b"k")
    await cluster.kv.compact(e.CompactionRequest(revision=await put(cluster.kv, b"k")))
    async with cluster.kv.watch(e.WatchCreateRequest(key=b"k", start_revision=listed)) as responses:
        end = await anext(responses)
    assert (end.canceled, end.cancel_reason) == (True, "")


async def test_a_replica_that_learns_of_a_restore_from_a_snapshot_gives_the_reason(cluster: Cluster) -> None:
    behind = Replica()
    behind.store.restore(cluster.store.snapshot())
    cluster.save()
    async with behind.kv.watch(e.WatchCreateRequest(key=b"k")) as responses:
        await cluster.restore()
        behind.store.restore(cluster.store.snapshot())
        assert (await anext(responses)).cancel_reason.startswith(RESTORED_TEXT)


@pytest.mark.parametrize("selector", ["", "app=web"])
async def test_a_watch_of_objects_expires_with_the_cause_restored(cluster: Cluster, selector: str) -> None:
    api = ApiServer(cluster.kv, clock=cluster.replica.clock)
    cluster.save()
    request = api_pb2.WatchRequest(resource="configmaps", label_selector=selector, resource_version="1")
    async with api.watch(request) as events:
        reading = asyncio.ensure_future(anext(events))
        await settle()
        await cluster.restore()
        with pytest.raises(ExpiredError) as caught:
            await reading
    assert (caught.value.reason, [cause.reason for cause in caught.value.causes]) == ("Expired", ["Restored"])


async def test_each_restore_of_the_same_snapshot_raises_the_count_and_divides_the_revisions(cluster: Cluster) -> None:
    api = ApiServer(cluster.kv, clock=cluster.replica.clock)
    cluster.save()
    assert await api.restores(api_pb2.RestoresRequest()) == api_pb2.RestoresResponse(count=0, revision=0)
    for count in (1, 2, 3):
        before = await put(cluster.kv, b"k")
        await cluster.restore()
        answer = await api.restores(api_pb2.RestoresRequest())
        assert answer.count == count
        assert before < answer.revision <= cluster.store.revision


async def test_the_count_begins_again_if_its_key_was_overwritten(cluster: Cluster) -> None:
    await put(cluster.kv, RESTORES_KEY, b"\xff", lease=A)
    assert cluster.store.restores == Restores()
    cluster.save()
    await cluster.restore()
    await cluster.kv.lease_revoke(e.LeaseRevokeRequest(ID=A))
    assert cluster.store.restores.number == 1


async def test_every_user_may_read_the_count_but_no_other_key_of_the_cluster(cluster: Cluster) -> None:
    desk = Desk(cluster.replica)
    cluster.save()
    await cluster.restore()
    await populate(desk)
    await desk.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    alice = await desk.login("alice")
    assert await desk.get(RESTORES_KEY, alice) == 1
    for call in (desk.get(RESTORES_KEY, alice, b"\0"), desk.put(RESTORES_KEY, alice)):
        assert await refusal_of(call) == DENIED


# -- waiting calls


async def test_a_campaign_fails_instead_of_waiting_for_its_own_restored_key(cluster: Cluster) -> None:
    first = await cluster.campaign(A)
    second = await cluster.campaign(B)
    cluster.save()
    await cluster.resign(first)
    again = await cluster.campaign(A)
    await cluster.restore()
    assert_lost_its_place(again)
    last = await cluster.campaign(A)
    assert not last.done()
    await cluster.resign(second)
    assert last.result().leader.lease == A


async def test_a_waiter_whose_key_is_newer_than_the_snapshot_fails_at_once(cluster: Cluster) -> None:
    await cluster.campaign(A)
    cluster.save()
    waiting = await cluster.campaign(B)
    await cluster.restore()
    assert_lost_its_place(waiting)


async def test_a_queue_that_the_restore_has_not_changed_goes_on(cluster: Cluster) -> None:
    first = await cluster.campaign(A)
    second = await cluster.campaign(B)
    cluster.save()
    await cluster.restore()
    assert not second.done()
    assert [await cluster.renew(lease) for lease in (A, B, C)] == [TTL_S] * 3
    await cluster.resign(first)
    assert second.result().leader.lease == B


async def test_a_restored_key_does_not_let_a_former_leader_overtake_the_present_one(cluster: Cluster) -> None:
    first = await cluster.campaign(A)
    await cluster.campaign(B)
    cluster.save()
    await cluster.resign(first)
    await cluster.restore()
    assert_lost_its_place(await cluster.campaign(A))
    assert (await cluster.elections.Leader(ve.LeaderRequest(name=b"e"), CONTEXT)).kv.lease == B


async def test_a_waiter_whose_token_the_restore_has_invalidated_leaves_the_queue(cluster: Cluster) -> None:
    desk = Desk(cluster.replica)
    await populate(desk)
    await desk.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    alice = await desk.login("alice")
    await cluster.locks.Lock(vl.LockRequest(name=b"a/lock", lease=A), alice)
    waiting = asyncio.ensure_future(cluster.locks.Lock(vl.LockRequest(name=b"a/lock", lease=B), alice))
    await settle()
    cluster.save()
    await cluster.restore()
    assert (await refused(waiting)).code is Code.UNAUTHENTICATED
    assert not cluster.store.range(e.RangeRequest(key=b"a/lock/b")).kvs


async def test_a_reused_request_id_does_not_let_a_lock_call_delete_a_forbidden_key(cluster: Cluster) -> None:
    """The store repeats the reply to a known request id without checking any permission."""
    desk = Desk(cluster.replica)
    await put(cluster.kv, b"other/a")
    await populate(desk)
    await desk.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    metadata = dict((await desk.login("alice")).invocation_metadata())
    alice: Any = FakeContext(metadata | {REQUEST_ID_KEY: "ab" * 16})
    await desk.keys.Txn(e.TxnRequest(success=[e.RequestOp(request_put=e.PutRequest(key=b"a/own"))]), alice)
    assert await refusal_of(cluster.locks.Lock(vl.LockRequest(name=b"other", lease=A), alice)) == DENIED
    assert cluster.store.range(e.RangeRequest(key=b"other/a")).kvs


async def test_an_observer_gets_the_restored_leader(cluster: Cluster) -> None:
    first = await cluster.campaign(A)
    await cluster.campaign(B)
    cluster.save()
    await cluster.resign(first)
    leaders: Any = cluster.elections.Observe(ve.LeaderRequest(name=b"e"), CONTEXT)
    assert (await anext(leaders)).kv.lease == B
    coming = asyncio.ensure_future(anext(leaders))
    await cluster.restore()
    assert coming.result().kv.lease == A
    await leaders.aclose()


# -- leases


async def test_a_released_lock_that_returns_expires_although_its_owner_renews_its_lease(cluster: Cluster) -> None:
    first = await cluster.campaign(A)
    cluster.save()
    await cluster.resign(first)
    await cluster.restore()
    waiting = await cluster.campaign(B)
    for _ in range(TTL_S - 1):
        await cluster.wait(1)
        assert (await cluster.renew(A), await cluster.renew(B)) == (0, TTL_S)
    assert not waiting.done()
    await cluster.wait(2)
    assert waiting.result().leader.lease == B


async def test_a_leader_whose_key_the_restore_has_removed_is_told_that_its_lease_has_ended(cluster: Cluster) -> None:
    cluster.save()
    await cluster.campaign(A)
    await cluster.restore()
    assert await cluster.renew(A) == 0
    await cluster.restore()  # the keys are the same now, but the leader may not have asked yet
    assert await cluster.renew(A) == 0


async def test_a_lease_that_had_ended_returns_with_its_keys_but_is_not_renewed(cluster: Cluster) -> None:
    await put(cluster.kv, b"k", lease=A)
    cluster.save()
    await cluster.kv.lease_revoke(e.LeaseRevokeRequest(ID=A))
    await cluster.restore()
    left = await cluster.kv.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=A, keys=True))
    assert (left.TTL, list(left.keys), await cluster.renew(A)) == (TTL_S, [b"k"], 0)


async def test_a_lease_whose_keys_only_had_other_values_is_renewed(cluster: Cluster) -> None:
    await put(cluster.kv, b"k", b"saved", lease=A)
    cluster.save()
    await put(cluster.kv, b"k", b"later", lease=A)
    await cluster.restore()
    assert await cluster.renew(A) == TTL_S


async def test_leases_stay_rewound_in_snapshots_and_all_are_rewound_in_a_new_cluster(cluster: Cluster) -> None:
    cluster.save()
    await put(cluster.kv, b"k", lease=A)
    await cluster.restore()
    restarted = Store()
    restarted.restore(cluster.store.snapshot())
    assert [lease.is_rewound for lease in restarted.leases] == [True, False, False]
    founded = load(restored_state(load(cluster.store.snapshot())))
    assert [lease.is_rewound for lease in founded.leases.values()] == [True, True, True]
