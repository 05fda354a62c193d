"""Authentication and permissions from the view of clients: for every service, on every replica."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.etcd.calls import TOKEN_TTL_S
from controlplane.etcd.cluster import ClusterService
from controlplane.etcd.maintenance import MaintenanceService
from controlplane.pb.etcd import auth_pb2, v3election_pb2, v3lock_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.raft.types import Outcome
from tests.unit.etcd.auth_support import DENIED, NOBODY, Desk, P, grant, populate
from tests.unit.etcd.fakes import FakeContext, Replica, put, refusal_of
from tests.waiting import settle

EMPTY = (Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
BAD_TOKEN = (Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
FAILED = (Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")


@pytest.fixture
async def desk() -> Desk:
    """A replica with authentication enabled."""
    desk = Desk(Replica())
    await populate(desk)
    await desk.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    return desk


# -- logging in


async def test_a_password_gets_a_token_with_the_permissions_of_its_user(desk: Desk) -> None:
    alice = await desk.login("alice")
    assert await desk.put(b"a/1", alice) == 2
    assert await desk.get(b"a/", alice, b"a0") == 1
    assert await refusal_of(desk.put(b"b", alice)) == DENIED
    assert await refusal_of(desk.get(b"a/", alice, b"b")) == DENIED
    root = await desk.login("root")
    assert await desk.put(b"b", root) == 3


async def test_a_failed_login_does_not_reveal_the_reason(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    await desk.users.UserAdd(
        e.AuthUserAddRequest(name="cert-only", options=auth_pb2.UserAddOptions(no_password=True)),
        await desk.login("root"),
    )
    for name, password in (("alice", "wrong"), ("nobody", "pw"), ("cert-only", ""), ("alice", ""), ("", "")):
        assert await refusal_of(desk.login(name, password)) == FAILED
    assert "event=login-refused user='alice'" in caplog.text
    assert "wrong" not in caplog.text


async def test_login_is_refused_while_authentication_is_disabled() -> None:
    desk = Desk(Replica())
    await populate(desk)
    told = await refusal_of(desk.login("alice"))
    assert told == (Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
    assert await desk.put(b"k", FakeContext({"token": "anything"})) == 2, "and a token is not looked at"


async def test_a_missing_or_forged_token_is_refused_without_a_log_entry(desk: Desk) -> None:
    before = len(desk.replica.raft.proposals)
    assert await refusal_of(desk.put(b"a/1", NOBODY)) == EMPTY
    assert await refusal_of(desk.put(b"a/1", FakeContext({"token": "forged"}))) == BAD_TOKEN
    assert await refusal_of(desk.get(b"a/1", NOBODY)) == EMPTY
    assert len(desk.replica.raft.proposals) == before


async def test_a_token_in_the_header_of_json_clients_is_accepted(desk: Desk) -> None:
    token = dict((await desk.login("alice")).invocation_metadata())["token"]
    assert await desk.put(b"a/1", FakeContext({"authorization": token})) == 2
    assert await desk.put(b"a/1", FakeContext({"authorization": f"Bearer {token}"})) == 3


async def test_a_new_password_invalidates_the_old_tokens(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    await desk.users.UserChangePassword(e.AuthUserChangePasswordRequest(name="alice", password="new"), root)
    assert await refusal_of(desk.put(b"a/1", alice)) == BAD_TOKEN
    assert await refusal_of(desk.login("alice")) == FAILED
    await desk.put(b"a/1", await desk.login("alice", "new"))


async def test_the_token_of_a_deleted_user_is_invalid_for_a_new_user_of_that_name(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    await desk.users.UserDelete(e.AuthUserDeleteRequest(name="alice"), root)
    await desk.users.UserAdd(e.AuthUserAddRequest(name="alice", password="pw"), root)
    await desk.users.UserGrantRole(e.AuthUserGrantRoleRequest(user="alice", role="r"), root)
    assert await refusal_of(desk.put(b"a/1", alice)) == BAD_TOKEN


async def test_an_expired_token_is_refused(desk: Desk) -> None:
    alice = await desk.login("alice")
    desk.replica.clock.advance(TOKEN_TTL_S + 1)
    assert await refusal_of(desk.put(b"a/1", alice)) == BAD_TOKEN


async def test_status_needs_no_permission(desk: Desk) -> None:
    status = await desk.users.AuthStatus(e.AuthStatusRequest(), NOBODY)
    assert (status.enabled, status.authRevision) == (True, desk.auth.revision)


# -- secrets


async def test_a_password_appears_only_in_the_request(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    desk = Desk(Replica())
    await populate(desk)
    canary = "canary-5e1f"
    await desk.users.UserAdd(e.AuthUserAddRequest(name="u", password=canary), NOBODY)
    await desk.users.UserChangePassword(e.AuthUserChangePasswordRequest(name="u", password=canary + "2"), NOBODY)
    await desk.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    await desk.login("u", canary + "2")
    logged = b"".join(proposal.payload for proposal in desk.replica.raft.proposals)
    snapshot = b"".join(desk.replica.store.snapshot())
    assert b"scrypt$" in logged
    assert b"scrypt$" in snapshot
    for where in (logged, snapshot, caplog.text.encode()):
        assert canary.encode() not in where
    assert "scrypt" not in caplog.text
    assert desk.auth.token_key not in caplog.text.encode()


async def test_every_change_is_in_the_audit_log_with_its_user_and_operation(
    desk: Desk, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "quarterdeck.auth")
    root = await desk.login("root")
    await grant(desk, "r", P.READ, b"x", b"y", by=root)
    await desk.users.UserRevokeRole(e.AuthUserRevokeRoleRequest(name="alice", role="r"), root)
    lines = [record.getMessage() for record in caplog.records if record.name == "quarterdeck.auth"]
    assert lines == [
        "event=auth-changed by='root' revision=8 change=role-grant-permission name='r' key=b'x' range_end=b'y' kind=0",
        "event=auth-changed by='root' revision=9 change=user-revoke-role name='alice' role='r'",
    ]


async def test_while_authentication_is_disabled_the_audit_log_names_the_certificate(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "quarterdeck.auth")
    desk = Desk(Replica())
    monkeypatch.setattr("controlplane.etcd.calls.caller_of", lambda context: Certified("ops"))
    await desk.users.RoleAdd(e.AuthRoleAddRequest(name="r"), NOBODY)
    assert caplog.messages == ["event=auth-changed by='ops' revision=2 change=role-add name='r'"]


async def test_a_refused_change_is_not_in_the_audit_log(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quarterdeck.auth")
    assert await refusal_of(grant(desk, "r", P.READ, b"x", by=await desk.login("alice"))) == DENIED
    assert not caplog.records


async def test_a_password_hash_from_a_client_is_not_accepted(desk: Desk) -> None:
    request = e.AuthUserChangePasswordRequest(name="alice", hashedPassword="scrypt$1$8$1$AAAA$AAAA")
    code, _ = await refusal_of(desk.users.UserChangePassword(request, await desk.login("root")))
    assert code is Code.INVALID_ARGUMENT
    add = e.AuthUserAddRequest(name="mine", password="pw", hashedPassword="scrypt$1$8$1$AAAA$AAAA")
    await desk.users.UserAdd(add, await desk.login("root"))
    await desk.login("mine")


# -- who may see and change users


async def test_users_see_themselves_and_their_roles_and_root_sees_all(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    users = desk.users
    assert (await users.UserGet(e.AuthUserGetRequest(name="alice"), alice)).roles == ["r"]
    assert (await users.RoleGet(e.AuthRoleGetRequest(role="r"), alice)).perm[0].key == b"a/"
    assert await refusal_of(users.UserGet(e.AuthUserGetRequest(name="root"), alice)) == DENIED
    assert await refusal_of(users.RoleGet(e.AuthRoleGetRequest(role="root"), alice)) == DENIED
    assert await refusal_of(users.UserList(e.AuthUserListRequest(), alice)) == DENIED
    assert await refusal_of(users.RoleList(e.AuthRoleListRequest(), alice)) == DENIED
    assert await refusal_of(users.UserList(e.AuthUserListRequest(), NOBODY)) == EMPTY
    assert (await users.UserList(e.AuthUserListRequest(), root)).users == ["alice", "root"]
    assert (await users.RoleList(e.AuthRoleListRequest(), root)).roles == ["r"]
    assert (await refusal_of(users.UserGet(e.AuthUserGetRequest(name="x"), root)))[
        1
    ] == "etcdserver: user name not found"
    assert (await refusal_of(users.RoleGet(e.AuthRoleGetRequest(role="x"), root)))[
        1
    ] == "etcdserver: role name not found"


async def test_only_root_may_make_administrative_calls(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    guard = desk.replica.authorizer
    await guard.require_root(root)
    await guard.require_user(alice)
    assert await refusal_of(guard.require_root(alice)) == DENIED
    assert await refusal_of(guard.require_root(NOBODY)) == EMPTY
    assert await refusal_of(guard.require_user(NOBODY)) == EMPTY
    await desk.users.AuthDisable(e.AuthDisableRequest(), root)
    await guard.require_root(NOBODY)
    await guard.require_user(NOBODY)


# -- the other services


async def test_reading_transactions_are_checked_like_reads(desk: Desk) -> None:
    alice = await desk.login("alice")
    ops = [e.RequestOp(request_range=e.RangeRequest(key=key)) for key in (b"a/1", b"b")]
    await desk.keys.Txn(e.TxnRequest(success=ops[:1]), alice)
    assert await refusal_of(desk.keys.Txn(e.TxnRequest(success=ops[:1], failure=ops[1:]), alice)) == DENIED
    assert await refusal_of(desk.keys.Txn(e.TxnRequest(success=ops[:1]), NOBODY)) == EMPTY


async def test_a_transaction_is_validated_only_after_its_caller_is_authorized(desk: Desk) -> None:
    """Checking an impossible transaction takes time. Regression: the server did so for callers without permission
    too."""
    alice = await desk.login("alice")
    for key, context, answer in (
        (b"a/1", NOBODY, EMPTY),
        (b"b", alice, DENIED),
        (b"a/1", alice, (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")),
    ):
        twice = [e.RequestOp(request_put=e.PutRequest(key=key))] * 2
        assert await refusal_of(desk.keys.Txn(e.TxnRequest(success=twice), context)) == answer


async def test_a_caller_without_write_permission_cannot_fill_the_quota(desk: Desk) -> None:
    """Regression: a write that exceeded the quota raised the alarm that stops all writes, even if its caller had no
    permission."""
    desk.kv.quota_bytes = 1_000
    big = e.PutRequest(key=b"b", value=bytes(1_000))
    assert await refusal_of(desk.keys.Put(big, NOBODY)) == EMPTY
    assert await refusal_of(desk.keys.Put(big, await desk.login("alice"))) == DENIED
    assert not desk.replica.store.alarms


async def test_compaction_needs_the_right_to_write_every_key(desk: Desk) -> None:
    """Regression: a user who could write one prefix could delete everybody's history."""
    alice, root = await desk.login("alice"), await desk.login("root")
    for _ in range(3):
        await put(desk.kv, b"k")
    assert await refusal_of(desk.keys.Compact(e.CompactionRequest(revision=2), NOBODY)) == EMPTY
    assert await refusal_of(desk.keys.Compact(e.CompactionRequest(revision=2), alice)) == DENIED
    assert desk.kv.compact_revision == 0
    await desk.keys.Compact(e.CompactionRequest(revision=2), root)
    await grant(desk, "r", P.WRITE, b"\0", b"\0", by=root)
    await desk.keys.Compact(e.CompactionRequest(revision=3), alice)


async def test_access_to_a_lease_needs_permission_for_its_keys(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    desk.kv.start()
    leases = desk.leases
    assert await refusal_of(leases.LeaseGrant(e.LeaseGrantRequest(ID=7, TTL=60), NOBODY)) == EMPTY
    await leases.LeaseGrant(e.LeaseGrantRequest(ID=7, TTL=60), alice)
    await put(desk.kv, b"b", lease=7)

    async def renew(context: Any) -> Any:
        async def requests() -> Any:
            yield e.LeaseKeepAliveRequest(ID=7)

        await leases.LeaseKeepAlive(requests(), context)
        return context.written.get_nowait()

    ask = e.LeaseTimeToLiveRequest(ID=7, keys=True)
    assert await refusal_of(renew(alice)) == DENIED
    assert await refusal_of(leases.LeaseTimeToLive(ask, alice)) == DENIED
    assert (await leases.LeaseTimeToLive(e.LeaseTimeToLiveRequest(ID=7), alice)).TTL == 60
    assert await refusal_of(leases.LeaseLeases(e.LeaseLeasesRequest(), alice)) == DENIED
    assert await refusal_of(leases.LeaseRevoke(e.LeaseRevokeRequest(ID=7), alice)) == DENIED
    for call in (
        leases.LeaseTimeToLive(ask, NOBODY),
        leases.LeaseLeases(e.LeaseLeasesRequest(), NOBODY),
        leases.LeaseRevoke(e.LeaseRevokeRequest(ID=7), NOBODY),
        renew(FakeContext()),
    ):
        assert await refusal_of(call) == EMPTY
    assert (await renew(root)).TTL == 60
    assert (await leases.LeaseTimeToLive(ask, root)).keys == [b"b"]
    assert len((await leases.LeaseLeases(e.LeaseLeasesRequest(), root)).leases) == 1
    await leases.LeaseRevoke(e.LeaseRevokeRequest(ID=7), root)
    await desk.kv.stop()


async def test_locks_and_elections_use_the_permissions_of_their_caller(desk: Desk) -> None:
    alice = await desk.login("alice")
    assert (await desk.locks.Lock(v3lock_pb2.LockRequest(name=b"a/lock"), alice)).key.startswith(b"a/lock/")
    assert await refusal_of(desk.locks.Lock(v3lock_pb2.LockRequest(name=b"lock"), alice)) == DENIED
    assert await refusal_of(desk.locks.Lock(v3lock_pb2.LockRequest(name=b"lock"), NOBODY)) == EMPTY
    assert await refusal_of(desk.locks.Unlock(v3lock_pb2.UnlockRequest(key=b"lock/1"), alice)) == DENIED
    campaign = v3election_pb2.CampaignRequest(name=b"a/job", value=b"me")
    led = (await desk.elections.Campaign(campaign, alice)).leader
    leader = await desk.elections.Leader(v3election_pb2.LeaderRequest(name=b"a/job"), alice)
    assert leader.kv.value == b"me"
    assert await refusal_of(desk.elections.Leader(v3election_pb2.LeaderRequest(name=b"a/job"), NOBODY)) == EMPTY
    assert await refusal_of(desk.elections.Resign(v3election_pb2.ResignRequest(leader=led), NOBODY)) == EMPTY
    await desk.elections.Resign(v3election_pb2.ResignRequest(leader=led), alice)
    await settle()


async def test_listing_members_needs_a_user_except_while_a_new_member_joins(desk: Desk) -> None:
    """Regression: anybody could read the cluster's members and their addresses."""
    replica = desk.replica
    cluster = ClusterService(desk.kv, replica.raft, replica.authorizer)
    assert await refusal_of(cluster.MemberList(e.MemberListRequest(), NOBODY)) == EMPTY
    assert len((await cluster.MemberList(e.MemberListRequest(), await desk.login("alice"))).members) == 1
    added = e.MemberAddRequest(peerURLs=["http://10.0.0.4:2380"])
    await cluster.MemberAdd(added, await desk.login("root"))
    assert len((await cluster.MemberList(e.MemberListRequest(linearizable=True), NOBODY)).members) == 2


async def test_an_observer_gets_an_error_when_its_read_permission_is_revoked(desk: Desk) -> None:
    alice, root = await desk.login("alice"), await desk.login("root")
    observing = desk.elections.Observe(v3election_pb2.LeaderRequest(name=b"a/job"), alice)
    next_one = asyncio.ensure_future(anext(observing))
    await settle()
    revoke = e.AuthRoleRevokePermissionRequest(role="r", key=b"a/", range_end=b"a0")
    await desk.users.RoleRevokePermission(revoke, root)
    await put(desk.kv, b"a/job/1", b"secret")
    assert await refusal_of(next_one) == DENIED


# -- replicas that are behind


async def test_a_token_from_one_replica_is_valid_on_another() -> None:
    first = Desk(Replica())
    second = Desk(Replica("r2", join=first.replica))
    await populate(first)
    await first.users.AuthEnable(e.AuthEnableRequest(), NOBODY)
    alice = await first.login("alice")
    assert await second.put(b"a/1", alice) == 2
    second.replica.raft.set_leader("r2")
    assert await second.put(b"a/1", alice) == 3


class Behind:
    """A caller whose replica learns of a change of the auth store only after it has proposed the write."""

    def __init__(self, desk: Desk, changes: list[Command], names: list[str | None]) -> None:
        self.desk = desk
        self.changes = changes
        self.names = names
        self.asked = 0
        propose = desk.replica.raft.propose

        async def overtaken(payload: bytes, *, timeout_ms: int, **options: Any) -> Outcome:
            if self.changes:
                await propose(self.changes.pop(0).SerializeToString(), request_id=b"", timeout_ms=timeout_ms)
            return await propose(payload, timeout_ms=timeout_ms, **options)

        desk.replica.raft.propose = overtaken  # type: ignore[method-assign]

    async def user(self) -> str | None:
        self.asked += 1
        return self.names[min(self.asked, len(self.names)) - 1]


def role_added(number: int) -> Command:
    return Command(auth_role_add=e.AuthRoleAddRequest(name=f"new-{number}"))


async def test_a_write_overtaken_by_a_change_of_the_auth_store_is_proposed_again(desk: Desk) -> None:
    caller = Behind(desk, [role_added(1), role_added(2)], ["alice"])
    answer = await desk.kv.put(e.PutRequest(key=b"a/1"), request_id=b"i" * 16, caller=caller)
    assert answer.header.revision == 2
    assert caller.asked == 3
    again = await desk.kv.put(e.PutRequest(key=b"a/1"), request_id=b"i" * 16, caller=caller)
    assert again.header.revision == 2, "it is one write, however often it was proposed"


async def test_a_write_overtaken_by_a_revocation_is_denied(desk: Desk) -> None:
    revoke = Command(auth_user_revoke_role=e.AuthUserRevokeRoleRequest(name="alice", role="r"))
    caller = Behind(desk, [revoke], ["alice"])
    assert await refusal_of(desk.kv.put(e.PutRequest(key=b"a/1"), caller=caller)) == DENIED
    assert desk.kv.revision == 1


async def test_a_write_that_is_always_overtaken_gives_up(desk: Desk) -> None:
    caller = Behind(desk, [role_added(number) for number in range(50)], ["alice"])
    told = await refusal_of(desk.kv.put(e.PutRequest(key=b"a/1"), caller=caller))
    assert told == (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")


async def test_a_user_of_a_cluster_that_just_enabled_authentication_is_recognised() -> None:
    """The replica does not know about authentication yet. The first proposal has no user name, and the second one has
    the user's."""
    desk = Desk(Replica())
    await populate(desk)
    enable = Command()
    enable.auth_enable.token_key = b"key"
    caller = Behind(desk, [enable], [None, "alice"])
    assert (await desk.kv.put(e.PutRequest(key=b"a/1"), caller=caller)).header.revision == 2


async def test_a_replica_catches_up_before_it_refuses_an_unknown_caller(desk: Desk) -> None:
    """Authentication was disabled elsewhere, or this replica does not know the user yet. The replica catches up with
    the quorum before it refuses a caller."""
    replica = desk.replica
    disable = Command(auth_disable=e.AuthDisableRequest()).SerializeToString()
    barrier = replica.raft.read_barrier

    async def catching_up(*, timeout_ms: int) -> int:
        await replica.raft.propose(disable, request_id=b"", timeout_ms=timeout_ms)
        return await barrier(timeout_ms=timeout_ms)

    replica.raft.read_barrier = catching_up  # type: ignore[method-assign]
    assert await desk.put(b"k", NOBODY) == 2


# -- certificates


class Certified:
    """A verified client certificate with this common name and these organizations."""

    def __init__(self, common_name: str, *organizations: str) -> None:
        self.common_name = common_name
        self.is_admin = "system:masters" in organizations


async def test_a_certificate_names_the_user_unless_a_token_does(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    root_token = await desk.login("root")
    certified: list[Certified | None] = [None]
    monkeypatch.setattr("controlplane.etcd.calls.caller_of", lambda context: certified[0])

    def showing(*subject: str) -> Any:
        certified[0] = Certified(*subject)
        return FakeContext()

    assert await desk.put(b"a/1", showing("alice")) == 2
    assert await refusal_of(desk.put(b"b", showing("alice"))) == DENIED
    assert await refusal_of(desk.put(b"a/1", showing("stranger"))) == DENIED
    assert await refusal_of(desk.leases.LeaseGrant(e.LeaseGrantRequest(TTL=60), showing("stranger"))) == DENIED
    assert await refusal_of(desk.leases.LeaseLeases(e.LeaseLeasesRequest(), showing("stranger"))) == DENIED
    assert await desk.put(b"b", showing("admin", "system:masters")) == 3, "administrators of the cluster are root"
    assert await refusal_of(desk.put(b"a/1", showing("system:node:n1", "system:nodes"))) == DENIED
    showing("stranger")
    assert await desk.put(b"b", root_token) == 4


async def test_only_root_may_defragment_or_hash_the_store(desk: Desk) -> None:
    replica, alice, root = desk.replica, await desk.login("alice"), await desk.login("root")
    service = MaintenanceService(replica.kv, replica.raft, replica.store, replica.authorizer, replica.clock)
    await desk.put(b"a/1", alice)
    for context, refusal in ((alice, DENIED), (NOBODY, EMPTY)):
        assert await refusal_of(service.Defragment(e.DefragmentRequest(), context)) == refusal
        assert await refusal_of(service.Hash(e.HashRequest(), context)) == refusal
    before = await service.Hash(e.HashRequest(), root)
    await service.Defragment(e.DefragmentRequest(), root)
    assert (await service.Hash(e.HashRequest(), root)).hash == before.hash
    assert await desk.get(b"a/1", alice) == 1


async def test_only_root_may_delete_a_role_and_its_users_lose_its_permissions(desk: Desk) -> None:
    alice, request = await desk.login("alice"), e.AuthRoleDeleteRequest(role="r")
    assert await refusal_of(desk.users.RoleDelete(request, alice)) == DENIED
    await desk.put(b"a/1", alice)
    await desk.users.RoleDelete(request, await desk.login("root"))
    assert await refusal_of(desk.put(b"a/1", await desk.login("alice"))) == DENIED
