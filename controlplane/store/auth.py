"""Users, roles, permissions and access checks, with etcd's rules (server/auth/store.go and apply_auth.go).

The auth store is replicated state like the keys, and only the log changes it. It never receives passwords, only hashes
that the proposer made. Tokens are checked before a command is proposed.

* While authentication is enabled, user ``root`` exists and has role ``root``.
* The revision increases with every change of permissions. Revision 1 means that nothing was ever set. A command
  contains the revision at which its user was looked up. Apply refuses an older revision, because the user may have lost
  the permission since.
* A user's ``credential_revision`` is the revision of the last password change, or of the user's creation. A token for
  an older one is invalid.

The permissions for a request are checked before it changes the keyspace, so a refused transaction has no effect:

* A put needs WRITE on its key, and READ for ``prev_kv``. If it attaches a lease, it also needs WRITE on every key of
  that lease: a user who may not revoke a lease may not attach other keys to it.
* A delete needs WRITE on its range, and READ for ``prev_kv``. A transaction needs READ for its compares, and the
  permissions for all operations in both branches, at any depth, regardless of which branch would run.
* Revoking or renewing a lease needs WRITE on all its keys, and listing its keys needs READ. Any user may create a
  lease.
* Compaction removes history for all users, so it needs WRITE on every key. The proposer checks this, not apply, because
  replicas of older versions would apply commands that newer ones refuse.
* Only root may write the control plane's own keys (``OWN_PREFIXES``), regardless of roles, because writes to these keys
  bypass admission, validation and fencing. etcd has no such rule.
* Changing the auth store needs role root. A user may read its own entry and its own roles.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Protocol

from controlplane.base.errors import CorruptStateError
from controlplane.base.event_loop.cooperative import in_steps
from controlplane.base.limits import AUTH_NAME_CHARS_MAX, AUTH_PERMISSIONS_PER_ROLE_MAX, AUTH_ROLES_MAX, AUTH_USERS_MAX
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.auth_pb2 import Permission as PermissionMessage
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import AuthRecord, RoleRecord, UserRecord
from controlplane.store import errors as errors
from controlplane.store.keyspace import KeyRange, key_range, prefix_end
from controlplane.store.leases import Leases

# These are looked up once, because protobuf's enum wrappers resolve a name in Python on every access.
_READ, _WRITE, _READWRITE = PermissionMessage.READ, PermissionMessage.WRITE, PermissionMessage.READWRITE
#: Name of the user and of the role that have all permissions.
ROOT: Final = "root"
#: Prefixes of the keys where the control plane keeps its objects and its other data.
OWN_PREFIXES: Final = (b"/quarterdeck/", b"/registry/")
_OWN: Final = tuple(KeyRange(prefix, prefix_end(prefix)) for prefix in OWN_PREFIXES)
_EVERY_KEY: Final = key_range(b"\0", b"\0")
_NO_END: Final = b"\0"
AuthListener = Callable[[], None]


class Permission(NamedTuple):
    """The permission of a role to read or write one range of keys. ``kind`` is an authpb.Permission.Type."""

    kind: PermissionMessage.Type.ValueType
    key: bytes
    range_end: bytes

    def message(self) -> PermissionMessage:
        return PermissionMessage(permType=self.kind, key=self.key, range_end=self.range_end)


@dataclass(frozen=True, slots=True)
class User:
    """A user. ``roles`` are sorted. An empty ``password_hash`` means that the user has no password."""

    name: str
    password_hash: str
    credential_revision: int
    roles: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Role:
    """A role. ``permissions`` are sorted by key. Permissions for the same key are in order of creation."""

    name: str
    permissions: tuple[Permission, ...] = ()


class Grants(NamedTuple):
    """The keys that a user may read and write, as sorted ranges that neither overlap nor touch."""

    read: tuple[KeyRange, ...]
    write: tuple[KeyRange, ...]


class Auth:
    """The auth store of one replica. Any module may read it, but only apply changes it."""

    def __init__(self) -> None:
        self.enabled = False
        self.revision = 1
        #: The key that signs tokens. Empty while authentication is disabled.
        self.token_key = b""
        self._users: dict[str, User] = {}
        self._roles: dict[str, Role] = {}
        #: The combined permissions of users' roles. They are computed on demand and cleared at every change.
        self._grants: dict[str, Grants] = {}
        self._listeners: list[AuthListener] = []

    # -- reads

    @property
    def users(self) -> list[User]:
        """All users, sorted by name."""
        return sorted(self._users.values(), key=lambda user: user.name)

    @property
    def roles(self) -> list[Role]:
        """All roles, sorted by name."""
        return sorted(self._roles.values(), key=lambda role: role.name)

    def user(self, name: str) -> User | None:
        return self._users.get(name)

    def role(self, name: str) -> Role | None:
        return self._roles.get(name)

    def is_root(self, name: str) -> bool:
        """Whether this user exists and has the role root."""
        user = self._users.get(name)
        return user is not None and ROOT in user.roles

    def grants(self, name: str) -> Grants | None:
        """The combined permissions of a user's roles, or None if the user does not exist."""
        found = self._grants.get(name)
        if found is None and (user := self._users.get(name)) is not None:
            roles = [self._roles[role] for role in user.roles if role in self._roles]
            found = self._grants[name] = merge(permission for role in roles for permission in role.permissions)
        return found

    def listen(self, listener: AuthListener) -> Callable[[], None]:
        """Call ``listener`` on every change from now on. The returned function stops this."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    # -- changes, from the log

    def change(self, command: Command) -> None:
        """Apply one of the ``auth_*`` commands.

        Raises:
            StatusError: the command is refused, with etcd's code and text. Nothing is changed.
        """
        match command.WhichOneof("op"):
            case "auth_enable":
                self._enable(command.auth_enable.token_key)
            case "auth_disable":
                self._disable()
            case "auth_user_add":
                self._user_add(command.auth_user_add.name, command.auth_user_add.hashedPassword)
            case "auth_user_delete":
                self._user_delete(command.auth_user_delete.name)
            case "auth_user_change_password":
                asked = command.auth_user_change_password
                self._user_change_password(asked.name, asked.hashedPassword)
            case "auth_user_grant_role":
                self._user_grant_role(command.auth_user_grant_role.user, command.auth_user_grant_role.role)
            case "auth_user_revoke_role":
                self._user_revoke_role(command.auth_user_revoke_role.name, command.auth_user_revoke_role.role)
            case "auth_role_add":
                self._role_add(command.auth_role_add.name)
            case "auth_role_delete":
                self._role_delete(command.auth_role_delete.role)
            case "auth_role_grant_permission":
                grant = command.auth_role_grant_permission
                if not grant.HasField("perm"):
                    raise errors.permission_not_given()
                self._role_grant(grant.name, Permission(grant.perm.permType, grant.perm.key, grant.perm.range_end))
            case "auth_role_revoke_permission":
                revoke = command.auth_role_revoke_permission
                self._role_revoke(revoke.role, revoke.key, revoke.range_end)

    def _enable(self, token_key: bytes) -> None:
        if self.enabled:
            return
        root = self._users.get(ROOT)
        if root is None:
            raise errors.root_user_missing()
        if ROOT not in root.roles:
            raise errors.root_role_missing()
        self.enabled = True
        self.token_key = token_key
        self._tell()

    def _disable(self) -> None:
        if self.enabled:
            self.enabled = False
            self.token_key = b""
            self._changed()

    def _user_add(self, name: str, password_hash: str) -> None:
        if not name:
            raise errors.user_empty()
        if len(name) > AUTH_NAME_CHARS_MAX:
            raise errors.name_too_long(AUTH_NAME_CHARS_MAX)
        if name in self._users:
            raise errors.user_exists()
        if len(self._users) >= AUTH_USERS_MAX:
            raise errors.too_many("users", AUTH_USERS_MAX)
        self._users[name] = User(name, password_hash, self.revision + 1)
        self._changed()

    def _user_delete(self, name: str) -> None:
        if self.enabled and name == ROOT:
            raise errors.invalid_management()
        self._user(name)
        del self._users[name]
        self._changed()

    def _user_change_password(self, name: str, password_hash: str) -> None:
        user = self._user(name)
        # A user that was created without a password cannot get one.
        password_hash = password_hash if user.password_hash else ""
        self._users[name] = replace(user, password_hash=password_hash, credential_revision=self.revision + 1)
        self._changed()

    def _user_grant_role(self, name: str, role: str) -> None:
        user = self._user(name)
        if role != ROOT:
            self._role(role)
        if role not in user.roles:
            self._users[name] = replace(user, roles=tuple(sorted((*user.roles, role))))
            self._changed()

    def _user_revoke_role(self, name: str, role: str) -> None:
        if self.enabled and name == role == ROOT:
            raise errors.invalid_management()
        user = self._user(name)
        if role not in user.roles:
            raise errors.role_not_granted()
        self._users[name] = _without(user, role)
        self._changed()

    def _role_add(self, name: str) -> None:
        if not name:
            raise errors.role_empty()
        if len(name) > AUTH_NAME_CHARS_MAX:
            raise errors.name_too_long(AUTH_NAME_CHARS_MAX)
        if name in self._roles:
            raise errors.role_exists()
        if len(self._roles) >= AUTH_ROLES_MAX:
            raise errors.too_many("roles", AUTH_ROLES_MAX)
        self._roles[name] = Role(name)
        self._changed()

    def _role_delete(self, name: str) -> None:
        if self.enabled and name == ROOT:
            raise errors.invalid_management()
        self._role(name)
        del self._roles[name]
        for user in [user for user in self._users.values() if name in user.roles]:
            self._users[user.name] = _without(user, name)
        self._changed()

    def _role_grant(self, name: str, permission: Permission) -> None:
        if not permission.key or (permission.range_end and not _is_range(permission)):
            raise errors.invalid_management()
        role = self._role(name)
        same = [old[1:] == permission[1:] for old in role.permissions]
        if any(same):
            at = same.index(True)
            permissions = (*role.permissions[:at], permission, *role.permissions[at + 1 :])
        elif len(same) >= AUTH_PERMISSIONS_PER_ROLE_MAX:
            raise errors.too_many(f"permissions of role {name!r}", AUTH_PERMISSIONS_PER_ROLE_MAX)
        else:
            at = bisect_right(role.permissions, permission.key, key=lambda old: old.key)
            permissions = (*role.permissions[:at], permission, *role.permissions[at:])
        self._roles[name] = replace(role, permissions=permissions)
        self._changed()

    def _role_revoke(self, name: str, key: bytes, range_end: bytes) -> None:
        role = self._role(name)
        left = tuple(old for old in role.permissions if (old.key, old.range_end) != (key, range_end))
        if len(left) == len(role.permissions):
            raise errors.permission_not_granted()
        self._roles[name] = replace(role, permissions=left)
        self._changed()

    def _user(self, name: str) -> User:
        user = self._users.get(name)
        if user is None:
            raise errors.user_not_found()
        return user

    def _role(self, name: str) -> Role:
        role = self._roles.get(name)
        if role is None:
            raise errors.role_not_found()
        return role

    def _changed(self) -> None:
        self.revision += 1
        self._grants.clear()
        self._tell()

    def _tell(self) -> None:
        for listener in tuple(self._listeners):
            listener()

    # -- snapshots

    def replace(self, other: Auth) -> None:
        """Take over the state of a restored snapshot. The listeners stay."""
        self.enabled, self.revision, self.token_key = other.enabled, other.revision, other.token_key
        self._users, self._roles, self._grants = other._users, other._roles, {}
        self._tell()

    def load(self, enabled: bool, revision: int, token_key: bytes, users: list[User], roles: list[Role]) -> None:
        """Set the whole state, before there are any listeners."""
        self.enabled, self.revision, self.token_key = enabled, revision, token_key
        self._users = {user.name: user for user in users}
        self._roles = {role.name: role for role in roles}


def _without(user: User, role: str) -> User:
    return replace(user, roles=tuple(kept for kept in user.roles if kept != role))


def _is_range(permission: Permission) -> bool:
    """Whether the range is valid. A range_end of one zero byte means every key from ``key`` on. Any other range_end
    must come after ``key``."""
    return permission.range_end == _NO_END or permission.key < permission.range_end


def permit(auth: Auth, leases: Leases, command: Command) -> None:
    """Check whether a client's command may be applied while authentication is enabled.

    Raises:
        StatusError: user name is empty, revision of auth store is old, permission denied.
    """
    user = command.auth_user
    if not user:
        raise errors.user_empty()
    kind = command.WhichOneof("op")
    if kind is not None and kind.startswith("auth_"):
        check_root(auth, user)
        return
    if command.auth_revision < auth.revision:
        raise errors.old_revision()
    if kind is not None:
        check_change(auth, leases, user, kind, getattr(command, kind))


def check_change(auth: Auth, leases: Leases, user: str, kind: str, request: Any) -> None:
    """Check whether a user may make this change of keys or leases. ``kind`` is the kind of the command.

    Raises:
        StatusError: permission denied.
    """
    match kind:
        case "put":
            _check_put(auth, leases, user, request)
        case "delete_range":
            _check_delete(auth, user, request)
        case "txn":
            check_txn(auth, leases, user, request)
        case "lease_revoke":
            check_lease_write(auth, leases, user, request.ID)


def check_txn(auth: Auth, leases: Leases, user: str, request: e.TxnRequest) -> None:
    """Check whether a user may run this transaction. Raises StatusError."""
    for compare in request.compare:
        check_read(auth, user, compare.key, compare.range_end)
    for op in (*request.success, *request.failure):
        match op.WhichOneof("request"):
            case "request_range":
                check_read(auth, user, op.request_range.key, op.request_range.range_end)
            case "request_put":
                _check_put(auth, leases, user, op.request_put)
            case "request_delete_range":
                _check_delete(auth, user, op.request_delete_range)
            case "request_txn":
                check_txn(auth, leases, user, op.request_txn)


def _check_put(auth: Auth, leases: Leases, user: str, request: e.PutRequest) -> None:
    check_write(auth, user, request.key)
    if request.lease:
        check_lease_write(auth, leases, user, request.lease)
    if request.prev_kv:
        check_read(auth, user, request.key)


def _check_delete(auth: Auth, user: str, request: e.DeleteRangeRequest) -> None:
    check_write(auth, user, request.key, request.range_end)
    if request.prev_kv:
        check_read(auth, user, request.key, request.range_end)


def check_read(auth: Auth, user: str, key: bytes, range_end: bytes = b"") -> None:
    """Check whether a user may read these keys.

    Raises:
        StatusError: user name is empty, permission denied.
    """
    _check(auth, user, key, range_end, write=False)


def check_write(auth: Auth, user: str, key: bytes, range_end: bytes = b"") -> None:
    """Check whether a user may write these keys.

    Raises:
        StatusError: user name is empty, permission denied.
    """
    _check(auth, user, key, range_end, write=True)


def _check(auth: Auth, user: str, key: bytes, range_end: bytes, *, write: bool) -> None:
    if not user:
        raise errors.user_empty()
    if auth.is_root(user):
        return
    grants, wanted = auth.grants(user), key_range(key, range_end)
    if grants is None or not covers(grants.write if write else grants.read, wanted):
        raise errors.permission_denied()
    if write and any(_overlap(wanted, own) for own in _OWN):
        raise errors.permission_denied()


def check_compact(auth: Auth, user: str) -> None:
    """Check whether a user may compact the store.

    Raises:
        StatusError: permission denied.
    """
    grants = auth.grants(user)
    if not auth.is_root(user) and (grants is None or not covers(grants.write, _EVERY_KEY)):
        raise errors.permission_denied()


def check_root(auth: Auth, user: str) -> None:
    """Check whether a user has role root.

    Raises:
        StatusError: user name is empty, user name not found, permission denied.
    """
    if not user:
        raise errors.user_empty()
    if auth.user(user) is None:
        raise errors.user_not_found()
    if not auth.is_root(user):
        raise errors.permission_denied()


def check_lease_write(auth: Auth, leases: Leases, user: str, id: int) -> None:
    """Check whether a user may revoke or renew a lease, or attach a key to it. Raises StatusError."""
    lease = leases.get(id)
    if lease is not None and not auth.is_root(user):
        for key in in_steps(lease.unsorted_keys):
            check_write(auth, user, key)


def check_lease_read(auth: Auth, leases: Leases, user: str, id: int) -> None:
    """Check whether a user may list the keys of a lease. Raises StatusError."""
    lease = leases.get(id)
    if lease is not None and not auth.is_root(user):
        for key in in_steps(lease.unsorted_keys):
            check_read(auth, user, key)


class _Permission(Protocol):
    @property
    def kind(self) -> PermissionMessage.Type.ValueType: ...
    @property
    def key(self) -> bytes: ...
    @property
    def range_end(self) -> bytes: ...


def merge(permissions: Iterable[_Permission]) -> Grants:
    """Combine several permissions."""
    read: list[KeyRange] = []
    write: list[KeyRange] = []
    for permission in permissions:
        keys = key_range(permission.key, permission.range_end)
        if permission.kind in (_READ, _READWRITE):
            read.append(keys)
        if permission.kind in (_WRITE, _READWRITE):
            write.append(keys)
    return Grants(_union(read), _union(write))


def _union(spans: list[KeyRange]) -> tuple[KeyRange, ...]:
    merged: list[KeyRange] = []
    for keys in sorted(spans, key=lambda keys: keys.low):
        last = merged[-1] if merged else None
        if last is None or (last.high is not None and last.high < keys.low):
            merged.append(keys)
        elif last.high is not None and (keys.high is None or keys.high > last.high):
            merged[-1] = KeyRange(last.low, keys.high)
    return tuple(merged)


def covers(spans: tuple[KeyRange, ...], wanted: KeyRange) -> bool:
    """Whether ``spans``, which are disjoint and sorted, contain every key of ``wanted``."""
    at = bisect_right(spans, wanted.low, key=lambda keys: keys.low) - 1
    if at < 0:
        return False
    high = spans[at].high
    if high is None:
        return True
    return wanted.low < high and wanted.high is not None and wanted.high <= high


def _overlap(one: KeyRange, other: KeyRange) -> bool:
    return (other.high is None or one.low < other.high) and (one.high is None or other.low < one.high)


def dump_auth(auth: Auth) -> list[tuple[bytes, bytes]]:
    """Encode the auth store as (kind, payload) of each record, in order."""
    if auth.revision == 1 and not auth.enabled:
        return []
    head = AuthRecord(enabled=auth.enabled, revision=auth.revision, token_key=auth.token_key)
    users = [
        UserRecord(
            name=user.name,
            password_hash=user.password_hash,
            credential_revision=user.credential_revision,
            roles=user.roles,
        )
        for user in auth.users
    ]
    roles = [
        RoleRecord(name=role.name, permissions=[permission.message() for permission in role.permissions])
        for role in auth.roles
    ]
    return [
        (b"A", head.SerializeToString()),
        *((b"U", record.SerializeToString()) for record in users),
        *((b"R", record.SerializeToString()) for record in roles),
    ]


def load_auth(records: list[tuple[int, bytes]]) -> Auth:
    """Decode the auth store from the records of :func:`dump_auth`.

    Raises:
        CorruptStateError: the records are not a possible state of the auth store.
        DecodeError: a record does not match its kind.
    """
    auth = Auth()
    if not records:
        return auth
    heads = [AuthRecord.FromString(payload) for kind, payload in records if kind == ord("A")]
    if len(heads) != 1:
        raise CorruptStateError(f"snapshot: {len(heads)} heads of the auth store")
    users = [_user(UserRecord.FromString(payload)) for kind, payload in records if kind == ord("U")]
    roles = [_role(RoleRecord.FromString(payload)) for kind, payload in records if kind == ord("R")]
    auth.load(heads[0].enabled, heads[0].revision, heads[0].token_key, users, roles)
    if auth.enabled and not auth.is_root(ROOT):
        raise CorruptStateError("snapshot: authentication is enabled and nobody is root")
    return auth


def _user(record: UserRecord) -> User:
    return User(record.name, record.password_hash, record.credential_revision, tuple(record.roles))


def _role(record: RoleRecord) -> Role:
    return Role(record.name, tuple(Permission(it.permType, it.key, it.range_end) for it in record.permissions))
