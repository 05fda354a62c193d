"""Join tokens: their contents, detecting typing errors, and that the store alone does not reveal them."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.access.bootstrap_tokens import BootstrapToken
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.base.security.pki import Authority
from controlplane.base.security.revocations import JOIN_TOKENS, Revocations
from controlplane.client.etcd_client import Acknowledged, Outcome
from controlplane.local.pki import Pki
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.kubeadm import _message
from controlplane.qd.machine.lost_machines import forget_loss, note_loss, was_lost
from controlplane.qd.machine.revoking import join_tokens, load_revocations, revoke_tokens, valid_tokens
from controlplane.qd.machine.tokens import NODE, PREFIX, REPLICA, JoinToken, JoinTokens, StoredToken, authority_digest
from controlplane.transport.tls import Reloader, revoked_names_of
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeCluster

AUTHORITY = Authority.create("one", now_ms=1_700_000_000_000).pair.certificate
OTHER = Authority.create("other", now_ms=1_700_000_000_000).pair.certificate


class Time(Clock):
    """A wall clock that the test sets."""

    def __init__(self) -> None:
        self.ms = 1_700_000_000_000

    def wall_ms(self) -> int:
        return self.ms

    def monotonic(self) -> float:
        return self.ms / 1000

    async def sleep(self, seconds: float) -> None:
        self.ms += int(seconds * 1000)


class Store:
    """The keys of an etcd client, in a dictionary."""

    def __init__(self) -> None:
        self.keys: dict[bytes, bytes] = {}
        self.leases: dict[int, int] = {}

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> Outcome[Any]:
        assert lease in self.leases
        self.keys[key] = value
        return Acknowledged(1, rpc_pb2.PutResponse())

    async def delete(self, key: bytes) -> Outcome[Any]:
        return Acknowledged(1, rpc_pb2.DeleteRangeResponse(deleted=int(self.keys.pop(key, None) is not None)))

    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]:
        self.leases[lease] = ttl_s
        return Acknowledged(1, rpc_pb2.LeaseGrantResponse())

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        return kv_pb2.KeyValue(key=key, value=self.keys[key]) if key in self.keys else None

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        found = [kv_pb2.KeyValue(key=k, value=v) for k, v in sorted(self.keys.items()) if k.startswith(prefix)]
        return rpc_pb2.RangeResponse(kvs=found)


@pytest.fixture
def time() -> Time:
    return Time()


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def tokens(store: Store, time: Time) -> JoinTokens:
    return JoinTokens(store, clock=time, rand=SeededRand(1))


async def test_a_token_opens_for_what_it_was_made_and_for_so_long(tokens: JoinTokens, store: Store, time: Time) -> None:
    made = await tokens.create(AUTHORITY, (NODE,), 3600)
    found = await tokens.check(JoinToken.parse(f" {made}\n"))
    assert found is not None
    assert found.allows == (NODE,)
    assert list(store.leases.values()) == [3660]
    time.ms += 3_599_000
    assert await tokens.check(made) is not None
    time.ms += 1_000
    assert await tokens.check(made) is None
    assert await tokens.all() == []


async def test_what_is_stored_does_not_hold_the_secret(tokens: JoinTokens, store: Store) -> None:
    made = await tokens.create(AUTHORITY, (REPLICA,))
    (key, value), *others = store.keys.items()
    assert others == []
    assert key == PREFIX + made.id.encode()
    assert made.secret.encode() not in value
    forged = JoinToken(made.id, "a" * 26, made.authority)
    assert await tokens.check(forged) is None


async def test_a_revoked_token_opens_nothing(tokens: JoinTokens) -> None:
    first, second = await tokens.create(AUTHORITY, (REPLICA,)), await tokens.create(AUTHORITY, (NODE,), 60)
    assert [one.id for one in await tokens.all()] == [second.id, first.id]
    assert await tokens.revoke(first.id)
    assert not await tokens.revoke(first.id)
    assert not await tokens.revoke("../x")
    assert await tokens.check(first) is None
    assert [one.id for one in await tokens.all()] == [second.id]


async def test_keys_that_are_no_tokens_are_passed_over(tokens: JoinTokens, store: Store) -> None:
    made = await tokens.create(AUTHORITY, (REPLICA,))
    store.keys |= {PREFIX + b"aaaaaa": b"no JSON", PREFIX + b"bbbbbb": b'{"version": 9}', PREFIX + b"\xff": b"[]"}
    assert [one.id for one in await tokens.all()] == [made.id]


@pytest.mark.parametrize("ttl_s", [59, 31 * 86_400])
async def test_a_token_lasts_a_minute_to_thirty_days(tokens: JoinTokens, ttl_s: int) -> None:
    with pytest.raises(ConfigError, match="must be valid for 60 s to 30 days"):
        await tokens.create(AUTHORITY, (REPLICA,), ttl_s)


async def test_each_wrong_letter_is_seen_before_anything_is_sent(tokens: JoinTokens) -> None:
    text = str(await tokens.create(AUTHORITY, (REPLICA,)))
    for at, letter in enumerate(text):
        wrong = text[:at] + ("b" if letter != "b" else "c") + text[at + 1 :]
        with pytest.raises(ConfigError, match=r"typing error|incomplete"):
            JoinToken.parse(wrong)
    with pytest.raises(ConfigError, match="incomplete"):
        JoinToken.parse(text[:-1])


def test_the_digest_is_of_all_authorities_however_the_file_is_written() -> None:
    assert authority_digest(AUTHORITY) == authority_digest(b"a comment\n" + AUTHORITY.replace(b"\n", b"\r\n"))
    assert len({authority_digest(pem) for pem in (AUTHORITY, OTHER, AUTHORITY + OTHER)}) == 3


@pytest.fixture
def admin(tmp_path):
    return FakeAdmin(FakeCluster(), tls=Reloader(Pki.create(tmp_path).admin))


async def test_a_restore_revives_no_revoked_token(admin):
    tokens = join_tokens(admin)
    revoked, other = [await tokens.create(AUTHORITY, [REPLICA]) for _ in range(2)]
    of_kubelet = BootstrapToken("abcdef", "a" * 16, None)
    await admin.api.create(secret := _message(of_kubelet.manifest()))
    snapshot = dict(admin.cluster.keys)
    assert [await revoke_tokens(admin, one.id) for one in (revoked, of_kubelet)] == [True, True]
    (await load_revocations(admin.store, admin.tls)).add_to(revoked_names_of(admin.tls.files.ca))  # as a replica does
    admin.cluster.keys.clear()
    admin.cluster.keys.update(snapshot)
    await admin.api.create(secret)
    assert await tokens.check(revoked) is None
    assert [one.id for kind in await valid_tokens(admin) for one in kind] == [other.id]


async def test_a_rotation_ends_only_earlier_tokens_whatever_the_clocks_say(admin):
    earlier = await join_tokens(admin).create(AUTHORITY, [NODE])
    admin.tls.learn(Revocations({JOIN_TOKENS: admin.clock.wall_ms() + 10**9}))
    later = await join_tokens(admin).create(AUTHORITY, [NODE])
    assert [bool(await join_tokens(admin).check(one)) for one in (earlier, later)] == [False, True]


async def test_a_token_stands_for_a_loss_only_until_the_machine_runs_again(admin):
    old, new = [await join_tokens(admin).create(AUTHORITY, [REPLICA]) for _ in range(2)]
    await note_loss(admin.store, "m22", new.id)
    await forget_loss(admin.store, "m2")
    assert [await was_lost(admin.store, "m22", one.id) for one in (old, new)] == [False, True]
    await forget_loss(admin.store, "m22")
    assert not await was_lost(admin.store, "m22", new.id)


@pytest.mark.parametrize(
    ("made_for_h", "left_h", "warning"),
    [(720, 200, ""), (720, 170, "in 7 days"), (720, 3, "in 3 hours"), (24, 1, ""), (0, 100, "in 4 days"), (0, 20, "")],
)
def test_a_long_lived_token_warns_in_the_last_quarter_of_its_life(made_for_h, left_h, warning):
    """0.8.0 did not record the lifetime, so that its tokens have 0."""
    made = StoredToken("abcdef", "digest", (NODE,), left_h * 3_600_000, ttl_s=made_for_h * 3600)
    findings = StoredToken.decode(PREFIX + b"abcdef", made.encode()).expiry_findings(0)
    assert [one.what for one in findings] == [f"the join token abcdef expires {warning}"] * bool(warning)
