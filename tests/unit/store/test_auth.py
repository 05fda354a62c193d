"""Users, roles and permissions: etcd's rules for changing them, and the permission checks when a command is applied."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base import limits
from controlplane.base.errors import Code, CorruptStateError, StatusError
from controlplane.pb.etcd import auth_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import AuthEnable, Command, Proposal, Reply
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import AuthRecord
from controlplane.store import auth as auth_module
from controlplane.store.auth import Auth, Permission, check_read, check_write, covers, dump_auth, load_auth, merge
from controlplane.store.keyspace import key_range
from controlplane.store.snapshot import load, restored_state
from controlplane.store.store import Store
from tests.unit.store.support import Driver, check, delete_op, put_op, range_op

P = auth_pb2.Permission
DENIED = "etcdserver: permission denied"
OLD = "etcdserver: revision of auth store is old"
EMPTY = "etcdserver: user name is empty"
OK = ""


class Users:
    """A driver that applies commands on behalf of users."""

    def __init__(self, driver: Driver | None = None) -> None:
        self.driver = driver or Driver()
        self.store = self.driver.store
        self.auth = self.store.auth

    def told(self, command: Command, by: str | None = None, revision: int | None = None) -> str:
        """Apply a command on behalf of the user ``by`` (None: the control plane). Return the reason for a refusal, or
        an empty string."""
        if by is not None:
            command.auth_user = by
            command.auth_revision = self.auth.revision if revision is None else revision
        return self.driver.run(command).rejection.message

    def add(self, name: str, *roles: str, password: str = "hash", by: str | None = None) -> str:
        told = self.told(Command(auth_user_add=e.AuthUserAddRequest(name=name, hashedPassword=password)), by)
        for role in roles:
            assert self.grant(name, role) == OK
        return told

    def grant(self, user: str, role: str, by: str | None = None) -> str:
        return self.told(Command(auth_user_grant_role=e.AuthUserGrantRoleRequest(user=user, role=role)), by)

    def revoke(self, user: str, role: str) -> str:
        return self.told(Command(auth_user_revoke_role=e.AuthUserRevokeRoleRequest(name=user, role=role)))

    def remove(self, name: str) -> str:
        return self.told(Command(auth_user_delete=e.AuthUserDeleteRequest(name=name)))

    def password(self, name: str, password: str) -> str:
        request = e.AuthUserChangePasswordRequest(name=name, hashedPassword=password)
        return self.told(Command(auth_user_change_password=request))

    def role(self, name: str, *permissions: tuple[int, bytes, bytes]) -> str:
        told = self.told(Command(auth_role_add=e.AuthRoleAddRequest(name=name)))
        for permission in permissions:
            assert self.allow(name, *permission) == OK
        return told

    def remove_role(self, name: str) -> str:
        return self.told(Command(auth_role_delete=e.AuthRoleDeleteRequest(role=name)))

    def allow(self, role: str, kind: Any, key: bytes, range_end: bytes = b"") -> str:
        permission = P(permType=kind, key=key, range_end=range_end)
        request = e.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        return self.told(Command(auth_role_grant_permission=request))

    def disallow(self, role: str, key: bytes, range_end: bytes = b"") -> str:
        request = e.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=range_end)
        return self.told(Command(auth_role_revoke_permission=request))

    def enable(self, key: bytes = b"secret", by: str | None = None) -> str:
        return self.told(Command(auth_enable=AuthEnable(token_key=key)), by)

    def disable(self, by: str | None = None) -> str:
        return self.told(Command(auth_disable=e.AuthDisableRequest()), by)

    def put(self, key: bytes, by: str | None, *, revision: int | None = None, **fields: Any) -> str:
        return self.told(Command(put=e.PutRequest(key=key, **fields)), by, revision)


def ready() -> Users:
    """A store with authentication enabled. It has root, and alice, who may write [a, c) and read [b, d)."""
    users = Users()
    users.role("r", (P.WRITE, b"a", b"c"), (P.READ, b"b", b"d"))
    users.add("alice", "r")
    users.add("root", "root")
    assert users.enable() == OK
    return users


# -- changing users and roles


def test_enabling_needs_a_root_user_with_role_root() -> None:
    users = Users()
    assert users.enable() == "etcdserver: root user does not exist"
    users.add("root")
    assert users.enable() == "etcdserver: root user does not have root role"
    assert not users.auth.enabled
    assert users.grant("root", "root") == OK  # nobody has added a role with this name
    assert users.enable(b"first") == OK
    assert (users.auth.enabled, users.auth.token_key) == (True, b"first")
    assert users.enable(b"second") == OK
    assert users.auth.token_key == b"first", "enabling what is enabled changes nothing"


def test_root_cannot_be_locked_out_while_authentication_is_enabled() -> None:
    users = ready()
    users.role("root")
    refused = "etcdserver: invalid auth management"
    assert users.remove("root") == refused
    assert users.revoke("root", "root") == refused
    assert users.remove_role("root") == refused
    assert users.disable() == OK
    assert users.remove_role("root") == OK
    assert users.remove("root") == OK


def test_users_can_be_added_and_deleted() -> None:
    users = Users()
    assert users.add("u") == OK
    assert users.add("u") == "etcdserver: user name already exists"
    assert users.add("") == EMPTY
    assert users.grant("u", "r") == "etcdserver: role name not found"
    assert users.grant("v", "r") == "etcdserver: user name not found"
    assert users.revoke("u", "r") == "etcdserver: role is not granted to the user"
    assert users.password("v", "x") == "etcdserver: user name not found"
    assert users.remove("v") == "etcdserver: user name not found"
    assert users.remove("u") == OK
    assert users.auth.users == []


def test_roles_can_be_added_and_deleted() -> None:
    users = Users()
    assert users.role("r") == OK
    assert users.role("r") == "etcdserver: role name already exists"
    assert users.role("") == "etcdserver: role name is empty"
    assert users.allow("s", P.READ, b"k") == "etcdserver: role name not found"
    assert users.disallow("s", b"k") == "etcdserver: role name not found"
    assert users.disallow("r", b"k") == "etcdserver: permission is not granted to the role"
    assert users.remove_role("s") == "etcdserver: role name not found"
    users.add("u", "r")
    assert users.remove_role("r") == OK
    user = users.auth.user("u")
    assert user is not None
    assert user.roles == (), "a role that is gone is gone from its users"


def test_listings_are_in_order_of_name() -> None:
    users = Users()
    for name in ("b", "a", "c"):
        users.role(name)
        users.add(name, "b", *(["a"] if name == "c" else []))
    assert [user.name for user in users.auth.users] == ["a", "b", "c"]
    assert [role.name for role in users.auth.roles] == ["a", "b", "c"]
    user = users.auth.user("c")
    assert user is not None
    assert user.roles == ("a", "b")


@pytest.mark.parametrize(("key", "range_end"), [(b"", b""), (b"b", b"a"), (b"b", b"b"), (b"", b"\0")])
def test_a_permission_for_an_empty_range_is_refused(key: bytes, range_end: bytes) -> None:
    users = Users()
    users.role("r")
    assert users.allow("r", P.READ, key, range_end) == "etcdserver: invalid auth management"


def test_a_grant_without_a_permission_is_refused() -> None:
    users = Users()
    users.role("r")
    request = e.AuthRoleGrantPermissionRequest(name="r")
    assert users.told(Command(auth_role_grant_permission=request)) == "etcdserver: permission not given"


def test_granting_an_interval_again_replaces_its_permission() -> None:
    users = Users()
    users.role("r", (P.READ, b"k", b"m"), (P.READ, b"k", b"l"), (P.READ, b"a", b""))
    users.allow("r", P.WRITE, b"k", b"l")
    role = users.auth.role("r")
    assert role is not None
    assert role.permissions == ((P.READ, b"a", b""), (P.READ, b"k", b"m"), (P.WRITE, b"k", b"l"))


def test_the_auth_revision_counts_only_changes() -> None:
    users = Users()
    assert users.auth.revision == 1
    users.role("r")
    users.add("root", "root")
    assert users.auth.revision == 4
    users.grant("root", "root")
    users.enable()
    users.enable()
    assert users.auth.revision == 4, "a role granted twice and enabling are no change of what anybody may do"
    users.disable()
    users.disable()
    assert users.auth.revision == 5
    users.role("r")
    assert users.auth.revision == 5


def test_a_new_password_invalidates_credentials_but_a_new_role_does_not() -> None:
    users = Users()
    users.role("r")
    users.add("u")
    first = users.auth.user("u")
    users.grant("u", "r")
    second = users.auth.user("u")
    users.password("u", "other")
    third = users.auth.user("u")
    assert first is not None
    assert second is not None
    assert third is not None
    assert first.credential_revision == second.credential_revision < third.credential_revision
    assert (third.password_hash, third.roles) == ("other", ("r",))
    users.remove("u")
    users.add("u")
    again = users.auth.user("u")
    assert again is not None
    assert again.credential_revision > third.credential_revision


def test_a_user_created_without_a_password_cannot_get_one() -> None:
    users = Users()
    users.add("u", password="")
    users.password("u", "hash")
    user = users.auth.user("u")
    assert user is not None
    assert user.password_hash == ""


def test_names_are_bounded() -> None:
    users = Users()
    longest = "n" * limits.AUTH_NAME_CHARS_MAX
    assert users.add(longest) == OK
    assert users.role(longest) == OK
    assert "the limit is 1024 characters" in users.add(longest + "n")
    assert "the limit is 1024 characters" in users.role(longest + "n")


@pytest.mark.interpreted
def test_users_roles_and_permissions_beyond_their_limits_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AUTH_USERS_MAX", "AUTH_ROLES_MAX", "AUTH_PERMISSIONS_PER_ROLE_MAX"):
        assert getattr(auth_module, name) == getattr(limits, name)
        monkeypatch.setattr(auth_module, name, 2)
    users = Users()
    for name in ("a", "b"):
        assert users.add(name) == OK
        assert users.role(name) == OK
        assert users.allow("a", P.READ, name.encode()) == OK
    assert "too many users" in users.add("c")
    assert "too many roles" in users.role("c")
    assert "too many permissions" in users.allow("a", P.READ, b"c")
    assert users.allow("a", P.WRITE, b"b") == OK, "changing one is not adding one"


def test_a_password_that_was_not_hashed_is_never_proposed() -> None:
    for command in (
        Command(auth_user_add=e.AuthUserAddRequest(name="u", password="cleartext")),
        Command(auth_user_change_password=e.AuthUserChangePasswordRequest(name="u", password="cleartext")),
    ):
        with pytest.raises(StatusError, match="must be hashed") as refusal:
            check(command)
        assert "cleartext" not in str(refusal.value)


# -- intervals


PERMISSIONS = st.lists(
    st.tuples(
        st.sampled_from([P.READ, P.WRITE, P.READWRITE]),
        st.binary(min_size=1, max_size=2),
        st.one_of(st.just(b""), st.just(b"\0"), st.binary(min_size=1, max_size=2)),
    ).filter(lambda it: it[2] in (b"", b"\0") or it[1] < it[2]),
    max_size=6,
)


@given(PERMISSIONS, st.binary(min_size=1, max_size=2), st.one_of(st.just(b""), st.binary(min_size=1, max_size=2)))
def test_merged_intervals_allow_exactly_the_union_of_their_keys(
    permissions: list[tuple[Any, bytes, bytes]], key: bytes, range_end: bytes
) -> None:
    """A range is allowed if every key in it is allowed. The test checks each boundary and the key right after it, which
    represent all keys."""
    wanted = key_range(key, range_end)
    if wanted.high is not None and wanted.high <= wanted.low:
        return
    readable = [key_range(it[1], it[2]) for it in permissions if it[0] != P.WRITE]
    ends = [point for keys in [*readable, wanted] for point in keys if point is not None]
    probes = [point + suffix for point in [*ends, b"\xff\xff\xff"] for suffix in (b"", b"\0", b"\xff")]
    expected = all(any(probe in keys for keys in readable) for probe in probes if probe in wanted)
    grants = merge(Permission(*it) for it in permissions)
    assert covers(grants.read, wanted) == expected


@pytest.mark.parametrize(
    ("wanted", "allowed"),
    [
        ((b"a", b""), True),
        ((b"a", b"c"), True),
        ((b"b", b"d"), True),
        ((b"a", b"d"), True),  # two adjacent permissions combine
        ((b"a", b"d\0"), False),
        ((b"d", b""), False),
        ((b"A", b"b"), False),
        ((b"x", b"\0"), True),
        ((b"y", b"\0"), True),
        ((b"w", b"\0"), False),
        ((b"zz", b"zzz"), True),
    ],
)
def test_a_range_needs_permission_for_all_its_keys(wanted: tuple[bytes, bytes], allowed: bool) -> None:
    grants = merge([Permission(P.READ, b"a", b"c"), Permission(P.READ, b"c", b"d"), Permission(P.READ, b"x", b"\0")])
    assert covers(grants.read, key_range(*wanted)) is allowed
    assert grants.write == ()


def test_an_unknown_type_of_permission_allows_nothing() -> None:
    unknown: Any = 7
    assert merge([Permission(unknown, b"a", b"")]) == ((), ())


# -- permissions at apply


def test_no_permission_is_checked_while_authentication_is_disabled() -> None:
    users = Users()
    assert users.put(b"k", by="") == OK
    assert users.put(b"k", by="nobody") == OK


def test_the_control_plane_itself_may_do_everything() -> None:
    assert ready().put(b"z", by=None) == OK


def test_a_request_without_a_user_is_refused_once_authentication_is_enabled() -> None:
    users = ready()
    assert users.put(b"a", by="") == EMPTY
    for command in (
        Command(compact=e.CompactionRequest(revision=1)),
        Command(lease_grant=e.LeaseGrantRequest(ID=1, TTL=5)),
        Command(auth_role_add=e.AuthRoleAddRequest(name="x")),
    ):
        assert users.told(command, by="") == EMPTY
    assert users.told(Command(lease_grant=e.LeaseGrantRequest(ID=1, TTL=5)), by="alice") == OK


@pytest.mark.parametrize(
    ("command", "told"),
    [
        (Command(put=e.PutRequest(key=b"a")), OK),
        (Command(put=e.PutRequest(key=b"a", prev_kv=True)), DENIED),  # alice may write this key but not read it
        (Command(put=e.PutRequest(key=b"b", prev_kv=True)), OK),
        (Command(put=e.PutRequest(key=b"c")), DENIED),
        (Command(delete_range=e.DeleteRangeRequest(key=b"a", range_end=b"c")), OK),
        (Command(delete_range=e.DeleteRangeRequest(key=b"a", range_end=b"c", prev_kv=True)), DENIED),
        (Command(delete_range=e.DeleteRangeRequest(key=b"b", range_end=b"c", prev_kv=True)), OK),
        (Command(delete_range=e.DeleteRangeRequest(key=b"a", range_end=b"d")), DENIED),
        (Command(delete_range=e.DeleteRangeRequest(key=b"a", range_end=b"\0")), DENIED),
        (Command(txn=e.TxnRequest(success=[put_op(b"a")], failure=[range_op(b"c")])), OK),
        (Command(txn=e.TxnRequest(success=[put_op(b"a")], failure=[put_op(b"z")])), DENIED),
        (Command(txn=e.TxnRequest(success=[put_op(b"a"), range_op(b"a")])), DENIED),
        (Command(txn=e.TxnRequest(success=[delete_op(b"a", b"z")])), DENIED),
        (Command(txn=e.TxnRequest(compare=[e.Compare(key=b"a")], success=[put_op(b"a")])), DENIED),
        (Command(txn=e.TxnRequest(compare=[e.Compare(key=b"b", range_end=b"d")], success=[put_op(b"a")])), OK),
        (Command(txn=e.TxnRequest(compare=[e.Compare(key=b"b", range_end=b"e")], success=[put_op(b"a")])), DENIED),
    ],
)
def test_each_request_needs_permission_for_the_keys_it_uses(command: Command, told: str) -> None:
    users = ready()
    before = users.store.revision
    for key in (b"a", b"b", b"c", b"z"):
        users.put(key, by=None)
    assert users.told(command, by="alice") == told
    if told:
        assert users.store.revision == before + 4, "a refused request has no effect"


def test_a_nested_transaction_needs_permission_for_the_keys_of_all_levels() -> None:
    users = ready()
    inner = e.TxnRequest(failure=[e.RequestOp(request_txn=e.TxnRequest(failure=[put_op(b"z")]))])
    outer = e.TxnRequest(success=[put_op(b"a"), e.RequestOp(request_txn=inner)])
    assert users.told(Command(txn=outer), by="alice") == DENIED


def test_using_a_lease_requires_write_permission_on_all_its_keys() -> None:
    users = ready()
    users.driver.grant(7)
    users.put(b"a", by=None, lease=7)
    assert users.put(b"b", by="alice", lease=7) == OK
    users.put(b"z", by=None, lease=7)
    assert users.put(b"b", by="alice", lease=7) == DENIED
    assert users.told(Command(lease_revoke=e.LeaseRevokeRequest(ID=7)), by="alice") == DENIED
    users.driver.delete(b"z")
    assert users.told(Command(lease_revoke=e.LeaseRevokeRequest(ID=7)), by="alice") == OK


@pytest.mark.parametrize("key", [b"/registry/pods/a", b"/quarterdeck/leader"])
def test_only_root_may_write_the_keys_of_the_control_plane(key: bytes) -> None:
    users = ready()
    users.allow("r", P.READWRITE, b"/", b"\0")
    assert users.put(key, by="alice") == DENIED
    for low, high in ((b"/", b"\0"), (key, b""), (key[:-1], key + b"x")):
        assert users.told(Command(delete_range=e.DeleteRangeRequest(key=low, range_end=high)), by="alice") == DENIED
    assert users.put(b"/registry", by="alice") == OK
    assert users.put(b"/registry0", by="alice") == OK
    check_read(users.auth, "alice", key)
    assert users.put(key, by="root") == OK
    assert users.put(key, by=None) == OK


def test_only_root_changes_the_auth_store() -> None:
    users = ready()
    assert users.add("mallory", by="alice") == DENIED
    assert users.grant("alice", "root", by="alice") == DENIED
    assert users.disable(by="alice") == DENIED
    assert users.disable(by="stranger") == "etcdserver: user name not found"
    assert users.add("bob", by="root") == OK
    users.grant("bob", "root")
    assert users.disable(by="bob") == OK, "the role makes root, not the name"


def test_a_revoked_permission_is_denied_from_that_entry_on() -> None:
    users = ready()
    seen = users.auth.revision
    assert users.put(b"a", by="alice", revision=seen) == OK
    users.disallow("r", b"a", b"c")
    assert users.put(b"a", by="alice", revision=seen) == OLD, "proposed when it was allowed, applied when it is not"
    assert users.put(b"a", by="alice") == DENIED


def test_a_write_refused_for_an_old_auth_revision_may_be_retried_with_the_same_id() -> None:
    """A network that duplicates messages may also propose the request twice. It is applied once."""
    users = ready()

    def put(revision: int) -> Reply:
        command = Command(put=e.PutRequest(key=b"a"), auth_user="alice", auth_revision=revision)
        payload = command.SerializeToString()
        return users.driver.propose(Proposal(request_id=b"one", born_index=users.driver.index, payload=payload))

    old = users.auth.revision
    users.add("somebody")
    assert put(old).rejection.message == OLD
    assert put(old).rejection.message == OLD
    first = put(users.auth.revision).put.header.revision
    assert first == 2
    assert put(users.auth.revision).put.header.revision == put(old).put.header.revision == first
    assert users.store.revision == first


def test_listeners_are_notified_of_changes() -> None:
    users = Users()
    told: list[int] = []
    stop = users.auth.listen(lambda: told.append(users.auth.revision))
    users.role("r")
    users.role("r")
    assert told == [2]
    stop()
    users.role("s")
    assert told == [2]


def test_reads_are_checked_by_the_same_intervals() -> None:
    users = ready()
    check_read(users.auth, "alice", b"b", b"d")
    check_write(users.auth, "alice", b"a", b"c")
    for user, key, code in (("alice", b"a", Code.PERMISSION_DENIED), ("", b"b", Code.INVALID_ARGUMENT)):
        with pytest.raises(StatusError) as refusal:
            check_read(users.auth, user, key)
        assert refusal.value.code is code
    with pytest.raises(StatusError, match=DENIED):
        check_read(users.auth, "nobody", b"b")
    check_read(users.auth, "root", b"anything", b"\0")


# -- snapshots


def test_a_snapshot_holds_the_auth_store() -> None:
    users = ready()
    users.role("root")
    users.add("bob", password="")
    stream = users.driver.snapshot()
    other = Store()
    told: list[bool] = []
    other.auth.listen(lambda: told.append(other.auth.enabled))
    other.restore([stream])
    assert told == [True]
    auth = other.auth
    assert (auth.enabled, auth.revision, auth.token_key) == (True, users.auth.revision, b"secret")
    assert (auth.users, auth.roles) == (users.auth.users, users.auth.roles)
    assert b"".join(other.snapshot()) == stream
    again = Users(Driver(other))
    assert again.put(b"a", by="alice") == OK
    assert again.put(b"z", by="alice") == DENIED


def test_a_cluster_restored_from_a_snapshot_keeps_its_users() -> None:
    users = ready()
    store = Store()
    store.restore(restored_state(load(users.store.snapshot()), revision_bump=1_000, applied_index=1))
    assert (store.auth.enabled, store.auth.users) == (True, users.auth.users)


def test_a_store_that_never_had_users_has_no_records_of_them() -> None:
    assert dump_auth(Auth()) == []
    assert load_auth([]).revision == 1


@pytest.mark.parametrize(
    "records",
    [
        [(ord("U"), b"")],
        [(ord("A"), b""), (ord("A"), b"")],
        [(ord("A"), AuthRecord(enabled=True, revision=3).SerializeToString())],
    ],
    ids=["no-head", "two-heads", "enabled-without-root"],
)
def test_an_inconsistent_auth_store_is_refused_as_corrupt(records: list[tuple[int, bytes]]) -> None:
    with pytest.raises(CorruptStateError):
        load_auth(records)
