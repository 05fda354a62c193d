"""A replica's token admits one machine."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import suppress

import pytest

from controlplane.base.errors import Code
from controlplane.base.security.revocations import token_name
from controlplane.client.interface import UnavailableError
from controlplane.local.pki import Pki
from controlplane.qd.machine.revoking import join_tokens, load_revocations, revoke_tokens, use_token, valid_tokens
from controlplane.qd.machine.tokens import NODE, PREFIX, REPLICA, StoredToken
from controlplane.transport.tls import Reloader, revoked_names_of
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeCluster


@pytest.fixture
def admin(tmp_path):
    return FakeAdmin(FakeCluster(), tls=Reloader(Pki.create(tmp_path).admin))


async def create(admin, role=REPLICA):
    return await join_tokens(admin).create(admin.tls.authorities, [role])


async def restore(admin, snapshot):
    (await load_revocations(admin.store, admin.tls)).add_to(revoked_names_of(admin.tls.files.ca))  # as a replica does
    admin.cluster.keys.clear()
    admin.cluster.keys.update(snapshot)


@pytest.mark.parametrize("seed", range(10))
async def test_of_concurrent_and_interrupted_joins_exactly_one_machine_gets_the_token(admin, seed):
    token, chance = await create(admin), random.Random(seed)

    async def delay_or_fail():
        for _ in range(chance.randrange(3)):
            await asyncio.sleep(0)
        if chance.random() < 0.15:
            raise UnavailableError(Code.UNAVAILABLE, "no leader")

    async def repeat(machine):
        while True:
            with suppress(UnavailableError):
                return await use_token(admin.store, admin.tls, token.id, machine)

    admin.store.before_call = delay_or_fail
    answers = await asyncio.gather(*map(repeat, "abcd"))
    assert answers.count(True) == 1
    assert await asyncio.gather(*map(repeat, "abcd")) == answers


async def test_a_used_token_is_not_listed_and_keeps_its_lease(admin):
    token, for_nodes = await create(admin), await create(admin, NODE)
    lease = admin.cluster.keys[PREFIX + token.id.encode()].lease
    assert await use_token(admin.store, admin.tls, token.id, "a")
    assert [one.id for one in (await valid_tokens(admin))[0]] == [for_nodes.id]
    assert admin.cluster.keys[PREFIX + token.id.encode()].lease == lease


async def test_a_restore_revives_no_used_token(admin):
    token = await create(admin)
    snapshot = dict(admin.cluster.keys)
    await use_token(admin.store, admin.tls, token.id, "a")
    stored = await join_tokens(admin).check(token)
    assert (stored.admits("a"), stored.admits("b")) == (True, False)
    assert token_name(stored.digest) in (await load_revocations(admin.store, admin.tls)).generations, "for 0.9.0"
    await restore(admin, snapshot)
    assert await join_tokens(admin).check(token) is None


async def test_a_revoked_token_does_not_admit_even_the_machine_that_has_used_it(admin):
    token = await create(admin)
    await use_token(admin.store, admin.tls, token.id, "a")
    snapshot = dict(admin.cluster.keys)
    assert await revoke_tokens(admin, token.id)
    assert not await use_token(admin.store, admin.tls, token.id, "a")
    await restore(admin, snapshot)
    assert await join_tokens(admin).check(token) is None


@pytest.mark.parametrize(("role", "admits"), [(REPLICA, False), (NODE, True)])
def test_node_tokens_of_0_9_0_stay_valid_but_replica_tokens_do_not(role, admits):
    value = {"version": 1, "sha256": "00", "allows": [role], "until_ms": 1, "generation": 0, "ttl_s": 60}
    assert StoredToken.decode(PREFIX + b"abcdef", json.dumps(value).encode()).admits("a") == admits
