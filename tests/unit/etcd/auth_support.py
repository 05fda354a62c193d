"""A replica's services with users, for the tests of permissions."""

from __future__ import annotations

from typing import Any

from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.etcd.auth import AuthService, Passwords
from controlplane.etcd.calls import LeaderGuard
from controlplane.etcd.kv import KVService
from controlplane.etcd.lease import LeaseService
from controlplane.etcd.locks import ElectionService, LockService
from controlplane.pb.etcd import auth_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from tests.unit.etcd.fakes import FakeContext, InlineExecutor, Replica

P = auth_pb2.Permission
NOBODY: Any = FakeContext()
DENIED = (Code.PERMISSION_DENIED, "etcdserver: permission denied")


class Desk:
    """The services of one replica, and the tokens of the users who logged in there."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.kv = replica.kv
        self.auth = replica.store.auth
        authorizer, guard = replica.authorizer, LeaderGuard(replica.raft, replica.clock, election_timeout_ms=1_000)
        passwords = Passwords(SeededRand(replica.name), log2_cost=1, executor=InlineExecutor())
        self.users = AuthService(self.kv, self.auth, authorizer, replica.tokens, passwords, SeededRand("keys"))
        self.keys = KVService(self.kv, guard, authorizer)
        self.leases = LeaseService(self.kv, guard, authorizer)
        self.locks = LockService(self.kv, authorizer, replica.clock)
        self.elections = ElectionService(self.kv, authorizer, replica.clock)

    async def login(self, name: str, password: str = "pw") -> Any:
        """Return a context with the user's token."""
        answer = await self.users.Authenticate(e.AuthenticateRequest(name=name, password=password), NOBODY)
        return FakeContext({"token": answer.token})

    async def put(self, key: bytes, context: Any) -> int:
        return (await self.keys.Put(e.PutRequest(key=key), context)).header.revision

    async def get(self, key: bytes, context: Any, range_end: bytes = b"") -> int:
        return (await self.keys.Range(e.RangeRequest(key=key, range_end=range_end), context)).count


async def grant(desk: Desk, role: str, kind: Any, key: bytes, range_end: bytes = b"", by: Any = NOBODY) -> None:
    permission = P(permType=kind, key=key, range_end=range_end)
    await desk.users.RoleGrantPermission(e.AuthRoleGrantPermissionRequest(name=role, perm=permission), by)


async def populate(desk: Desk) -> None:
    """Create root, and alice, who may read and write a/."""
    await desk.users.RoleAdd(e.AuthRoleAddRequest(name="r"), NOBODY)
    await grant(desk, "r", P.READWRITE, b"a/", b"a0")
    for name, role in (("root", "root"), ("alice", "r")):
        await desk.users.UserAdd(e.AuthUserAddRequest(name=name, password="pw"), NOBODY)
        await desk.users.UserGrantRole(e.AuthUserGrantRoleRequest(user=name, role=role), NOBODY)
